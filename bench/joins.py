"""Measures how long a node with a disk takes to join a node with many keys, and to restart, compared with etcd.

Each time begins with the start of the process.
"""

import asyncio
import contextlib
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from itertools import islice

import grpc

from bench import data
from bench.children import find_free_port, run_process
from bench.cluster import NodeProcess, one_node
from bench.peers import etcd_client, programs
from bench.peers.etcd_client import EtcdClient
from bench.results import Benchmark, Measurement, at_most, divide_by_median
from gossip_grpc.client import Item
from gossip_grpc.node.embedding.node import run_loop

KEYS = 400_000
MAX_RATIO_TO_ETCD = 1.2
POLL_INTERVAL = 0.1
TIMEOUT = 300.0

ROWS = ("until it serves all keys", "until its disk has them", "a restart from that disk")

ETCD_WRITERS = 16
ETCD_BATCH, ETCD_SNAPSHOT_COUNT = 50, 1_000
"""etcd keeps its last 5,000 log entries. Small transactions make the log longer, so that a join uses a snapshot."""


@contextlib.asynccontextmanager
async def _filled_node(ttl: float | None) -> AsyncIterator[NodeProcess]:
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        async with one_node({"data_dir": directory}) as seed:
            items = (Item(data.key(number), data.value(number), ttl) for number in range(KEYS))
            await seed.client.kv.put_many(items, timeout=TIMEOUT)
            yield seed


async def _start_with_all_keys(node: NodeProcess) -> float:
    """Start a node, and return the seconds until it serves all keys."""
    begun = time.monotonic()
    await node.start()
    async with asyncio.timeout(TIMEOUT):
        while not (status := await node.client.status()).ready or status.records < KEYS:  # noqa: ASYNC110  another process
            await asyncio.sleep(POLL_INTERVAL)
    return time.monotonic() - begun


async def _join_node(seed: NodeProcess, node_id: str) -> tuple[float, ...]:
    """Return the seconds for each of `ROWS`."""
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        joiner, begun = NodeProcess(node_id, [seed.peer_address], {"data_dir": directory}), time.monotonic()
        try:
            served = await _start_with_all_keys(joiner)
            await joiner.client.kv.put("last", "v", durability="disk")  # commits keep the order of changes
            stored = time.monotonic() - begun
            await joiner.kill()
            return served, stored, await _start_with_all_keys(joiner)
        finally:
            await joiner.kill()


async def _wait_for_last_key(member: EtcdClient) -> None:
    while True:
        with contextlib.suppress(grpc.aio.AioRpcError):  # etcd rejects calls while it installs the snapshot
            if await member.read_prefix(data.key(KEYS - 1)):
                return
        await asyncio.sleep(POLL_INTERVAL)


async def _join_etcd() -> tuple[float, ...]:
    """Return the seconds for each of `ROWS`. A member serves only keys that are on its disk."""
    program = programs.server("etcd")
    addresses = [f"127.0.0.1:{find_free_port()}" for _ in range(2)]
    peers = [f"http://127.0.0.1:{find_free_port()}" for _ in range(2)]
    async with contextlib.AsyncExitStack() as running, asyncio.timeout(TIMEOUT):
        directory = running.enter_context(tempfile.TemporaryDirectory(prefix="gossip-bench-"))

        @contextlib.asynccontextmanager
        async def run_member(number: int, state: str) -> AsyncIterator[EtcdClient]:
            url, members = f"http://{addresses[number]}", [f"e{one}={peers[one]}" for one in range(number + 1)]
            command = (
                *(program, "--name", f"e{number}", "--data-dir", f"{directory}/e{number}"),
                *("--listen-client-urls", url, "--advertise-client-urls", url),
                *("--listen-peer-urls", peers[number], "--initial-advertise-peer-urls", peers[number]),
                *("--initial-cluster", ",".join(members), "--initial-cluster-state", state),
                *("--snapshot-count", str(ETCD_SNAPSHOT_COUNT)),
            )
            with run_process(*command, stop=signal.SIGKILL):
                client = EtcdClient(addresses[number])
                try:
                    yield client
                finally:
                    await client.close()

        async def time_start() -> float:
            begun = time.monotonic()
            async with run_member(1, "existing") as joiner:
                await _wait_for_last_key(joiner)
                return time.monotonic() - begun

        seed = await running.enter_async_context(run_member(0, "new"))
        entries = ((data.key(number), data.value(number)) for number in range(KEYS))

        async def write_batches() -> None:
            while batch := list(islice(entries, ETCD_BATCH)):
                await seed.put_many(batch)

        await asyncio.gather(*(write_batches() for _ in range(ETCD_WRITERS)))
        await asyncio.to_thread(etcd_client.add_member, addresses[0], peers[1])
        joined = await time_start()
        return joined, joined, await time_start()


async def _measure(runs: int) -> list[Measurement]:
    times: dict[str, list[tuple[float, ...]]] = defaultdict(list)
    async with _filled_node(None) as plain, _filled_node(86_400.0) as expiring:
        for run in range(runs):  # alternate, so that all see the same machine load
            times["gossip-grpc"].append(await _join_node(plain, f"joiner-{run}"))
            times["keys with a TTL"].append(await _join_node(expiring, f"joiner-{run}"))
            try:
                seconds = await _join_etcd()
            except programs.Missing as missing:
                print(f"etcd is skipped: {missing}", file=sys.stderr)
            else:
                times["etcd"].append(seconds)
    found = [
        Measurement(what, "s", seconds, who=who)
        for who, results in times.items()
        for what, seconds in zip(ROWS, zip(*results, strict=True), strict=True)
    ]
    targets = {"gossip-grpc": at_most(MAX_RATIO_TO_ETCD), "keys with a TTL": None} if "etcd" in times else {}
    for who, target in targets.items():
        ratios = divide_by_median((ours for ours, *_ in times[who]), (theirs for theirs, *_ in times["etcd"]))
        found.append(Measurement("until it serves all keys: ratio", "x etcd", ratios, target, who=who))
    return found


BENCHMARK = Benchmark("join", "a join of 400,000 keys, compared with etcd", lambda runs: run_loop(_measure(runs)))
