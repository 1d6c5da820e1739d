"""The "load" benchmark: what a node of a large cluster costs, and whether the cluster recovers from a shortage of CPU.

One cluster of each system goes through all phases: idle, writes, the same writes on one core, and a group failure.
"""

import asyncio
import contextlib
import math
import os
import random
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench import processes
from bench.peers import nodes, programs
from bench.peers.daemons import DaemonMember, daemon_command
from bench.results import Benchmark, Measurement, at_most
from gossip_grpc.node.embedding.node import run_loop

SIZE = int(os.environ.get("GOSSIP_BENCH_LOAD", "100"))
SYSTEMS = os.environ.get("GOSSIP_BENCH_SYSTEMS", "gossip-grpc,memberlist,serf,chitchat").split(",")

SETTLE_SECONDS, IDLE_SECONDS, AFTERMATH_SECONDS = 30.0, 10.0, 3.0
WRITES, WRITE_INTERVAL = 50, 0.2

RECOVERY_WINDOW, RECOVERY_FACTOR, RECOVERY_TIMEOUT = 5.0, 1.5, 60.0
"""A cluster is idle again once two windows in a row have used at most 1.5 times the idle CPU time."""

ROWS = (
    (f"CPU use of an idle node among {SIZE}", "% of a core", None),
    ("CPU time of each node per write, at five writes a second", "ms", None),
    (f"on one core: {WRITES} writes, paced over 10 s, until all nodes have the last", "s", at_most(15)),
    ("then back to idle", "s", at_most(10)),
    ("a tenth killed together, until dead at all", "s", None),
    ("false deaths", "members", at_most(0)),
)


def _cpu_seconds(members: Sequence[nodes.Member]) -> float:
    return sum(processes.cpu_seconds(member.process.pid) for member in members)


async def _used_cores(members: Sequence[nodes.Member], seconds: float) -> float:
    before, begun = _cpu_seconds(members), time.monotonic()
    await asyncio.sleep(seconds)
    return (_cpu_seconds(members) - before) / (time.monotonic() - begun)


async def _wait_for_all(members: Sequence[nodes.Member], events: Sequence[str]) -> float:
    """The time at which all nodes had printed all events. Infinite if one is still missing after the timeout."""
    try:
        async with asyncio.timeout(RECOVERY_TIMEOUT):
            return max([await member.until(event) for member in members for event in events])
    except TimeoutError:
        return math.inf


async def _write_paced(members: Sequence[nodes.Member], prefix: str) -> str:
    """Write the keys, and return the event of the last one."""
    begun = time.monotonic()
    for number in range(WRITES):
        await asyncio.sleep(begun + number * WRITE_INTERVAL - time.monotonic())
        await members[1].write(f"{prefix}-{number}")
    return f"got {prefix}-{WRITES - 1}"


async def _wait_until_idle(members: Sequence[nodes.Member], idle: float) -> float:
    busy_until = elapsed = 0.0
    while elapsed < busy_until + 2 * RECOVERY_WINDOW:
        elapsed += RECOVERY_WINDOW
        if await _used_cores(members, RECOVERY_WINDOW) > min(RECOVERY_FACTOR * idle, 0.9):
            busy_until = elapsed
        if busy_until >= RECOVERY_TIMEOUT:
            return math.inf
    return busy_until


@contextlib.contextmanager
def _on_one_core(members: Sequence[nodes.Member]) -> Iterator[None]:
    def confine(cores: set[int]) -> None:
        for member in members:
            for thread in Path(f"/proc/{member.process.pid}/task").iterdir():
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), cores)

    confine({min(os.sched_getaffinity(0))})
    yield
    confine(os.sched_getaffinity(0))


async def _measure(command: Sequence[str], kind: type[nodes.Member]) -> tuple[float, ...]:
    """One value for each of `ROWS`."""
    async with nodes.cluster(command, SIZE, kind) as members:
        await asyncio.sleep(SETTLE_SECONDS)
        idle = await _used_cores(members, IDLE_SECONDS)

        before, begun = _cpu_seconds(members), time.monotonic()
        last = await _write_paced(members, "key")
        await _wait_for_all(members[::10], [last])  # a sample, because polling costs a daemon CPU time
        await asyncio.sleep(AFTERMATH_SECONDS)
        per_write = (_cpu_seconds(members) - before - idle * (time.monotonic() - begun)) / SIZE / WRITES

        with _on_one_core(members):
            confined_idle = await _used_cores(members, RECOVERY_WINDOW)
            begun = time.monotonic()
            last = await _write_paced(members, "confined")
            writing = await _wait_for_all(members, [last]) - begun
            recovery = await _wait_until_idle(members, confined_idle)

        victims = random.Random(1).sample(members[2:], SIZE // 10)
        survivors = [member for member in members if member not in victims]
        deaths = [f"dead {victim.name}" for victim in victims]
        false = {event for member in members for event in deaths if member.noticed.pop(event, None)}
        begun = time.monotonic()
        await asyncio.gather(*(victim.kill() for victim in victims))
        detection = await _wait_for_all(survivors, deaths) - begun
        false |= {event for member in members for event in member.noticed if event.startswith("dead ")} - set(deaths)
    return 100 * idle / SIZE, 1000 * per_write, writing, recovery, detection, len(false)


def run(runs: int) -> list[Measurement]:
    found = []
    for name in SYSTEMS:
        print(f"{name}, {SIZE} nodes ...", file=sys.stderr)
        try:
            is_ours = name == "gossip-grpc"
            command, kind = (daemon_command(), DaemonMember) if is_ours else (programs.NODES[name](), nodes.Member)
            results = [run_loop(_measure(command, kind)) for _ in range(runs)]
        except (programs.Missing, TimeoutError) as error:
            print(f"{name} is skipped: {str(error) or 'its cluster did not form'}", file=sys.stderr)
            continue
        for (what, unit, target), values in zip(ROWS, zip(*results, strict=True), strict=True):
            found.append(Measurement(what, unit, values, target if is_ours else None, who=name))
    return found


BENCHMARK = Benchmark("load", f"the cost of {SIZE} nodes and their recovery from overload, beside other systems", run)
