"""Tests the alert rules: five secured nodes suffer a "week" of faults under writes, while a real Prometheus watches.

    .venv/bin/python -m tests.deploy.alerts [monday ... sunday] [holiday]

It prints when each alert fires and clears, and the output of the CLI meanwhile. It fails on a false alert or a lost
write. The rules are unmodified, so it takes over half an hour. Needs root, prometheus and nftables.
"""

import asyncio
import json
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

from gossip_grpc import AsyncClient, ClusterKeyFile, GossipError
from gossip_grpc.node.storage.data_directory import DATABASE
from gossip_grpc.process.security.access import new_token
from gossip_grpc.process.security.cluster_key import Authority, new_key, parse_keys
from tests.support.networks import CLIENT_PORT, Cluster, Network
from tests.support.ports import free_ports

RULES = Path(__file__).parents[2] / "deploy" / "prometheus" / "alerts.yaml"
NAMES = ("n1", "n2", "n3", "n4", "n5")
HTTP_PORT = 7948
EMPTY_FILES = {"access": "# nothing", "services": "service = []"}

SCRAPE = 15
"""Seconds between two scrapes."""

WEEK_SECONDS = 4_800
"""Timeout for the whole run."""

AHEAD = """
import os, time
real = time.time
time.time = lambda: real() + 30 * os.path.exists(__file__ + ".ahead")
time.time_ns = lambda: int(time.time() * 1e9)
"""
"""Sets a Python process's clock 30 seconds ahead while a marker file exists."""


class Prometheus:
    """A Prometheus server that keeps all its files in one folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        [self._address] = free_ports(1)

    @contextmanager
    def running(self, rules: str, job: str) -> Iterator[None]:
        """Run it, with one job."""
        folder = self._folder
        (folder / "alerts.yaml").write_text(rules)
        settings = {
            "global": {"scrape_interval": f"{SCRAPE}s", "evaluation_interval": f"{SCRAPE}s"},
            "rule_files": ["alerts.yaml"],
            "scrape_configs": [{"job_name": job, "file_sd_configs": [{"files": ["targets.json"]}]}],
        }
        (folder / "prometheus.yml").write_text(json.dumps(settings))
        command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=series", "--log.level=error"]
        with subprocess.Popen([*command, f"--web.listen-address={self._address}"], cwd=folder) as process:
            try:
                yield
            finally:
                process.terminate()

    def scrape(self, hosts: Iterable[str]) -> None:
        """Set the scrape targets."""
        new = self._folder / "targets.new"
        new.write_text(json.dumps([{"targets": [f"{host}:{HTTP_PORT}" for host in hosts]}]))
        new.replace(self._folder / "targets.json")

    def ask(self, path: str) -> Any:
        """Query the HTTP API."""
        with urllib.request.urlopen(f"http://{self._address}/api/v1/{path}", timeout=60) as answer:
            return json.load(answer)["data"]

    def firing(self) -> Mapping[str, str]:
        """The firing alerts, with their summaries."""
        firing = [alert for alert in self.ask("alerts")["alerts"] if alert["state"] == "firing"]
        return {alert["labels"]["alertname"]: alert["annotations"]["summary"] for alert in firing}


def say(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)


class Week:
    """The nodes, their files, and the Prometheus that monitors them.

    Attributes:
        expected: the alerts that the current faults should cause.
        false: the alerts that fired unexpectedly.
        written: the keys of all acknowledged writes.
    """

    def __init__(self, network: Network, path: Path) -> None:
        self.path, self.key = path, path / "cluster.key"
        self.key.touch(0o600)
        self.key.write_text(new_key())
        (path / "sitecustomize.py").write_text(AHEAD)
        hosts = {name: network.add() for name in NAMES}
        self.nodes = Cluster(network, [host.peer_address for host in hosts.values()], str(self.key))
        self.nodes.hosts |= hosts
        self.prometheus = Prometheus(path)
        self.prometheus.scrape(host.address for host in hosts.values())
        self.expected: set[str] = set()
        self.false: set[str] = set()
        self.written: set[str] = set()
        self._firing: Mapping[str, str] = {}

    async def start(self, name: str, **settings: str) -> None:
        """Start a node, or start it again with other settings."""
        if name in self.nodes.processes:
            await self.nodes.stop(name)
        files = {f"{kind}_file": self.path / f"{name}.{kind}" for kind in EMPTY_FILES}
        for kind, text in EMPTY_FILES.items():
            if not (file := files[f"{kind}_file"]).exists():
                file.write_text(text)
        http = f"{self.nodes.hosts[name].address}:{HTTP_PORT}"
        given = {"http_listen": http, "data_dir": self.path / name / "state", **files, **settings}
        env = {f"GOSSIP_{setting.upper()}": str(value) for setting, value in given.items()}
        await self.nodes.start(name, env=env | ({"PYTHONPATH": str(self.path)} if name == "n3" else {}))

    def address(self, name: str) -> str:
        return f"{self.nodes.hosts[name].address}:{CLIENT_PORT}"

    async def show(self, name: str, command: str) -> None:
        """Run a CLI command against a node, and print its output."""
        options = ("--address", self.address(name), "--cluster-key-file", str(self.key))
        whole = (sys.executable, "-m", "gossip_grpc", *command.split(), *options)
        done = await asyncio.to_thread(subprocess.run, whole, capture_output=True, text=True, check=False)
        say(f"{name}$ gossip-grpc {command}\n{done.stdout}{done.stderr}")

    async def see(self, *alerts: str, also: Iterable[str] = ()) -> None:
        """Wait until all of `alerts` fire. Those in `also` are allowed to fire."""
        self.expected |= {*alerts, *also}
        while not set(alerts) <= self._firing.keys():  # noqa: ASYNC110  # there is no event to wait for
            await asyncio.sleep(1)

    async def calm(self, *but: str) -> None:
        """Wait until no other alert fires."""
        say("repaired")
        while self._firing.keys() - set(but):  # noqa: ASYNC110  likewise
            await asyncio.sleep(1)

    async def watch(self) -> None:
        """Print alerts as they come and go, and the warnings of all logs."""
        read: dict[object, int] = {}
        while True:
            await asyncio.sleep(2)
            for node in (*self.nodes.ended, *self.nodes.processes.values()):
                assert not node.other, "lines of the log are no JSON"
                for line in node.log[read.get(node, 0) :]:
                    if line["level"] != "info":
                        say(f"  log: {' '.join(map(str, list(line.values())[2:]))}")
                read[node] = len(node.log)
            with suppress(OSError):  # Prometheus is still starting
                before, self._firing = self._firing, await asyncio.to_thread(self.prometheus.firing)
                for alert in before.keys() ^ self._firing.keys():
                    say(f"{alert} clears" if alert in before else f"{alert} fires: {self._firing[alert]}")
                self.false |= self._firing.keys() - before.keys() - self.expected

    async def write(self) -> None:
        """Write a few keys a second, at any node."""
        async with AsyncClient(list(map(self.address, NAMES)), security=ClusterKeyFile(str(self.key))) as client:
            while True:
                await asyncio.sleep(0.2)
                try:
                    await client.kv.put(key := f"week/{len(self.written)}", "v")
                    self.written.add(key)
                except GossipError as error:
                    say(f"  a write fails: {error}")
                    await asyncio.sleep(5)


async def monday(week: Week) -> None:
    """Two rolling restarts, and a key rotation."""
    for name in NAMES * 2:
        await week.nodes.stop(name)
        await asyncio.sleep(5)
        await week.start(name)
        await asyncio.sleep(10)
    old, new = week.key.read_text(), new_key()
    for keys in (f"{old}\n{new}", f"{new}\n{old}", new):
        week.key.write_text(keys)
        await asyncio.sleep(SCRAPE)


async def tuesday(week: Week) -> None:
    """n5 is killed. n1 gets a broken access file, a service that is down, and a client with an unknown token."""

    async def knock() -> None:
        async with AsyncClient(week.address("n1"), security=ClusterKeyFile(str(week.key)), token=new_token()) as client:
            for _ in range(60):
                with suppress(GossipError):
                    await client.status()
                await asyncio.sleep(1)

    await week.nodes.kill("n5")
    (week.path / "n1.access").write_text("oops =")
    (week.path / "n1.services").write_text('[[service]]\nname = "db"\nport = 1\ncheck = "tcp://"')
    later = week.see("GossipMemberDead", "GossipNodeDown", "GossipServiceUnhealthy")
    await asyncio.gather(knock(), week.see("GossipFileRefused", "GossipClientsRefused"), later)
    for command in ("members explain n5", "status", "service list"):
        await week.show("n1", command)
    for kind, text in EMPTY_FILES.items():
        (week.path / f"n1.{kind}").write_text(text)
    await week.start("n5")


async def wednesday(week: Week) -> None:
    """n2 is paused 80% of the time, the clock of n3 is wrong, and the disk of n4 is full."""

    async def halt() -> None:
        while not seen.done():
            for number, seconds in ((signal.SIGSTOP, 0.8), (signal.SIGCONT, 0.2)):
                week.nodes.processes["n2"].process.send_signal(number)
                await asyncio.sleep(seconds)

    async def look() -> None:
        await week.see("GossipEventLoopLate", "GossipClocksDiffer", "GossipDiskFailing")
        await week.show("n1", "top --count 2")

    clock, filler = week.path / "sitecustomize.py.ahead", week.path / "n4" / "filler"
    clock.touch()
    with suppress(OSError):
        filler.write_bytes(bytes(shutil.disk_usage(filler.parent).total))
    for number in range(100):  # more than the database has room for within its files
        await week.nodes.client("n1").kv.put(f"large/{number}", "x" * 50_000)
    seen = asyncio.create_task(look())
    await asyncio.gather(seen, halt())
    clock.unlink()
    filler.unlink()


async def thursday(week: Week) -> None:
    """The network is partitioned between n1, n2 and the others."""
    hosts = list(week.nodes.hosts.values())
    week.nodes.network.split(hosts[:2], hosts[2:])
    await week.see("GossipClusterSplit", "GossipNodeOutOfSync")
    await week.show("n3", "members explain n1")
    await week.show("n3", "top --count 2")
    week.nodes.network.heal()


async def friday(week: Week) -> None:
    """Two nodes are killed, and one of them loses its disk. The certificate of n3 expires."""

    def issue(lasts: timedelta) -> None:
        authority = Authority(parse_keys(week.key.read_text())[0])
        for file, pem in zip(
            files, authority.issue_certificate("n3", ["gossip-grpc"], datetime.now(UTC), lasts), strict=True
        ):
            file.touch(0o600)
            file.write_bytes(pem)

    files = week.path / "tls.crt", week.path / "tls.key"
    issue(timedelta(minutes=2))
    await week.start("n3", client_tls_cert=str(files[0]), client_tls_key=str(files[1]))
    await week.nodes.kill("n4")
    await week.nodes.kill("n5")
    await week.see("GossipNodesDown", "GossipCertificateExpires")
    await week.show("n3", "status")
    issue(timedelta(days=90))
    shutil.rmtree(week.path / "n5")
    await asyncio.gather(week.start("n4"), week.start("n5"))


async def saturday(week: Week) -> None:
    """All nodes are killed at once."""
    await asyncio.gather(*map(week.nodes.kill, NAMES))
    await week.see("GossipClusterDown")
    await asyncio.gather(*map(week.start, NAMES))


async def sunday(week: Week) -> None:
    """n2's disk loses a record, n3 is near its record limit, n4 rarely syncs, and n5 is in another cluster."""
    alerts = ("GossipStateHealed", "GossipRecordsNearLimit", "GossipSyncStalled", "GossipPeerRefused")
    seen = asyncio.gather(*map(week.see, alerts), week.see("GossipNodeOutOfSync", also=["GossipClientsRefused"]))
    await week.nodes.client("n2").kv.put("lost", "record")
    await week.nodes.stop("n2")
    with closing(sqlite3.connect(week.path / "n2" / "state" / DATABASE)) as database, database:
        database.execute("DELETE FROM records WHERE key = 'lost'")
    await week.start("n2")
    await week.start("n3", max_records="100")
    await week.start("n4", gossip_interval="600")
    await week.start("n5", cluster="other", data_dir="")
    await seen
    await week.show("n1", "top --count 2")
    for name in NAMES[2:]:
        await week.start(name)


async def holiday(week: Week) -> None:
    """n1, n2 and n3 become voters. Then n2 and n3 are stopped, and n3 returns."""
    start_voter = partial(week.start, initial_voters="n1,n2,n3")
    for name in NAMES[:3]:
        await start_voter(name)
    async with week.nodes.client("n1").lock("voters", wait=60):
        say("the voters decide")
    await week.nodes.stop("n2")
    await week.nodes.stop("n3")
    await week.see("GossipVotersDown", also=["GossipNodeDown", "GossipNodesDown"])
    await week.show("n1", "status")
    await start_voter("n3")
    await week.see("GossipVoterDown")
    await start_voter("n2")


DAYS = monday, tuesday, wednesday, thursday, friday, saturday, sunday, holiday


async def live(week: Week) -> None:
    """Run all days, or those named on the command line."""
    try:
        await asyncio.gather(*map(week.start, NAMES))
        async with asyncio.timeout(WEEK_SECONDS), asyncio.TaskGroup() as group:
            lasting = [group.create_task(week.watch()), group.create_task(week.write())]
            for day in [day for day in DAYS if day.__name__ in sys.argv or not sys.argv[1:]]:
                say(f"{day.__name__}: {day.__doc__}")
                week.expected.clear()
                await day(week)
                await week.calm("GossipStateHealed", "GossipPeerRefused", "GossipClientsRefused")  # long ranges
            for task in lasting:
                task.cancel()
        await week.nodes.wait_converged()
        lost = week.written - {entry.key async for entry in week.nodes.client("n5").kv.list("week/")}
        say(f"{len(week.written):,} writes, {len(lost)} lost; alerts without a cause: {sorted(week.false)}")
        assert not lost | week.false
    finally:
        await week.nodes.close()


def main() -> None:
    """Make a network and a small disk, and break everything."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that cleanup runs
    with tempfile.TemporaryDirectory() as place, Network() as network:
        week, disk = Week(network, Path(place)), Path(place, "n4")
        disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", disk], check=True)
        try:
            with week.prometheus.running(RULES.read_text(), "gossip"):
                asyncio.run(live(week))
        finally:
            subprocess.run(["umount", "-l", disk], check=True)


if __name__ == "__main__":
    main()
