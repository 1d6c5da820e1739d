"""One cluster at three sites, over delayed, limited, lossy and one-way lines (tests/sites/offices.py). Needs root.

The nodes have TLS, a data directory, the profile `wan` and a zone. *Copies* is the traffic between sites, with all
headers, divided by the bytes of data that the sites lack, so 1 is the physical limit.

| variable | default | meaning |
| --- | --- | --- |
| GOSSIP_BENCH_SITE_NODES | 3 | the nodes at each site, from 2 to 8 |
| GOSSIP_BENCH_CHECKOUT | none | the source tree of an earlier release; adds the column `previous` |
| GOSSIP_BENCH_SYSTEMS | all | a comma-separated list of columns |
"""

import asyncio
import os
import random
import signal
import statistics
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Protocol
from unittest.mock import patch

from bench.peers import programs
from bench.results import Benchmark, Measurement, at_most, repeated
from bench.wan_etcd import run_etcd
from tests.sites.offices import Offices, open_offices
from tests.support.networks import Network

SITE_NODES = int(os.environ.get("GOSSIP_BENCH_SITE_NODES", "3"))
NODES = [f"{site}{number}" for site in "abc" for number in range(1, SITE_NODES + 1)]
JOINER = f"c{SITE_NODES + 1}"

DELAYS = {"ab": 0.04, "ac": 0.075, "bc": 0.11}
"""One-way seconds between the sites."""

MEGABIT = 125_000
"""Bytes per second."""

TIMEOUT = 180.0
"""Seconds after which a wait ends. The result is then this value."""

SETTLE_SECONDS = 15.0
"""Time for gateways and failure detectors to settle. Idle traffic and deaths are counted over such periods too."""

Row = tuple[str, str, float, float | None]
"""What was measured, its unit, its value and its goal."""


class Store(Protocol):
    """A system that runs on all hosts."""

    async def put(self, node: str, key: str, value: bytes) -> None: ...

    async def watch_flags(self, node: str, on_key: Callable[[str], object]) -> None: ...


class GossipStore:
    """Our nodes. `env` selects their source tree."""

    def __init__(self, offices: Offices, env: Mapping[str, str], stack: AsyncExitStack) -> None:
        self.offices, self.env, self._stack = offices, env, stack

    async def put(self, node: str, key: str, value: bytes) -> None:
        await self.offices.nodes.client(node).kv.put(key, value)

    async def watch_flags(self, node: str, on_key: Callable[[str], object]) -> None:
        mirror = self.offices.nodes.client(node).kv.mirror("flag/", lambda key, _: on_key(key))
        await self._stack.enter_async_context(mirror)

    async def start(self) -> Flags:
        await self.offices.start(NODES, self.env)
        await self.wait_for_keys(0)
        await asyncio.sleep(SETTLE_SECONDS)
        return await Flags(self).start()

    async def load(self, megabytes: int) -> None:
        entries = ((f"load/{random.getrandbits(48):x}", random.randbytes(1000)) for _ in range(1000 * megabytes))
        await self.offices.nodes.client("a1").kv.put_many(entries)

    async def has_keys(self, count: int) -> bool:
        """Whether all nodes have the same data with at least `count` keys, or for 0, whether they have all joined."""
        nodes = self.offices.nodes
        statuses = await asyncio.gather(*(nodes.client(name).status() for name in nodes.processes))
        if count:
            return statuses[0].records >= count and len({status.fingerprint for status in statuses}) == 1
        return all(status.ready and status.members >= len(statuses) for status in statuses)

    async def wait_for_keys(self, count: int, timeout: float = TIMEOUT) -> float:  # noqa: ASYNC109  it is a result
        begun = time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not await self.has_keys(count):  # noqa: ASYNC110  no event spans the nodes
                    await asyncio.sleep(0.2)
        return time.monotonic() - begun


class Flags:
    """Times small writes, until a watcher at each node has seen them."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._seen: dict[str, set[str]] = {node: set() for node in NODES}
        self._changed = asyncio.Event()

    async def start(self) -> Flags:
        for node in NODES:
            await self._store.watch_flags(node, partial(self._on_key, node))
        return self

    def _on_key(self, node: str, key: str) -> None:
        self._seen[node].add(key)
        self._changed.set()

    async def time_write(self, writer: str, readers: Iterable[str] = NODES) -> float:
        key, begun = f"flag/{random.getrandbits(48):x}", time.monotonic()
        await self._store.put(writer, key, b"on")
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT):
                for reader in readers:
                    while key not in self._seen[reader]:
                        self._changed.clear()
                        await self._changed.wait()
        return time.monotonic() - begun


async def _measure_idle(offices: Offices) -> float:
    before = offices.count_bytes()
    await asyncio.sleep(SETTLE_SECONDS)
    return (offices.count_bytes() - before) / SETTLE_SECONDS / 1000


async def _measure_steady(offices: Offices, store: Store, flags: Flags) -> AsyncIterator[Row]:
    seconds = [await flags.time_write(node) for node in NODES * 4][len(NODES) :]  # the first writes build the trees
    yield "a write is everywhere", "ms", 1000 * statistics.median(seconds), 150
    await asyncio.sleep(5)  # the traffic of those writes is not idle traffic
    yield "idle traffic", "kB/s", await _measure_idle(offices), None
    before = offices.count_bytes()
    for number in range(90):
        await store.put(NODES[number % len(NODES)], f"steady/{number}", random.randbytes(10_000))
        await asyncio.sleep(0.1)  # ten writes a second
    await asyncio.sleep(2)  # the last write is still on its way
    yield "steady writes", "copies", (offices.count_bytes() - before) / 900_000 / 2, 1.3


async def _count_copies(offices: Offices, before: int, megabytes: float, site: str = "") -> float:
    await asyncio.sleep(5)  # duplicates may still be on the way
    return (offices.count_bytes(site) - before) / megabytes / 1e6


async def _run_regions(ours: GossipStore) -> AsyncIterator[Row]:
    offices = ours.offices
    async for row in _measure_steady(offices, ours, await ours.start()):
        yield row
    before, begun = offices.count_bytes(), time.monotonic()
    await ours.load(10)
    await ours.wait_for_keys(10_000)
    yield "a load of 10 MB is everywhere", "s", time.monotonic() - begun, 3
    yield "that load", "copies", await _count_copies(offices, before, 2 * 10), 1.3
    before = offices.count_bytes()
    await offices.start([JOINER], ours.env)
    await ours.wait_for_keys(10_000)
    yield "a join at a site that has the data", "copies", await _count_copies(offices, before, 11), 0.1
    offices.set_lines("ac", "bc", loss=1)
    await asyncio.sleep(SETTLE_SECONDS)
    await ours.load(5)
    await asyncio.sleep(SETTLE_SECONDS)
    before = offices.count_bytes()
    offices.set_lines("ac", "bc", loss=0)
    await ours.wait_for_keys(15_000)
    yield "5 MB after a partition", "copies", await _count_copies(offices, before, 5), 1.3


async def _run_etcd(ours: GossipStore) -> AsyncIterator[Row]:
    async with run_etcd(ours.offices, NODES) as etcd:
        async for row in _measure_steady(ours.offices, etcd, await Flags(etcd).start()):
            yield row


async def _run_hub(ours: GossipStore) -> AsyncIterator[Row]:
    ours.offices.set_lines("bc", loss=1)
    await ours.start()
    await asyncio.sleep(2 * SETTLE_SECONDS)
    yield "hub and spokes: idle traffic", "kB/s", await _measure_idle(ours.offices), 2.5
    yield "hub and spokes: deaths logged", "", ours.offices.count_deaths(), 0


async def _run_nat(ours: GossipStore) -> AsyncIterator[Row]:
    ours.offices.put_behind_nat("bc")
    flags = await ours.start()
    await asyncio.sleep(3 * SETTLE_SECONDS)
    yield "behind NAT: deaths logged", "", ours.offices.count_deaths(), 0
    ours.offices.reset_nat("b")
    yield "a write after a NAT has lost its table", "s", await flags.time_write("a1"), 5


async def _run_failures(ours: GossipStore) -> AsyncIterator[Row]:
    flags, offices = await ours.start(), ours.offices
    offices.set_lines("bc", loss=1)
    await asyncio.sleep(2 * SETTLE_SECONDS)
    yield "one path fails: deaths logged", "", offices.count_deaths(), 0
    offices.set_lines("bc", loss=0)
    seconds = []
    for hung in (node for node in NODES if node[0] == "b"):
        await asyncio.sleep(SETTLE_SECONDS)
        others, process = [node for node in NODES if node != hung], offices.nodes.processes[hung].process
        process.send_signal(signal.SIGSTOP)
        seconds += [await flags.time_write(node, others) for node in ("a2", "b2" if hung == "b1" else "b1")]
        process.send_signal(signal.SIGCONT)
    yield "the slowest write while any node of a site hangs", "s", max(seconds), 3


async def _run_satellite(ours: GossipStore) -> AsyncIterator[Row]:
    ours.offices.set_lines("ab", seconds=0.35, loss=0.02)
    await ours.offices.start(["a1"], ours.env)
    await ours.offices.start(["b1"], ours.env)
    yield "a join over 700 ms with 2 % loss", "s", await ours.wait_for_keys(0, timeout=60), 20


async def _run_thin(ours: GossipStore) -> AsyncIterator[Row]:
    ours.offices.set_lines("ac", "bc", bandwidth=MEGABIT, queue=1, loss=0.01)
    flags = await ours.start()
    before, begun = ours.offices.count_bytes("c"), time.monotonic()
    await ours.load(3)
    await asyncio.sleep(2)  # the flag must meet a full link
    flag = asyncio.ensure_future(flags.time_write("a1"))
    await ours.wait_for_keys(3000)
    yield "3 MB over 1 Mbit/s with 1 % loss", "s", time.monotonic() - begun, 40
    yield "a flag written meanwhile", "s", await flag, 3
    yield "3 MB over 1 Mbit/s", "copies", await _count_copies(ours.offices, before, 3, "c"), 1.3


async def _run_flaky(ours: GossipStore) -> AsyncIterator[Row]:
    offices = ours.offices
    offices.set_lines("ac", "bc", bandwidth=2 * MEGABIT)
    await ours.start()
    offices.set_lines("ac", "bc", loss=1)
    await asyncio.sleep(10)  # the load must find the link down
    await ours.load(4)
    before, windows, is_done = offices.count_bytes("c"), 0, False
    while not is_done and windows < 10:
        await asyncio.sleep(15)  # the link is up for 10 s in each 25 s
        offices.set_lines("ac", "bc", loss=0)
        await asyncio.sleep(10)
        offices.set_lines("ac", "bc", loss=1)
        await asyncio.sleep(1)  # the site's own nodes pass the data on
        statuses = [await offices.nodes.client(node).status() for node in NODES]
        windows, is_done = windows + 1, all(status.records >= 4000 for status in statuses)
    yield "4 MB over 2 Mbit/s, up for 10 s in 25", "windows", windows, 3
    yield "4 MB over that link", "copies", (offices.count_bytes("c") - before) / 4e6, 1.5


Scenario = Callable[[GossipStore], AsyncIterator[Row]]


async def _run_scenario(scenario: Scenario, who: str, env: Mapping[str, str], congestion: str) -> list[Measurement]:
    found = []
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GOSSIP_BENCH_")}
    with patch.dict(os.environ, environment, clear=True), Network() as network:  # a node rejects unknown variables
        async with open_offices(network, [*NODES, JOINER], congestion) as offices, AsyncExitStack() as stack:
            for pair, seconds in DELAYS.items():
                offices.set_lines(pair, seconds=seconds)
            async for what, unit, value, goal in scenario(GossipStore(offices, env, stack)):
                print(f"  {who}: {what}: {value:.2f} {unit}", file=sys.stderr, flush=True)
                target = at_most(goal) if goal is not None and who.startswith("gossip-grpc") else None
                found.append(Measurement(what, unit, [value], target, who=who))
    return found


def _measure(scenarios: Sequence[Scenario], congestions: Sequence[str] = ("bbr",)) -> list[Measurement]:
    releases: dict[str, dict[str, str]] = {"gossip-grpc": {}}
    if checkout := os.environ.get("GOSSIP_BENCH_CHECKOUT"):
        releases["previous"] = {"PYTHONSAFEPATH": "1", "PYTHONPATH": checkout}
    runs = [
        (scenario, f"{name} with {congestion}" if congestions[1:] else name, env, congestion)
        for name, env in releases.items()
        for congestion in congestions
        for scenario in scenarios
    ]
    if _run_regions in scenarios:
        runs.append((_run_etcd, "etcd", {}, congestions[0]))
    chosen, found = os.environ.get("GOSSIP_BENCH_SYSTEMS"), []
    for run in runs:
        try:
            found += asyncio.run(_run_scenario(*run)) if not chosen or run[1] in chosen.split(",") else []
        except programs.Missing as error:
            print(f"{run[1]} is skipped: {error}", file=sys.stderr)
    return found


BENCHMARKS = (
    Benchmark(
        "wan-regions", "three regions with good links, compared with etcd", repeated(partial(_measure, [_run_regions]))
    ),
    Benchmark(
        "wan-branches",
        "sites with missing and one-way paths",
        repeated(partial(_measure, [_run_hub, _run_nat, _run_failures])),
    ),
    Benchmark(
        "wan-lossy",
        "sites with slow, lossy and failing links, with BBR and cubic",
        repeated(partial(_measure, [_run_satellite, _run_thin, _run_flaky], ("bbr", "cubic"))),
    ),
)
