"""The latency of one conditional update on an idle cluster of three nodes with disks, beside etcd's transaction.

An update is a local read and a conditional write. The clusters run at once and take turns, so that a change in the
machine's speed affects them alike. All of them are called with generated stubs on grpc.aio.
"""

import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import grpc

from bench.cluster import Cluster
from bench.peers import programs, servers
from bench.peers.etcd_client import EtcdClient
from bench.results import Benchmark, Measurement
from gossip_grpc.core.conditions.reservation import KEEP_SECONDS
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2, kv_pb2_grpc
from gossip_grpc.node.embedding.node import run_loop

OURS, ETCD = "gossip-grpc", "etcd"
KEY = "record"

PACES = {"50 a second": (0.02, 60), "one every 1.5 s": (1.5, 5)}
"""The pause before each update, and the updates of one run. The longer pause outlasts a range that is not renewed."""

AFTER_SILENCE = f"the first after {KEEP_SECONDS:.0f} idle seconds, at the deciding member"
"""The worst case: the deciding member no longer renews its range. All systems share that pause."""

PLACES = ("at the deciding member", "at another node")

Update = Callable[[], Awaitable[None]]


async def _update(stub: kv_pb2_grpc.KeyValueServiceAsyncStub) -> None:
    entry = (await stub.Get(kv_pb2.KeyValueServiceGetRequest(key=KEY))).entry
    request = kv_pb2.KeyValueServiceApplyRequest()
    request.conditions.add(key=KEY, dot=entry.dot)
    request.puts.add(key=KEY).value.text = servers.VALUE
    await stub.Apply(request, timeout=10)


async def _start_nodes(stack: contextlib.AsyncExitStack, directory: Path) -> list[Update]:
    """Start a cluster, and return an update at its deciding member and one at another node."""
    settings = {"data_dir": directory / "{node_id}"}
    cluster = await stack.enter_async_context(Cluster(servers.NODES, settings, has_voters=True))
    deciding = (await cluster.statuses())[0].deciding_member
    updates: list[Update] = []
    for node in sorted(cluster.nodes, key=lambda node: node.node_id != deciding)[: len(PLACES)]:
        channel = await stack.enter_async_context(grpc.aio.insecure_channel(node.client_address))
        stub = kv_pb2_grpc.KeyValueServiceStub(channel)
        await stub.Put(kv_pb2.KeyValueServicePutRequest(key=KEY, value=common_pb2.Value(text=servers.VALUE)))
        updates.append(partial(_update, stub))
    await cluster.wait_converged()
    return updates


async def _measure_median(update: Update, pause: float, count: int) -> float:
    seconds = []
    for _ in range(count):
        await asyncio.sleep(pause)
        begun = time.perf_counter()
        await update()
        seconds.append(time.perf_counter() - begun)
    return 1000 * statistics.median(seconds)


async def _collect_medians(runs: int) -> dict[str, dict[str, list[float]]]:
    medians: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gossip-bench-")))
        etcd = EtcdClient((await stack.enter_async_context(servers.etcd())).address)
        stack.push_async_callback(etcd.close)
        await etcd.put_many([(KEY, servers.VALUE)])
        systems = {OURS: await _start_nodes(stack, directory)}
        systems[ETCD] = [partial(etcd.update, KEY, servers.VALUE)]
        for updates in systems.values():
            for update in updates:
                await _measure_median(update, 0.02, 10)  # connects, and forms the broadcast trees
        for pace, (pause, count) in list(PACES.items()) * runs:
            for name, updates in systems.items():
                for place, update in zip(PLACES, updates, strict=False):
                    medians[f"{pace}, {place}"][name].append(await _measure_median(update, pause, count))
        for _ in range(runs):
            await asyncio.sleep(KEEP_SECONDS)
            for name, (update, *_) in systems.items():
                medians[AFTER_SILENCE][name].append(await _measure_median(update, 1.5, 1))
    return medians


def run(runs: int) -> list[Measurement]:
    try:
        medians = run_loop(_collect_medians(runs))
    except programs.Missing as missing:
        print(f"updates is skipped: {missing}", file=sys.stderr)
        return []
    return [Measurement(case, "ms", values, who=name) for case in medians for name, values in medians[case].items()]


BENCHMARK = Benchmark("updates", "a conditional update beside etcd", run)
