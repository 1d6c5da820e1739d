"""Counts the bytecodes that nodes execute for one call of a stock gRPC client.

`python -m tests.support.call_costs` prints the totals, and with `--profile` also the count of each function.

Times vary twofold between runs on a shared machine, so only a count can reveal that calls have become a tenth more
expensive. The count covers the package, and all Python code that the package calls.

The nodes are real, but their clocks are not, because a node that is slowed down by the tracer or by other processes
would take other paths: it would queue calls, and batch writes. This patches the whole process, so run it in its own.
"""

import asyncio
import json
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from types import CodeType, FrameType
from typing import Any
from unittest.mock import patch

import grpc.aio

import gossip_grpc
from gossip_grpc.core.messages import GossipStats
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.server.fairness import fair_queue
from gossip_grpc.process.config import Config

SAMPLES = 100
"""Calls of each kind. The 10th percentile counts: timers add their work to many calls, and do that of a few."""

CALL_INTERVAL = 0.012
"""Seconds on the nodes' clock between two calls. This is too long for two writes to share a frame."""

SETTLING_CALLS = 150
"""Writes before the first sample, so that the broadcast tree has formed."""

POLL_INTERVAL = 0.002

_PACKAGE = str(Path(gossip_grpc.__file__).parent)
_PUT = kv_pb2.KeyValueServicePutRequest(key="key", value=common_pb2.Value(text="v" * 100)).SerializeToString()
_GET = kv_pb2.KeyValueServiceGetRequest(key="key").SerializeToString()


class ManualClockLoop(asyncio.SelectorEventLoop):
    """An event loop with real sockets, whose clock moves only in `advance`."""

    _now = 1000.0

    def time(self) -> float:
        return self._now

    async def advance(self, seconds: float) -> None:
        """Move the clock, and run the timers that are due and the callbacks that they schedule."""
        self._now += seconds
        await self.run_callbacks()

    async def run_callbacks(self) -> None:
        for _ in range(10):
            await asyncio.sleep(0)


class BytecodeCounter:
    """Counts the bytecodes of each function, in this thread and in all threads that start later."""

    def __init__(self) -> None:
        self.counts: Counter[CodeType] = Counter()

    def trace_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        caller = frame.f_back
        if not (frame.f_code.co_filename.startswith(_PACKAGE) or (caller is not None and caller.f_trace is not None)):
            return None
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        return self._trace_bytecode

    def _trace_bytecode(self, frame: FrameType, event: str, _argument: object) -> Any:
        self.counts[frame.f_code] += event == "opcode"
        return self._trace_bytecode

    async def count_call(self, call: Callable[[], Awaitable[object]]) -> Counter[CodeType]:
        """Make a call several times, and return the counts of the one at the 10th percentile."""
        samples = []
        sys.settrace(self.trace_call)
        for _ in range(SAMPLES):
            self.counts = Counter()
            await call()
            samples.append(self.counts.copy())
        sys.settrace(None)
        return sorted(samples, key=Counter.total)[SAMPLES // 10]


class Cluster:
    """Nodes in this process, and a channel to each."""

    def __init__(self, loop: ManualClockLoop, stack: AsyncExitStack) -> None:
        self._loop, self._stack = loop, stack
        self._nodes: list[Node] = []
        self._stats: list[GossipStats] = []  # polled directly, because `Node.engine` would be counted
        self._channels: list[grpc.aio.Channel] = []

    async def add_node(self, **settings: Any) -> None:
        addresses: dict[str, Any] = dict.fromkeys(("peer_listen", "client_listen"), "127.0.0.1:0")
        seeds = tuple(node.peer_address for node in self._nodes)
        node = Node(Config(node_id=f"n{len(seeds)}", join=seeds, log_level="error", **addresses, **settings))
        await run_with_clock(self._loop, node.start())
        self._stack.push_async_callback(lambda: run_with_clock(self._loop, node.stop()))
        await run_with_clock(self._loop, node.wait_ready())
        self._channels.append(await self._stack.enter_async_context(grpc.aio.insecure_channel(node.client_address)))
        self._nodes.append(node)
        self._stats.append(node.engine.stats)
        for _ in range(SETTLING_CALLS):
            await self.put(len(seeds))

    async def get(self) -> None:
        await self._call(0, "Get", _GET)
        await self._loop.run_callbacks()

    async def put(self, writer: int = 0) -> None:
        """Write a key at one node, and wait until all nodes have the write."""
        merged = [stats.records_merged for stats in self._stats]
        await self._call(writer, "Put", _PUT)
        for stats, before in zip(self._stats, merged, strict=True):
            while stats is not self._stats[writer] and stats.records_merged == before:
                await _pause()
                if stats.records_merged == before:  # the write may be waiting for a timer
                    await self._loop.advance(POLL_INTERVAL / 10)
        await self._loop.run_callbacks()

    async def _call(self, node: int, method: str, request: bytes) -> None:
        for _ in range(2):  # a write that is still queued leaves in the first half, and so does not delay this one
            await self._loop.advance(CALL_INTERVAL / 2)
        await self._channels[node].unary_unary(f"/gossip.v1.KeyValueService/{method}")(request)


async def _pause() -> None:
    await asyncio.to_thread(time.sleep, POLL_INTERVAL)


async def run_with_clock(loop: ManualClockLoop, work: Awaitable[object]) -> None:
    """Await work that needs timers, while the clock moves at no more than its real speed."""
    task = asyncio.ensure_future(work)
    while not task.done():
        await _pause()
        await loop.advance(POLL_INTERVAL)
    task.result()


async def count_calls(loop: ManualClockLoop, directory: str) -> dict[str, Counter[CodeType]]:
    counter, counts = BytecodeCounter(), {}
    threading.settrace(counter.trace_call)
    async with AsyncExitStack() as stack:
        cluster = Cluster(loop, stack)
        await cluster.add_node()
        counts["get"] = await counter.count_call(cluster.get)
        counts["put"] = await counter.count_call(cluster.put)
        await cluster.add_node()
        # The two directions of a link run different code, and chance decides which node dials.
        both = await counter.count_call(partial(cluster.put, 1)) + await counter.count_call(cluster.put)
        counts["replicated put"] = Counter({code: count // 2 for code, count in both.items()})
    async with AsyncExitStack() as stack:
        cluster = Cluster(loop, stack)
        await cluster.add_node(data_dir=directory)
        counts["put on disk"] = await counter.count_call(cluster.put)
    return counts


def main() -> None:
    loop = ManualClockLoop()
    with (
        patch.object(fair_queue, "create_work_clock", lambda: loop.time),
        patch.object(fair_queue, "perf_counter", loop.time),
        tempfile.TemporaryDirectory() as directory,
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        counts = runner.run(count_calls(loop, directory))
    for name, functions in counts.items() if "--profile" in sys.argv else ():
        sys.stderr.write(f"{name}\n")
        for code, count in functions.most_common():
            sys.stderr.write(f"{count:8} {Path(code.co_filename).name} {code.co_qualname}\n")
    sys.stdout.write(json.dumps({name: functions.total() for name, functions in counts.items()}) + "\n")


if __name__ == "__main__":
    main()
