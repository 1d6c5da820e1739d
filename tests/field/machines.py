"""Runs the application on the machines of a deployment, and collects its samples."""

import asyncio
import json
import os
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.field.application.recorder import Settings
from tests.field.builds import Build
from tests.field.deployments import SERVICE, MachineSpec
from tests.field.history import SPREAD
from tests.field.observations import Sample
from tests.field.world import DATABASE_PORT, DNS_PORT, HTTP_PORT, World
from tests.support.networks import CLIENT_PORT, WAIT_TIMEOUT, Host, eventually

LOAD_BALANCER = """\
defaults
  mode tcp
  timeout connect 5s
  timeout client 1h
  timeout server 1h
  timeout check 2s
  balance roundrobin
  option httpchk GET /readyz
  default-server check port {http_port} inter 1s fall 2 rise 1
"""
"""HAProxy as a Kubernetes Service: new connections go to ready nodes, and existing connections stay."""


@dataclass(slots=True)
class Lifetime:
    """When an instance of a service was running."""

    service: str
    started: float
    stopped: float = float("inf")


def judge_listing(lifetimes: dict[int, Lifetime], message: dict) -> Iterable[tuple[str, str]]:
    """Compare a list of instances with those that were running. Yields at least one problem and detail, maybe empty."""
    begun, ended, ports = message["at"], message["at"] + message["seconds"], message["ports"]
    instances = {port: life for port, life in lifetimes.items() if life.service == message["service"]}
    due = [port for port, life in instances.items() if life.started + SPREAD < begun and ended < life.stopped]
    wrong = {
        "missing": [port for port in due if port not in ports],
        "surplus": [port for port, life in instances.items() if life.stopped + SPREAD < begun and port in ports],
    }
    return [(problem, f"ports {found}") for problem, found in wrong.items() if found] or [("", "")]


class Machine:
    """The application's process on one host.

    Attributes:
        messages: the samples that have not been collected yet.
    """

    def __init__(self, name: str, process: asyncio.subprocess.Process, log: Path, lifetimes: dict[int, Lifetime]):
        self.name = name
        self.messages: list[dict] = []
        self._process = process
        self._log = log
        self._lifetimes = lifetimes
        self._done: asyncio.Queue[bool] = asyncio.Queue()
        self._reader = asyncio.create_task(self._read())

    async def run(self, command: str) -> None:
        """Send a command of `application/__main__.py`, and wait until it is done."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{command}\n".encode())
        is_done = False
        with suppress(TimeoutError):
            is_done = await asyncio.wait_for(self._done.get(), WAIT_TIMEOUT)
        assert is_done, f"the application at {self.name} did not finish `{command}`: {self._log.read_text()[-4000:]}"

    async def close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)  # with its children, since it has a session of its own
        await self._process.wait()
        await self._reader

    async def _read(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            message = json.loads(line)
            if "done" in message:
                self._done.put_nowait(True)
            elif "started" in message:
                self._lifetimes[message["started"]] = Lifetime(message["service"], message["at"])
            elif "stopped" in message:
                self._lifetimes[message["stopped"]].stopped = message["at"]
            else:
                self.messages.append(message)
        self._done.put_nowait(False)


class Application:
    """All machines of the application.

    Attributes:
        build: the release of its client libraries.
        earlier: the release from which the cluster is upgraded.
    """

    def __init__(self, world: World, build: Build, earlier: Build, folder: Path) -> None:
        self.build = build
        self.earlier = earlier
        self.machines: list[Machine] = []
        self._world = world
        self._folder = folder
        self._lifetimes = {DATABASE_PORT: Lifetime("database", 0.0)}

    async def start(self) -> None:
        specs = self._world.deployment.machines
        if any(SERVICE in spec.uses for spec in specs):
            await self._start_load_balancer()
        for number, spec in enumerate(specs):
            self.machines.append(await self._start_machine(number, spec))
        await self.run("start")

    async def run(self, command: str) -> None:
        """Run a command on all machines at once."""
        await asyncio.gather(*(machine.run(command) for machine in self.machines))

    def collect_samples(self, since: float) -> list[Sample]:
        """Remove and return the samples of the calls that began after a time."""
        samples = []
        for machine in self.machines:
            messages, machine.messages = machine.messages, []
            for message in (message for message in messages if message["at"] >= since):
                at, seconds = round(message["at"] - since, 2), round(message["seconds"], 3)
                results = [(message["problem"], message["detail"])]
                if "ports" in message:
                    results = judge_listing(self._lifetimes, message)
                samples += [Sample(machine.name, message["activity"], at, seconds, *result) for result in results]
        return samples

    def _find_hosts(self, spec: MachineSpec) -> list[Host]:
        """The hosts of the nodes that serve a machine."""
        return [self._world.hosts[name] for name in (self._world.disks if SERVICE in spec.uses else spec.uses)]

    async def _start_load_balancer(self) -> None:
        world, config = self._world, LOAD_BALANCER.format(http_port=HTTP_PORT)
        for port in (CLIENT_PORT, DNS_PORT):
            config += f"listen port{port}\n  bind {world.network.hub_address}:{port}\n"
            config += "".join(f"  server {name} {world.hosts[name].address}:{port}\n" for name in world.disks)
        (self._folder / "haproxy.cfg").write_text(config)
        world.network.serve("haproxy", "-db", "-f", str(self._folder / "haproxy.cfg"))
        async with world.keys.client(f"{world.network.hub_address}:{CLIENT_PORT}") as client:
            await eventually(client.status, lambda: "the load balancer does not respond")

    async def _start_machine(self, number: int, spec: MachineSpec) -> Machine:
        world, specs = self._world, self._world.deployment.machines
        host = world.hosts.get(spec.name) or world.network.add()
        nodes = [node.address for node in self._find_hosts(spec)]
        addresses = [world.network.hub_address] if SERVICE in spec.uses else nodes
        folder = self._folder / f"machine-{number}"
        folder.mkdir()
        embedded = {"peer_listen": f"{host.address}:0", "client_listen": f"{host.address}:0", "voter": "off"}
        embedded |= {"join": world.nodes.seeds[:1], "cluster_key_file": world.keys.cluster_key}
        embedded |= {"profile": "wan"} if world.deployment.nodes[0].zone else {}
        settings = Settings(
            number=number,
            machines=len(specs),
            address=host.address,
            node=spec.name if spec.uses == (spec.name,) else "",
            members=sorted({*world.deployment.victims[-1:], *world.deployment.remote}),
            responders=[other.name for other in specs if other.uses == (other.name,)],
            dns=addresses[0],
            dns_port=DNS_PORT,
            probed=nodes,
            http_port=HTTP_PORT,
            embedded=embedded,
            go_programs=[str(self.build.go_program), str(self.earlier.go_program)],
            folder=str(folder),
        )
        env = self.build.env | world.keys.client_variables("application")
        env["GOSSIP_ADDRESS"] = ",".join(f"{address}:{CLIENT_PORT}" for address in addresses)
        with (folder / "stderr").open("w") as log:
            process = await asyncio.create_subprocess_exec(
                *host.command(),
                *(sys.executable, "-m", "tests.field.application", json.dumps(asdict(settings))),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                cwd=self.build.folder,
                env=os.environ | env,
            )
        return Machine(spec.name, process, folder / "stderr", self._lifetimes)


@asynccontextmanager
async def run_application(world: World, build: Build, earlier: Build) -> AsyncIterator[Application]:
    """Start the application, paused. The network must have CPU shares."""
    with tempfile.TemporaryDirectory(prefix="gossip-application-", ignore_cleanup_errors=True) as folder:
        application = Application(world, build, earlier, Path(folder))
        try:
            await application.start()
            yield application
        finally:
            for machine in application.machines:
                await machine.close()
