"""Patroni and PostgreSQL on three secured nodes, under random faults: `python -m tests.consul.patroni --minutes 30`.

Each host has a node and a database. A client writes to each server, and another one to `primary.db.service.consul`.
The run fails if two servers ever take writes, or if that name does not follow a failover. It needs root, and Debian's
`postgresql`.

A primary that is frozen for longer than Patroni's TTL is writable when it resumes, with any store. Patroni prescribes a
watchdog for that, so here such a pause ends as the watchdog would end it, with a reset.
"""

import argparse
import asyncio
import json
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

import dns.exception
import dns.message
import dns.query
from click.testing import CliRunner

from gossip_grpc.cli.root import root
from gossip_grpc.process.security.access import Role, format_entry, new_token
from gossip_grpc.process.security.cluster_key import new_key
from tests.consul.databases import SCOPE, Database, Write, Writer, find_second_primary, install_patroni
from tests.consul.tools import fetch
from tests.support.networks import Cluster, Network, eventually

NAMES = "n0", "n1", "n2"

WATCHDOG_TIMEOUT, MAX_DNS_DELAY = 15, 30.0
"""Seconds. Patroni registers a new primary in its next loop, and checks it every 5 s."""

_say = partial(print, flush=True)


class Site:
    """The hosts, and what their clients have seen.

    Attributes:
        answers: the last response of each node's DNS server.
        named_at: each time at which a node named only one server as the primary, with that address.
    """

    def __init__(self, network: Network, folder: Path) -> None:
        self.network, self._folder = network, folder
        self.hosts = {name: network.add() for name in NAMES}
        (key := folder / "cluster.key").touch(0o600)
        key.write_text(new_key())
        (folder / "ca.crt").write_text(CliRunner().invoke(root, ["key", "ca", "--cluster-key-file", str(key)]).stdout)
        rights = {"kv": [f"service/{SCOPE}/"], "service": [SCOPE]}
        (folder / "access.toml").write_text(format_entry("patroni", token := new_token(), Role.WRITE, rights))
        self.nodes = Cluster(network, [host.peer_address for host in self.hosts.values()], str(key))
        self.consul = {"url": "https://gossip-grpc:8500", "cacert": str(folder / "ca.crt"), "token": token}
        self.consul |= {"register_service": True}  # type: ignore[dict-item]  # mixed values
        self.databases = {name: Database(name, host, folder, dict(self.consul)) for name, host in self.hosts.items()}
        for host in self.hosts.values():
            host.write_hosts_file("gossip-grpc", [host.address])
        self.answers: dict[str, list[str]] = {name: [] for name in NAMES}
        self.named_at: list[tuple[float, str]] = []
        self.writers = [Writer(partial(str, host.address)) for host in self.hosts.values()]
        self.application = Writer(self._resolve_primary)

    async def start_node(self, name: str) -> None:
        address = self.hosts[name].address
        await self.nodes.start(
            name,
            self.hosts[name],
            *(f"--http-listen={address}:8500", f"--dns-listen={address}:8600", f"--initial-voters={','.join(NAMES)}"),
            *(f"--data-dir={self._folder / f'{name}-node'}", f"--access-file={self._folder / 'access.toml'}"),
        )

    def start_clients(self) -> None:
        for writer in (*self.writers, self.application):
            writer.start()
        for name in NAMES:
            threading.Thread(target=self._follow_dns, args=[name], daemon=True).start()

    def _follow_dns(self, name: str) -> None:
        while not self.application.is_done.wait(0.5):
            query, found = dns.message.make_query(f"primary.{SCOPE}.service.consul", "A"), []
            with suppress(dns.exception.DNSException, OSError):
                response = dns.query.udp(query, self.hosts[name].address, port=8600, timeout=1)
                found = sorted(record.address for records in response.answer for record in records)
            self.answers[name] = found
            if len(found) == 1:
                self.named_at.append((time.monotonic(), found[0]))

    def _resolve_primary(self) -> str:
        """Follow most nodes, because the application's own host is never partitioned."""
        named = [address for found in self.answers.values() for address in found]
        return max(named, key=named.count, default="")

    def list_writes(self) -> list[Write]:
        return sorted(write for writer in (*self.writers, self.application) for write in writer.writes)

    def find_primary(self) -> str | None:
        fresh = [
            one.writes[-1].address
            for one in self.writers
            if one.writes and one.writes[-1].began_at > time.monotonic() - 2
        ]
        return next((name for name, host in self.hosts.items() if fresh == [host.address]), None)

    async def settle(self) -> str:
        """Wait for a primary that every node names and the application uses, and two streaming replicas."""
        states: dict[str, str] = {}

        async def is_settled() -> bool:
            await asyncio.sleep(1)
            assert not (problem := find_second_primary(self.list_writes())), problem
            for name, host in self.hosts.items():
                states[name] = (await asyncio.to_thread(fetch, f"{host.address}:8008", "/patroni"))[1]
            if (primary := self.find_primary()) is None or not self.application.writes:
                return False
            is_named = all(found == [self.hosts[primary].address] for found in self.answers.values())
            is_used = self.application.writes[-1].began_at > time.monotonic() - 2
            return is_named and is_used and states[primary].count('"streaming"') == len(NAMES) - 1

        await eventually(is_settled, lambda: f"the primary is {self.find_primary()}; DNS: {self.answers}; {states}")
        return self.find_primary() or await self.settle()

    async def close(self) -> None:
        for writer in (*self.writers, self.application):
            writer.is_done.set()
        await asyncio.gather(*(database.kill() for database in self.databases.values()))
        await self.nodes.close()
        lines = [json.dumps(line) for one in (*self.nodes.ended, *self.nodes.processes.values()) for line in one.log]
        (self._folder / "nodes.log").write_text("\n".join(lines))

    # Faults

    async def kill_node(self, name: str, seconds: int) -> None:
        await self.nodes.kill(name)
        await asyncio.sleep(seconds)
        await self.start_node(name)

    async def restart_node(self, name: str, seconds: int) -> None:
        await self.nodes.stop(name)
        await asyncio.sleep(seconds)
        await self.start_node(name)

    async def pause_node(self, name: str, seconds: int) -> None:
        self.nodes.processes[name].process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(seconds)
        self.nodes.processes[name].process.send_signal(signal.SIGCONT)

    async def kill_two_nodes(self, name: str, seconds: int) -> None:
        await asyncio.gather(*(self.kill_node(other, seconds) for other in NAMES if other != name))

    async def partition_host(self, name: str, seconds: int) -> None:
        self.network.split([self.hosts[name]], [host for other, host in self.hosts.items() if other != name])
        await asyncio.sleep(seconds)
        self.network.heal()

    async def kill_database(self, name: str, seconds: int) -> None:
        await self.databases[name].kill()
        await asyncio.sleep(seconds)
        self.databases[name].start()

    async def restart_database(self, name: str, seconds: int) -> None:
        await self.databases[name].stop()
        await asyncio.sleep(min(seconds, 15))
        self.databases[name].start()

    async def pause_database(self, name: str, seconds: int) -> None:
        self.databases[name].send_signal(signal.SIGSTOP)
        await asyncio.sleep(seconds)
        if seconds > WATCHDOG_TIMEOUT:
            await self.kill_database(name, 0)
        else:
            self.databases[name].send_signal(signal.SIGCONT)

    async def kill_host(self, name: str, seconds: int) -> None:
        await asyncio.gather(self.kill_node(name, seconds), self.kill_database(name, seconds))


FAULTS = (
    *(Site.kill_node, Site.restart_node, Site.pause_node, Site.kill_two_nodes, Site.partition_host),
    *(Site.partition_host, Site.kill_database, Site.restart_database, Site.pause_database, Site.kill_host),
)


def report_failovers(site: Site) -> None:
    writes = site.list_writes()
    assert not (problem := find_second_primary(writes)), problem
    failovers = [(last, first) for last, first in pairwise(writes) if last.address != first.address]
    for last, first in failovers:
        named = min(at for at, address in site.named_at if address == first.address and at > last.began_at)
        delay = max(named - first.ended_at, 0.0)
        _say(f"failover: {first.ended_at - last.ended_at:.1f} s without a primary; DNS followed after {delay:.1f} s")
        assert delay < MAX_DNS_DELAY
    _say(f"{len(writes):,} writes, {len(site.application.writes):,} of them through DNS; {len(failovers)} failovers")


async def run(site: Site, minutes: float, rng: random.Random) -> None:
    await asyncio.gather(*map(site.start_node, NAMES))
    await site.nodes.wait_converged()
    for database in site.databases.values():
        database.start()
    site.start_clients()
    primary, began_at, faults = await site.settle(), time.monotonic(), []
    while (elapsed := time.monotonic() - began_at) < 60 * minutes:
        faults = faults or rng.sample(FAULTS, len(FAULTS))
        fault, seconds = faults.pop(), rng.choice([2, 12, 25, 45, 45, 60])
        name = primary if rng.random() < 0.75 else rng.choice(NAMES)
        _say(f"{elapsed:4.0f} s: {fault.__name__} {name} for {seconds} s, while {primary} is the primary")
        await fault(site, name, seconds)
        primary = await site.settle()
    report_failovers(site)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    install_patroni()
    (folder := Path(tempfile.mkdtemp(prefix="patroni-"))).chmod(0o755)
    _say(f"the logs are in {folder}, which a successful run removes")
    with Network(has_cpu_shares=True) as network:
        site = Site(network, folder)
        try:
            await run(site, options.minutes, random.Random(options.seed))
        finally:
            await site.close()
    shutil.rmtree(folder)
    _say("there were never two writable primaries")


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
