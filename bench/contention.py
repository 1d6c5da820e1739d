"""The worst cases of conditional writes beside etcd: many writers of one key, and a deciding member that hangs.

Each system has three nodes with disks and default timeouts. Each client has a connection of its own, and the clients
are spread over the nodes. After a conflict, both kinds of client try again at once with the value in the response.
"""

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import Protocol

import grpc

from bench.peers import programs, servers
from bench.peers.etcd_client import EtcdClient
from bench.results import Benchmark, Measurement, at_least, at_most, divide_by_median, repeated
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc
from gossip_grpc.node.embedding.node import run_loop

OURS, ETCD = "gossip-grpc", "etcd"
KEY, WRITERS, SECONDS = "record", 32, 10.0

CALL_TIMEOUT = 0.5
"""Seconds after which a client gives up on an update during a hang, and begins the next one."""

RATE, PAUSE = f"{WRITERS} writers of one key", "pause after the deciding member hangs"


class _Client(Protocol):
    async def put_many(self, entries: list[tuple[str, str]]) -> None: ...
    async def update(self, key: str, value: str) -> None: ...
    async def close(self) -> None: ...


class _StockClient:
    def __init__(self, address: str) -> None:
        self._channel = grpc.aio.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)])
        self._stub = kv_pb2_grpc.KeyValueServiceStub(self._channel)

    async def put_many(self, entries: list[tuple[str, str]]) -> None:
        request = kv_pb2.KeyValueServiceApplyRequest()
        for key, value in entries:
            request.puts.add(key=key).value.text = value
        await self._stub.Apply(request, timeout=10)

    async def update(self, key: str, value: str) -> None:
        entry = (await self._stub.Get(kv_pb2.KeyValueServiceGetRequest(key=key))).entry
        while entry.key:
            request = kv_pb2.KeyValueServiceApplyRequest(return_conflict=True)
            request.conditions.add(key=key, dot=entry.dot)
            request.puts.add(key=key).value.text = value
            entry = (await self._stub.Apply(request, timeout=5)).conflict.entry

    async def close(self) -> None:
        await self._channel.close()


async def _time_updates(client: _Client, end: float) -> list[float]:
    seconds = []
    while (begun := time.monotonic()) < end:
        await client.update(KEY, servers.VALUE)
        seconds.append(time.monotonic() - begun)
    return seconds


async def _time_first_update(client: _Client) -> float:
    begun = time.monotonic()
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(TimeoutError, grpc.aio.AioRpcError):
                await asyncio.wait_for(client.update(KEY, servers.VALUE), CALL_TIMEOUT)
                return time.monotonic() - begun


async def _measure_system(who: str, server: servers.Server, connect: Callable[[str], _Client]) -> list[Measurement]:
    clients = [connect(server.all_addresses[number % servers.NODES]) for number in range(WRITERS)]
    try:
        for client in clients:
            await client.put_many([(KEY, servers.VALUE)])
        begun = time.monotonic()
        seconds = await asyncio.gather(*(_time_updates(client, begun + SECONDS) for client in clients))
        counts, elapsed = list(map(len, seconds)), time.monotonic() - begun
        os.kill(server.pids[0], signal.SIGSTOP)
        pause = min(await asyncio.gather(*map(_time_first_update, clients[1 : servers.NODES])))
    finally:
        await asyncio.gather(*(client.close() for client in clients))
    return [
        Measurement(RATE, "updates/s", [sum(counts) / elapsed], who=who),
        Measurement(
            f"{RATE}: the slowest writer", "% of the mean", [100 * WRITERS * min(counts) / sum(counts)], who=who
        ),
        Measurement(f"{RATE}: the longest update", "s", [max(map(max, seconds))], who=who),
        Measurement(PAUSE, "s", [pause], who=who),
    ]


async def _measure() -> list[Measurement]:
    async with servers.etcd_leader() as server:
        theirs = await _measure_system(ETCD, server, EtcdClient)
    async with servers.voter_site() as server:
        ours = await _measure_system(OURS, server, _StockClient)
    return [*ours, *theirs]


def _run(runs: int) -> list[Measurement]:
    try:
        lines = repeated(lambda: run_loop(_measure()))(runs)
    except programs.Missing as missing:
        print(f"contention is skipped: {missing}", file=sys.stderr)
        return []
    values = {(line.what, line.who): line.values for line in lines}
    for name, target in ((RATE, at_least(0.5)), (PAUSE, at_most(1))):
        ratios = divide_by_median(values[name, OURS], values[name, ETCD])
        lines.append(Measurement(f"{name}: ratio", "x etcd", ratios, target, who=OURS))
    return lines


BENCHMARK = Benchmark("contention", "conditional writes with many writers, and with a hung member", _run)
