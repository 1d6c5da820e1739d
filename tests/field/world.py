"""Nodes for fault injection: each has its own host, and its own disk that can fill up, freeze or disappear."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from tests.field.builds import Build
from tests.field.deployments import FIVE_NODES, Deployment, NodeSpec
from tests.field.history import UNSAVED, History, Loss, Trouble, now
from tests.field.keys import Keys
from tests.sites.offices import connect_sites
from tests.support import networks
from tests.support.networks import CLIENT_PORT, Network
from tests.support.nodes import until

DISKS = Path(tempfile.gettempdir())
DISK_BYTES = 256 * 2**20
"""More than a node needs: its log may grow to 64 MiB."""

HTTP_PORT, DNS_PORT = 7948, 7953

DATABASE_PORT = 5432
"""The port of a database on another machine, which the services file of the first node registers."""

BLOCK = 1024
"""Bytes that the smallest file takes."""

WRONG_CLOCK = Path(__file__).parent / "wrong_clock"
"""The folder that makes a process's wall clock wrong when it is on PYTHONPATH."""


class Disk:
    """A file system of its own, in a file."""

    def __init__(self, name: str) -> None:
        self.path = DISKS / f"gossip-disk-{os.getpid()}-{name}"
        self.path.mkdir()
        self._image = self.path.with_suffix(".img")
        with self._image.open("wb") as image:
            image.truncate(DISK_BYTES)
        run("mkfs.ext4", "-q", "-m", "0", "-O", "^has_journal", str(self._image))
        run("mount", "-o", "loop", str(self._image), str(self.path))

    @property
    def data(self) -> Path:
        """The node's data directory."""
        return self.path / "data"

    def fill(self) -> None:
        """Fill the disk."""
        with (self.path / "filler").open("wb") as filler:
            size = DISK_BYTES
            while size >= BLOCK:
                try:
                    os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), size)
                except OSError:  # less space than that is left
                    size //= 2

    def free(self) -> None:
        """Undo `fill`."""
        (self.path / "filler").unlink(missing_ok=True)

    def freeze(self) -> None:
        """Block all writes."""
        run("fsfreeze", "--freeze", str(self.path))

    def thaw(self) -> None:
        """Undo `freeze`."""
        subprocess.run(["fsfreeze", "--unfreeze", self.path], check=False, capture_output=True)

    def erase(self) -> None:
        """Remove the data directory."""
        shutil.rmtree(self.data, ignore_errors=True)

    def close(self) -> None:
        """Take the disk away."""
        remove_disk(self.path)


class World:
    """The nodes of a deployment. Their faults are recorded in the history of the current act.

    Attributes:
        hosts: the host of each node.
        spare: an unused host, to which a node can move, if the deployment has one.
        places: the client addresses of all hosts, including the spare one.
        build: the release with which nodes start from now on; None is this checkout.
        keys: the cluster's credentials.
        settings: the environment variables of all nodes.
        act: the number of the current act.
        history: the history of the current act.
        statuses: each member's status, by the address of the reporting node; updated by the member watches.
        troubles: the current faults, by node.
        wrong: the nodes with a wrong wall clock.
        clocks: for each ready node, the seconds by which its clock is ahead, and when it became ready.
    """

    def __init__(self, network: Network, deployment: Deployment, settings: Mapping[str, str], build: Build | None):
        self.deployment = deployment
        self.build = build
        self.names = tuple(node.name for node in deployment.nodes)
        self.hosts = {name: network.add() for name in self.names}
        self.spare = network.add() if deployment.has_spare_host else None
        self.places = [f"{host.address}:{CLIENT_PORT}" for host in network.hosts]
        self.network = network
        self.keys = Keys()
        self.disks: dict[str, Disk] = {}
        seeds = [self.hosts[name].peer_address for name in self.names[: deployment.seeds]]
        self.nodes = networks.Cluster(network, seeds, self.keys.cluster_key)
        self.settings = settings
        self.act = 0
        self.history = History(self.names)
        self.statuses: dict[str, dict[str, str]] = {address: {} for address in self.places}
        self.wrong: set[str] = set()
        self.clocks: dict[str, tuple[float, float]] = {}
        self._troubles: dict[tuple[str, str], Trouble] = {}

    @property
    def addresses(self) -> dict[str, str]:
        """Where clients find each node."""
        return {name: f"{host.address}:{CLIENT_PORT}" for name, host in self.hosts.items()}

    @property
    def keeps_history(self) -> bool:
        """Whether the current release has a history of keys."""
        return self.build is None or "journals" in self.build.guarantees

    def node_at(self, address: str) -> str:
        """The node at an address; empty if there is none."""
        return next((name for name, at in self.addresses.items() if at == address), "")

    def has_disk(self, name: str) -> bool:
        """Whether a node has a data directory."""
        return name in self.disks

    async def begin(self) -> None:
        """Start all nodes, and wait until they agree."""
        if self.deployment.bandwidth:
            for (_, target), line in connect_sites(self.network, self.hosts).items():
                line.bandwidth, line.can_dial = self.deployment.bandwidth, target == self.deployment.nodes[0].zone
        for node in self.deployment.nodes:
            if node.has_disk:
                self.disks[node.name] = Disk(node.name)
        # The oldest member is its site's gateway, so it must be the same node on both sides of a comparison.
        oldest = self.deployment.victims[:1]
        async with asyncio.TaskGroup() as starts:
            for name in oldest:
                starts.create_task(self.start(name))
            await until(lambda: self.history.ended or self.nodes.processes.keys() >= set(oldest))
            for name in self.names:
                if name not in oldest:
                    starts.create_task(self.start(name))
        assert not self.history.ended, self.history.ended
        await self.nodes.wait_converged()

    async def start(self, name: str, *, ahead: float = 0.0) -> None:
        """Start a node with its wall clock `ahead` seconds ahead, and wait until it accepts writes."""
        env = dict(self.settings) | (self.build.env if self.build else {})
        node = self.deployment.nodes[self.names.index(name)]
        site = sorted((one for one in self.deployment.nodes if one.zone == node.zone), key=lambda one: not one.is_voter)
        # With this prefix, the last release ignores a setting that it does not know.
        env["DEFAULT_GOSSIP_INITIAL_VOTERS"] = ",".join(one.name for one in site[:3])
        env["DEFAULT_GOSSIP_CONDITIONAL_PREFIXES"] = f"ledger/{node.zone}/"
        if self.keeps_history:
            env["GOSSIP_HISTORY_PREFIXES"] = "keys/"
        if ahead:
            env |= {"PYTHONPATH": env.get("PYTHONPATH", str(WRONG_CLOCK)), "FIELD_CLOCK_AHEAD": str(ahead)}
        self.wrong.discard(name)
        self.clocks.pop(name, None)
        if ahead:
            self.wrong.add(name)
        flags = self._make_flags(node)
        try:
            process = await self.nodes.start(name, self.hosts[name], *flags, env=env)
            await process.wait_for_log("ready")
            self.clocks[name] = ahead, now()
        except AssertionError as error:  # it has ended
            self.history.ended.append(f"{name} did not start: {str(error)[-500:]}")

    def _make_flags(self, node: NodeSpec) -> list[str]:
        address = self.hosts[node.name].address
        flags = [f"--access-file={self.keys.access}", f"--http-listen={address}:{HTTP_PORT}"]
        flags += [f"--dns-listen={address}:{DNS_PORT}"]
        flags += [f"--data-dir={self.disks[node.name].data}"] if node.has_disk else []
        flags += ["--profile=wan", f"--zone={node.zone}"] if node.zone else []
        flags += [] if node.is_voter else ["--voter=off"]
        if self.deployment.machines and node.name == self.names[0]:
            services = Path(self.keys.access).with_name("services.toml")
            database = f'name = "database"\naddress = "{self.network.hub_address}"\nport = {DATABASE_PORT}'
            services.write_text(f"[[service]]\n{database}\n")
            flags += [f"--services-file={services}"]
        return flags

    async def revive(self) -> None:
        """Restart the nodes that exited unexpectedly."""
        for name in self.names:
            process = self.nodes.processes.get(name)
            if process is None or process.process.returncode is not None:
                if process is not None:
                    errors = [line["event"] for line in process.log if line["level"] == "error"]
                    self.history.ended.append(f"{name} ended with code {process.process.returncode}: {errors}")
                await self.start(name)

    async def kill(self, name: str) -> None:
        """SIGKILL a node."""
        since = min([now(), *(one.begun for one in self._troubles.values() if one.node == name and one.what == "disk")])
        self.signal(name, signal.SIGKILL)
        self.history.losses.append(Loss(name, now(), since - UNSAVED, self._saved(name)))
        if name in self.nodes.processes:
            await self.nodes.wait_until_ended(name)

    async def stop(self, name: str) -> None:
        """SIGTERM a node, and wait until it has ended."""
        self.signal(name, signal.SIGTERM)
        if (node := self.nodes.processes.get(name)) is not None:
            await self.nodes.wait_until_ended(name)
            if node.process.returncode and not self.history.has_faults:
                self.history.ended.append(f"{name} ended with code {node.process.returncode} after SIGTERM")
        self.history.losses.append(Loss(name, now(), now(), self._saved(name)))

    async def is_dead(self, name: str, patience: float) -> bool:
        """Wait until all other nodes declare a node dead. Returns whether they did in time."""
        begun = now()
        # Detection takes longer on an overloaded machine.
        while now() - begun < patience * (10 if self.history.is_stalled(begun, now()) else 1):
            # A node that never knew the member, or has reaped it, counts as agreeing.
            others = [said for address, said in self.statuses.items() if self.node_at(address) not in {"", name}]
            if all(said.get(name, "dead") == "dead" for said in others):
                return True
            await asyncio.sleep(0.05)  # polls, because the member watches set no event
        return False

    def lose(self, name: str, since: float = 0.0) -> None:
        """Record that a stopped node has lost its data directory, or the writes after `since`."""
        self.disks[name].erase()
        self.history.losses.append(Loss(name, now(), since, since))

    def move(self, name: str) -> None:
        """A node that does not run will start on the spare host, with its disk."""
        assert self.spare is not None
        self.hosts[name], self.spare = self.spare, self.hosts[name]

    async def restore(self, name: str, backup: Path) -> None:
        """Restore a node's empty data directory from a backup, and delete the backup."""
        command = (
            sys.executable,
            "-m",
            "gossip_grpc",
            "restore",
            str(backup),
            "--data-dir",
            str(self.disks[name].data),
        )
        await asyncio.to_thread(run, *command)
        await asyncio.to_thread(backup.unlink)

    def signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a node, if it has not ended by itself."""
        with suppress(KeyError, ProcessLookupError):
            self.nodes.processes[name].process.send_signal(number)

    def trouble(self, names: Iterable[str], what: str, *, here: bool = True) -> None:
        """Record the start of a fault."""
        for name in names:
            trouble = self._troubles[name, what] = Trouble(name, what, here, now())
            self.history.troubles.append(trouble)

    def well(self, names: Iterable[str], what: str) -> None:
        """Record the end of a fault."""
        for name in names:
            self._troubles.pop((name, what)).ended = now()

    def _saved(self, name: str) -> float:
        """The time from which changes are missing on the disk of a node that ends now."""
        return float("inf") if self.has_disk(name) else 0.0

    async def close(self) -> None:
        """Kill all nodes, and remove their disks."""
        for disk in self.disks.values():
            disk.thaw()
        await self.nodes.close()
        for disk in self.disks.values():
            disk.close()
        self.keys.close()


@asynccontextmanager
async def world(
    network: Network, settings: Mapping[str, str], deployment: Deployment = FIVE_NODES, build: Build | None = None
) -> AsyncIterator[World]:
    """Start a cluster, wait for convergence, and clean up afterwards."""
    remove_leftovers()
    made = World(network, deployment, settings, build)
    try:
        await made.begin()
        yield made
    finally:
        await made.close()


def remove_leftovers() -> None:
    """Remove the disks of runs that were killed."""
    for path in DISKS.glob("gossip-disk-*-*"):
        found = re.fullmatch(r"gossip-disk-(\d+)-\w+", path.name)
        if found and not Path(f"/proc/{found[1]}").exists():
            remove_disk(path)


def remove_disk(path: Path) -> None:
    """Unmount a disk, and remove its file."""
    subprocess.run(["fsfreeze", "--unfreeze", path], check=False, capture_output=True)
    subprocess.run(["umount", "-l", path], check=False, capture_output=True)
    path.with_suffix(".img").unlink(missing_ok=True)
    with suppress(FileNotFoundError):  # another run removes it too
        path.rmdir()


def run(*command: str) -> None:
    """Run a command of the system; CommandError if it fails."""
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode:
        raise networks.CommandError(f"`{' '.join(command)}`: {done.stderr.strip()}")
