"""The "peers" benchmark: compares this package with other gossip libraries in one run, building them first.

A system whose tools are not installed is skipped with a message. programs.py lists the requirements.
"""

import asyncio
import os
import sys

from bench import processes
from bench.peers import nodes, programs
from bench.results import Benchmark, Measurement, at_most
from gossip_grpc.node.embedding.node import run_loop

SIZES = [int(size) for size in os.environ.get("GOSSIP_BENCH_PEERS", "20,40").split(",")]
"""The cluster sizes to measure."""

SYSTEMS = os.environ.get("GOSSIP_BENCH_SYSTEMS", "gossip-grpc,memberlist,serf,chitchat").split(",")
"""The columns. `programs.NODES` also has aiocluster."""

WRITES = 10
BUSY = 4
WARM_UP = 3.0
IDLE_SECONDS = 10.0

GOALS = {20: at_most(12)}
"""This package's target for propagation latency in milliseconds, by cluster size."""


async def _measure(name: str, command: list[str], count: int, runs: int) -> list[Measurement]:
    spread, busy, cores, traffic, memory, deaths = [], [], [], [], [], []
    for _ in range(runs):
        with nodes.Network() as network:
            async with nodes.cluster([*network.prefix, *command], count) as members:
                await asyncio.sleep(WARM_UP)  # let the cluster settle
                spread += [seconds * 1000 for seconds in await nodes.spread(members, WRITES)]
                if count == SIZES[0]:  # the cost of an idle node does not depend on the cluster size
                    used, carried, held = await nodes.idle(members, network, IDLE_SECONDS)
                    cores.append(used * 100)
                    traffic.append(carried)
                    memory.append(held / 1e6)
                if count == SIZES[-1]:
                    with processes.computing(BUSY):
                        await asyncio.sleep(WARM_UP)
                        busy += [seconds * 1000 for seconds in await nodes.spread(members, WRITES, "busy")]
                    await asyncio.sleep(IDLE_SECONDS)
                deaths.append(await nodes.death(members))
    ours = name == "gossip-grpc"
    found = [
        Measurement(f"one write until all of {count} nodes have it", "ms", spread, GOALS.get(count) if ours else None),
        Measurement(f"the same while {BUSY} other programs compute", "ms", busy),
        Measurement(f"SIGKILL until dead at all of {count}", "s", deaths, at_most(0.3) if ours else None),
        Measurement("CPU use of an idle node", "% of a core", cores),
        Measurement("traffic of an idle node, with all headers", "B/s", traffic, at_most(350) if ours else None),
        Measurement("memory of an empty node (PSS)", "MB", memory),
    ]
    for line in found:
        line.who = name
    return [line for line in found if line.values]


def run(runs: int) -> list[Measurement]:
    found: list[Measurement] = []
    for name in SYSTEMS:
        try:
            command = list(programs.NODES[name]())
        except programs.Missing as missing:
            print(f"{name} is skipped: {missing}", file=sys.stderr)
        else:
            for count in SIZES:
                print(f"{name}, {count} nodes ...", file=sys.stderr)
                found += run_loop(_measure(name, command, count, runs))
    return found


BENCHMARK = Benchmark("peers", "this package compared with other gossip libraries", run)
