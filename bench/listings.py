"""Floods one of three servers with listings or new mirrors of 2,000 keys, compared with etcd.

The flood comes from a process of its own, which is `python -m bench.listings SYSTEM ADDRESS FLOOD`. Meanwhile this
process is a second client of the same server, and measures the latency of its gets and puts.
"""

import asyncio
import contextlib
import statistics
import sys
import time
from collections import defaultdict
from typing import Any

import grpc

from bench import data
from bench.peers import programs, servers
from bench.peers.etcd_client import EtcdClient
from bench.results import Benchmark, Measurement, at_least, divide_by_median
from gossip_grpc.client import AsyncClient
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc
from gossip_grpc.node.embedding.node import run_loop

KEYS, PREFIX = 2_000, "key/"
SECONDS = 4.0
CALL_INTERVAL = 0.05

FLOODS = {"listings": 200, "new mirrors": 50}
"""The number of concurrent tasks in each flood."""

MIN_RATIOS_TO_ETCD = {"listings": 0.4, "new mirrors": 0.25}


class _GossipCaller:
    def __init__(self, address: str) -> None:
        self._client = AsyncClient(address, timeout=60.0)
        self.close = self._client.close

    async def put_many(self, entries: list[tuple[str, str]]) -> None:
        await (self._client.kv.put(*entries[0]) if len(entries) == 1 else self._client.kv.put_many(entries))

    async def get_key(self, key: str) -> None:
        await self._client.kv.get(key)

    async def list_keys(self) -> int:
        return len([entry async for entry in self._client.kv.list(PREFIX)])

    async def mirror_keys(self) -> int:
        async with self._client.kv.mirror(PREFIX) as mirror:
            return len(mirror)


class _StubCaller(_GossipCaller):
    """Reads through the generated stub, and keeps only keys and values, as the caller of etcd does."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._stub: Any = kv_pb2_grpc.KeyValueServiceStub(
            grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
        )

    async def list_keys(self) -> int:
        values: dict[str, str] = {}
        request = kv_pb2.KeyValueServiceListRequest(prefix=PREFIX)
        while True:
            page = await self._stub.List(request)
            values |= {entry.key: entry.value.text for entry in page.entries}
            if not page.next_page_token:
                return len(values)
            request.page_token = page.next_page_token

    async def mirror_keys(self) -> int:
        values: dict[str, str] = {}
        call = self._stub.Watch(kv_pb2.KeyValueServiceWatchRequest(prefix=PREFIX, allow_batches=True))
        while (response := await call.read()).kind != kv_pb2.KEY_VALUE_EVENT_KIND_CURRENT:
            values |= {event.key: event.entry.value.text for event in response.batch or [response]}
        call.cancel()
        return len(values)


class _EtcdCaller(EtcdClient):
    async def get_key(self, key: str) -> None:
        await self.read_prefix(key)

    async def list_keys(self) -> int:
        return len(await self.read_prefix(PREFIX))

    async def mirror_keys(self) -> int:
        count = await self.list_keys()
        await self.open_watch(PREFIX)
        return count


_CALLERS: dict[str, type[_GossipCaller | _EtcdCaller]] = {
    "gossip-grpc": _GossipCaller,
    "generated stub": _StubCaller,
    "etcd": _EtcdCaller,
}


async def _flood(system: str, address: str, flood: str) -> None:
    """Print a line at the start. At the end, print the reads per second, all reads, and the CPU seconds used."""
    caller = _CALLERS[system](address)
    read = caller.list_keys if flood == "listings" else caller.mirror_keys
    await caller.get_key(data.key(KEYS - 1))
    print(flush=True)
    begun, cpu_before = time.monotonic(), time.process_time()

    async def repeat_read() -> int:
        count = 0
        while time.monotonic() < begun + SECONDS:
            if await read() != KEYS:
                raise RuntimeError(f"{system} has not returned {KEYS} keys")
            count += 1
        return count

    reads = sum(await asyncio.gather(*(repeat_read() for _ in range(FLOODS[flood]))))
    print(reads / (time.monotonic() - begun), reads, time.process_time() - cpu_before)
    await caller.close()


async def _time_calls(caller: _GossipCaller | _EtcdCaller) -> list[float]:
    """Start a get and a put at a fixed rate, whether or not the last ones have returned. Returns their seconds."""
    latencies: list[float] = []

    async def get_and_put() -> None:
        begun = time.monotonic()
        await caller.get_key(data.key(KEYS - 1))
        between = time.monotonic()
        await caller.put_many([("other", data.value(0))])
        latencies.extend((between - begun, time.monotonic() - between))

    async with asyncio.TaskGroup() as calls:
        for _ in range(round(SECONDS / CALL_INTERVAL)):
            calls.create_task(get_and_put())
            await asyncio.sleep(CALL_INTERVAL)
    return latencies


async def _measure_flood(system: str, server: servers.Server, flood: str) -> dict[tuple[str, str], float]:
    """Return the figures of one flood by their name and unit."""
    async with contextlib.AsyncExitStack() as running:
        caller = _CALLERS[system](server.address)
        running.push_async_callback(caller.close)
        for first in range(0, KEYS, 100):
            await caller.put_many([(data.key(number), data.value(number)) for number in range(first, first + 100)])
        command = (sys.executable, "-m", "bench.listings", system, server.address, flood)
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        assert process.stdout is not None  # noqa: S101
        await process.stdout.readline()
        cpu_before = server.cpu_seconds()
        latencies = await _time_calls(caller)
        rate, reads, client_cpu = map(float, (await process.communicate())[0].split())
        return {
            (flood, "per second"): rate,
            (f"{flood}: CPU time of the client", "ms"): 1000 * client_cpu / reads,
            (f"{flood}: CPU time of the servers", "ms"): 1000 * (server.cpu_seconds() - cpu_before) / reads,
            (f"{flood}: p99 latency of another client", "ms"): 1000 * statistics.quantiles(latencies, n=100)[-1],
        }


async def _measure(runs: int) -> list[Measurement]:
    values: dict[tuple[str, str, str], list[float]] = defaultdict(list)
    async with contextlib.AsyncExitStack() as running:
        started = dict.fromkeys(
            ("gossip-grpc", "generated stub"), await running.enter_async_context(servers.gossip_grpc())
        )
        try:
            started["etcd"] = await running.enter_async_context(servers.etcd())
        except programs.Missing as missing:
            print(f"etcd is skipped: {missing}", file=sys.stderr)
        for flood in list(FLOODS) * runs:
            for system, server in started.items():  # alternate, so that all see the same machine load
                for (what, unit), value in (await _measure_flood(system, server, flood)).items():
                    values[what, unit, system].append(value)
    found = [Measurement(what, unit, samples, who=system) for (what, unit, system), samples in values.items()]
    for flood, ratio in MIN_RATIOS_TO_ETCD.items() if "etcd" in started else ():
        for system in ("gossip-grpc", "generated stub"):
            ratios = divide_by_median(values[flood, "per second", system], values[flood, "per second", "etcd"])
            found.append(Measurement(f"{flood}: ratio", "x etcd", ratios, at_least(ratio), who=system))
    return found


BENCHMARK = Benchmark(
    "listings", "listings and new mirrors of 2,000 keys, compared with etcd", lambda runs: run_loop(_measure(runs))
)

if __name__ == "__main__":
    asyncio.run(_flood(*sys.argv[1:]))
