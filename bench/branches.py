"""A chain of branches: a head office with three voters, and single non-voting nodes behind NAT (docs/sites.md).

`chain` and `chain-idle` run real nodes in network namespaces (tests/sites/offices.py), and need root. `chain-simulated`
runs a larger chain in the simulator. Work takes no simulated time there, so its CPU time is that of the core, without
gRPC and disk.

A *false death* is one that any node records after the office's line has returned.

| variable | default | meaning |
| --- | --- | --- |
| GOSSIP_BENCH_BRANCHES | 30 | the real branches, up to 51 |
| GOSSIP_BENCH_SIMULATED_BRANCHES | 200 | the simulated branches |
"""

import asyncio
import os
import random
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import product
from string import ascii_letters, ascii_lowercase
from unittest.mock import patch

from bench.results import Benchmark, Measurement, at_most, repeated
from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.process.security.cluster_key import new_key
from tests.sites.offices import Offices, open_offices
from tests.support.networks import Network

BRANCHES = int(os.environ.get("GOSSIP_BENCH_BRANCHES", "30"))
SIMULATED_BRANCHES = int(os.environ.get("GOSSIP_BENCH_SIMULATED_BRANCHES", "200"))

BRANCH_SITES = ascii_letters[1 : BRANCHES + 1]
BRANCH_NODES = [f"{site}1" for site in BRANCH_SITES]
OFFICE_LINES = [f"a{site}" for site in BRANCH_SITES]
NON_VOTER = {"GOSSIP_VOTER": "off"}

LATENCY = 0.02
"""One-way seconds between a branch and the office."""

OUTAGE_SECONDS = 40.0

SETTLE_SECONDS = 35.0
"""Time for the bridges to be selected, and for the others to be dropped."""

AFTERMATH_SECONDS = 10.0
"""Records and deaths are still counted for this long after all nodes agree."""

BACKOFF_SECONDS, METERING_SECONDS = 600.0, 300.0
"""Idle traffic is counted once all backoffs have grown, for as long as the longest of a rejected branch."""

TIMEOUT = 120.0
"""Seconds after which a wait fails."""

WRITE_INTERVAL, VALUE_BYTES = 10.0, 200


# Real nodes


async def _wait_for_agreement(offices: Offices) -> int:
    """Wait until all nodes see each other alive, and cover the same writes. Returns the number of writes."""
    nodes = offices.nodes
    async with asyncio.timeout(TIMEOUT):
        while True:
            statuses = await asyncio.gather(*(nodes.client(name).status() for name in nodes.processes))
            if {(one.members_alive, one.coverage_hash) for one in statuses} == {
                (len(statuses), statuses[0].coverage_hash)
            }:
                return sum(statuses[0].coverage.values())
            await asyncio.sleep(1)


async def _time_flag(offices: Offices, readers: Iterable[str]) -> float:
    begun = time.monotonic()
    await offices.nodes.client("a3").kv.put("flag", "on")
    async with asyncio.timeout(TIMEOUT):
        for name in readers:
            while await offices.nodes.client(name).kv.get("flag", default=None) is None:  # noqa: ASYNC110  watches would add load
                await asyncio.sleep(0.2)
    return time.monotonic() - begun


@asynccontextmanager
async def _start_chain() -> AsyncIterator[Offices]:
    office = ["a1", "a2", "a3"]
    # A node rejects unknown variables.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GOSSIP_BENCH_")}
    with Network() as network, patch.dict(os.environ, environment, clear=True):
        async with open_offices(network, [*office, *BRANCH_NODES]) as offices:
            offices.set_lines(*OFFICE_LINES, seconds=LATENCY)
            offices.put_behind_nat(BRANCH_SITES)
            await offices.start(office)
            for first in range(0, BRANCHES, 3):  # a start takes much CPU time
                await offices.start(BRANCH_NODES[first : first + 3], NON_VOTER)
            await asyncio.sleep(SETTLE_SECONDS)
            yield offices


async def _measure_outage() -> list[Measurement]:
    async with _start_chain() as offices:
        writes = await _wait_for_agreement(offices)
        offices.set_lines(*OFFICE_LINES, loss=1)
        await asyncio.sleep(OUTAGE_SECONDS)
        deaths = offices.count_deaths()
        offices.set_lines(*OFFICE_LINES, loss=0)
        seconds = await _time_flag(offices, BRANCH_NODES)
        await _wait_for_agreement(offices)
        await asyncio.sleep(AFTERMATH_SECONDS)
        writes, deaths = await _wait_for_agreement(offices) - writes - 1, offices.count_deaths() - deaths
    return [
        Measurement(f"{BRANCHES} branches, the office's line fails", "records", [writes], at_most(10 * BRANCHES)),
        Measurement("false deaths on its return", "", [deaths], at_most(0)),
        Measurement("a flag is everywhere after its return", "s", [seconds], at_most(10)),
    ]


async def _restart_with_another_key(offices: Offices, name: str) -> None:
    key = offices.folder / f"{name}.key"
    key.touch(mode=0o600)
    key.write_text(new_key())
    await offices.nodes.kill(name)
    with patch.object(offices.nodes, "cluster_key", str(key)):
        await offices.start([name], NON_VOTER)


async def _measure_idle_traffic(runs: int) -> list[Measurement]:
    """One chain takes a quarter of an hour, so each branch is a sample. The office rejects `runs` of them."""
    rejected, accepted = BRANCH_SITES[:runs], BRANCH_SITES[runs:]
    async with _start_chain() as offices:
        for name in BRANCH_NODES[:runs]:
            await _restart_with_another_key(offices, name)
        await asyncio.sleep(BACKOFF_SECONDS)
        for line in offices.lines.values():
            line.carried = line.blocked = 0
        await asyncio.sleep(METERING_SECONDS)
        scale = 86_400 / METERING_SECONDS / 1e6
        dials = {
            site: scale * sum(line.blocked for pair, line in offices.lines.items() if pair[0] == site)
            for site in BRANCH_SITES
        }
        total = {site: scale * offices.count_bytes(site) + dials[site] for site in BRANCH_SITES}
    return [
        Measurement("an idle branch", "MB a day", [total[site] for site in accepted]),
        Measurement("its attempts to dial other branches", "MB a day", [dials[site] for site in accepted], at_most(2)),
        Measurement("a branch whose key is rejected", "MB a day", [total[site] for site in rejected], at_most(20)),
    ]


# The simulator


class SimulatedChain:
    """The office n1 to n3 with two open ports, and the branches from n4.

    Attributes:
        branches: the node of each branch, by its site.
        cpu_seconds: by node.
        deaths: how often a node has declared a member dead.
    """

    def __init__(self, size: int) -> None:
        names = ("".join(letters) for letters in product(ascii_lowercase, repeat=3))
        self.branches = {site: f"n{number}" for number, site in zip(range(4, size + 4), names, strict=False)}
        lines = [f"cluster {size + 3} profile=wan", "site office n1 n2 n3 in n1 n2"]
        lines += [f"site {site} {name} private non-voter via n1 n2" for site, name in self.branches.items()]
        lines += [f"path {site} > office latency={LATENCY * 1000:g}ms bandwidth=1250KB" for site in self.branches]
        self.world = Simulation(parse("\n".join([*lines, "end 1h"])), random.randrange(2**32))
        self.cpu_seconds: dict[str, float] = defaultdict(float)
        self.deaths = 0
        self._charged_at = 0.0
        self.world.after_input.append(self._charge_input)
        self.world.after_change.append(self._count_death)

    def _charge_input(self, host: SimulatedHost) -> None:
        before, self._charged_at = self._charged_at, time.process_time()
        self.cpu_seconds[host.name] += self._charged_at - before

    def _count_death(self, _: SimulatedHost, change: MemberChange) -> None:
        self.deaths += change.after is MemberState.DEAD and change.before is not MemberState.DEAD

    def advance(self, seconds: float) -> None:
        self._charged_at = time.process_time()
        self.world.run_until(self.world.now + seconds)

    def settle(self) -> None:
        """Run until all nodes see each other alive and agree, and through the aftermath."""
        deadline, peers = self.world.now + TIMEOUT, len(self.world.hosts) - 1
        engines = [host.protocol.engine for host in self.world.live_hosts()]
        while not (self.world.has_converged() and all(one.membership.count_peers()[0] == peers for one in engines)):
            if self.world.now > deadline:
                raise TimeoutError(f"the chain has not settled after {TIMEOUT:g} s")
            self.advance(1)
        self.advance(AFTERMATH_SECONDS)

    def run_outage(self, sites: Iterable[str]) -> int:
        """Take these branches offline and online again. Returns the deaths from their return on."""
        network, offline = self.world.sites, list(sites)
        assert network is not None  # noqa: S101  the scenario has sites
        for site in offline:
            network.set_path_state(site, "office", is_up=False)
        self.advance(OUTAGE_SECONDS)
        deaths = self.deaths
        for site in offline:
            network.set_path_state(site, "office", is_up=True)
        self.settle()
        return self.deaths - deaths

    def run_writes(self) -> None:
        """Let each branch write once in each of two intervals."""
        for number, name in enumerate(2 * list(self.branches.values())):
            self.world.write(name, "put", f"sale/{number}", random.randbytes(VALUE_BYTES))
            self.advance(WRITE_INTERVAL / len(self.branches))

    def count_records(self) -> int:
        coverage = self.world.hosts["n3"].store.coverage
        return sum(map(coverage.sequence, coverage.origins()))

    def measure_bytes(self, work: Callable[[], object]) -> tuple[int, float]:
        """The bytes on the office's line during some work, and its simulated duration."""
        network, begun = self.world.sites, self.world.now
        assert network is not None  # noqa: S101  the scenario has sites
        before = network.traffic.total()
        work()
        return network.traffic.total() - before, self.world.now - begun


def _measure_simulated_chain() -> list[Measurement]:
    chain = SimulatedChain(SIMULATED_BRANCHES)
    chain.advance(SETTLE_SECONDS)
    chain.settle()
    idle_bytes, idle_seconds = chain.measure_bytes(lambda: chain.advance(2 * WRITE_INTERVAL))
    flap_bytes, flap_seconds = chain.measure_bytes(lambda: chain.run_outage(list(chain.branches)[-1:]))
    flap_megabytes = (flap_bytes - idle_bytes / idle_seconds * flap_seconds) / 1e6
    records = chain.count_records()
    deaths = chain.run_outage(chain.branches)
    records = chain.count_records() - records
    chain.cpu_seconds.clear()
    chain.run_writes()
    cpu = 100 * max(chain.cpu_seconds[name] for name in ("n1", "n2", "n3")) / (2 * WRITE_INTERVAL)
    size = SIMULATED_BRANCHES
    return [
        Measurement(f"{size} branches, the office's line fails", "records", [records], at_most(10 * size)),
        Measurement("false deaths on its return", "", [deaths], at_most(0)),
        Measurement("one branch flaps: traffic of the office beyond idle", "MB", [flap_megabytes], at_most(2)),
        Measurement("each branch writes every 10 s: the busiest office node", "% of a core", [cpu], at_most(25)),
    ]


BENCHMARKS = (
    Benchmark(
        "chain", "an outage of the head office of 30 real branches", repeated(lambda: asyncio.run(_measure_outage()))
    ),
    Benchmark(
        "chain-idle",
        "the daily traffic of idle and of rejected branches",
        lambda runs: asyncio.run(_measure_idle_traffic(runs)),
    ),
    Benchmark("chain-simulated", "outages and writes of 200 simulated branches", repeated(_measure_simulated_chain)),
)
