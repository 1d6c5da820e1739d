"""The costs of conditional writes, locks and linearizable reads beside etcd, and how soon a waiter gets a lock.

Each system has three nodes with disks and default timeouts. Each caller has a
connection and keys of its own, and the callers are spread over the nodes. The CPU time is that of all three servers.
"""

import asyncio
import secrets
import sys
import time
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, Protocol

import grpc
from google.protobuf.duration_pb2 import Duration

from bench.peers import programs, servers
from bench.peers.etcd_client import EtcdClient
from bench.results import Benchmark, Measurement, at_most, divide_by_median, repeated
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc, lock_pb2, lock_pb2_grpc
from gossip_grpc.node.embedding.node import run_loop

OURS, ETCD = "gossip-grpc", "etcd"
CALLERS, SECONDS, HANDOVERS, DEATHS = 32, 5.0, 20, 3

TTL = 2
"""Seconds; the least that etcd grants with its default timeouts."""

WRITE, LOCK, READ = (f"CPU of {what}" for what in ("a conditional write", "a lock and unlock", "a linearizable read"))
RELEASE, DEATH = "a waiter has the lock after its release", "a waiter has the lock after its holder's TTL"
GOALS = {WRITE: 1.5, LOCK: 1.0, READ: 1.5, RELEASE: 1.5, DEATH: 1.0}


class _Client(Protocol):
    async def create(self, key: str, value: str) -> None: ...
    async def read_linearizable(self, key: str) -> None: ...
    async def lock(self, name: str, ttl: int) -> Callable[[], Awaitable[object]]: ...
    async def close(self) -> None: ...


class _StockClient:
    def __init__(self, address: str) -> None:
        self._channel = grpc.aio.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)])
        self._kv: Any = kv_pb2_grpc.KeyValueServiceStub(self._channel)
        self._locks: Any = lock_pb2_grpc.LockServiceStub(self._channel)

    async def create(self, key: str, value: str) -> None:
        request = kv_pb2.KeyValueServiceApplyRequest()
        request.conditions.add(key=key, absent=True)
        request.puts.add(key=key).value.text = value
        await self._kv.Apply(request, timeout=10)

    async def read_linearizable(self, key: str) -> None:
        await self._kv.Get(kv_pb2.KeyValueServiceGetRequest(key=key, linearizable=True), timeout=10)

    async def lock(self, name: str, ttl: int) -> Callable[[], Awaitable[object]]:
        request = lock_pb2.LockServiceLockRequest(name=name, holder=secrets.token_hex(8), ttl=Duration(seconds=ttl))
        request.wait.seconds = 30
        token = (await self._locks.Lock(request, timeout=40)).hold.token
        return lambda: self._locks.Unlock(lock_pb2.LockServiceUnlockRequest(name=name, token=token))

    async def close(self) -> None:
        await self._channel.close()


async def _write(client: _Client, name: str, number: int) -> None:
    await client.create(f"{name}/{number}", servers.VALUE)


async def _lock(client: _Client, name: str, _: int) -> None:
    await (await client.lock(f"lock-{name}", 15))()


async def _read(client: _Client, name: str, _: int) -> None:
    await client.read_linearizable(f"{name}/0")


async def _measure_cpu(
    server: servers.Server, clients: list[_Client], call: Callable[[_Client, str, int], Awaitable[None]]
) -> tuple[float, float]:
    """Return the milliseconds of CPU for each call, and the calls per second."""

    async def keep_calling(client: _Client, name: str) -> int:
        numbers = count()
        while time.monotonic() < begun + SECONDS:
            await call(client, name, next(numbers))
        return next(numbers)

    begun, before = time.monotonic(), server.cpu_seconds()
    calls = sum(await asyncio.gather(*(keep_calling(one, f"caller-{n}") for n, one in enumerate(clients))))
    return 1000 * (server.cpu_seconds() - before) / calls, calls / (time.monotonic() - begun)


async def _time_handover(holder: _Client, waiter: _Client, *, is_released: bool) -> float:
    """Return the milliseconds from the call of the release, or from the end of the TTL."""
    unlock = await holder.lock("handover", 15 if is_released else TTL)
    free_at, waiting = time.monotonic() + TTL, asyncio.create_task(waiter.lock("handover", 15))
    if is_released:
        await asyncio.sleep(0.1)
        free_at = time.monotonic()
        await unlock()
    unlock = await waiting
    seconds = time.monotonic() - free_at
    await unlock()
    return 1000 * seconds


async def _measure_system(who: str, server: servers.Server, connect: Callable[[str], _Client]) -> list[Measurement]:
    clients = [connect(server.all_addresses[number % servers.NODES]) for number in range(CALLERS)]
    found = []
    try:
        await asyncio.gather(*(_write(client, "warm-up", number) for number, client in enumerate(clients)))
        for what, call in ((WRITE, _write), (LOCK, _lock), (READ, _read)):
            cost, rate = await _measure_cpu(server, clients, call)
            found.append(Measurement(what, "ms", [cost], who=who))
            found.append(Measurement(what.replace("CPU", "rate"), "calls/s", [rate], who=who))
        for what, times in ((RELEASE, HANDOVERS), (DEATH, DEATHS)):
            values = [await _time_handover(*clients[n : n + 2], is_released=what == RELEASE) for n in range(times)]
            found.append(Measurement(what, "ms", values, who=who))
    finally:
        await asyncio.gather(*(client.close() for client in clients))
    return found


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
        print(f"locks is skipped: {missing}", file=sys.stderr)
        return []
    values = {(line.what, line.who): line.values for line in lines}
    for name, goal in GOALS.items():
        ratios = divide_by_median(values[name, OURS], values[name, ETCD])
        lines.append(Measurement(f"{name}: ratio", "x etcd", ratios, at_most(goal), who=OURS))
    return lines


BENCHMARK = Benchmark("locks", "conditional writes, locks and linearizable reads beside etcd", _run)
