"""Measures the bytes that a small write costs on the disks of three nodes, and of three etcd members.

The figure is `write_bytes` of /proc/PID/io, so the temporary directory must be on a disk.
"""

import asyncio
import base64
import contextlib
import http.client
import json
import statistics
import sys
import tempfile
from collections.abc import Awaitable, Callable

from bench import processes
from bench.cluster import Cluster
from bench.peers import programs, servers
from bench.results import Benchmark, Measurement
from bench.timing import paced

WRITES_PER_SECOND = 45
SECONDS = 15.0
SETTLE_TIME = 1.5
VALUE = "v" * 20


async def _measure_writes(
    what: str, pids: list[int], write: Callable[[str], Awaitable[object]], runs: int
) -> list[Measurement]:
    writer, replica, rates = [], [], []
    await write("warm-up")
    await asyncio.sleep(SETTLE_TIME)
    for _ in range(runs):
        before = {pid: processes.written_bytes(pid) for pid in pids}
        count = len([await write(f"key/{number % 5}") async for number in paced(1 / WRITES_PER_SECOND, SECONDS)])
        await asyncio.sleep(SETTLE_TIME)
        first, *others = ((processes.written_bytes(pid) - before[pid]) / count / 1e3 for pid in pids)
        writer.append(first)
        replica.append(statistics.mean(others))
        rates.append(count / SECONDS)
    note = f"{statistics.mean(rates):.0f} writes/s"
    return [
        Measurement(what, "kB", writer, note=note, who="connected node"),
        Measurement(what, "kB", replica, note=note, who="each replica"),
    ]


async def _measure_etcd(runs: int) -> list[Measurement]:
    async with servers.etcd() as server:
        with contextlib.closing(http.client.HTTPConnection(server.address, timeout=30)) as connection:

            def put(key: str) -> None:
                body = {
                    "key": base64.b64encode(key.encode()).decode(),
                    "value": base64.b64encode(VALUE.encode()).decode(),
                }
                connection.request("POST", "/v3/kv/put", json.dumps(body))
                response = connection.getresponse()
                text = response.read()
                if response.status != http.HTTPStatus.OK:
                    raise RuntimeError(f"etcd rejected a put: {text!r}")

            async with asyncio.timeout(60):
                while connection.sock is None:
                    await asyncio.sleep(0.2)
                    with contextlib.suppress(ConnectionRefusedError):
                        connection.connect()
            return await _measure_writes("etcd put", server.pids, lambda key: asyncio.to_thread(put, key), runs)


async def _measure(runs: int) -> list[Measurement]:
    lines = []
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        async with Cluster(servers.NODES, {"data_dir": f"{directory}/{{node_id}}"}) as cluster:
            client = cluster.nodes[0].client
            writes: dict[str, Callable[[str], Awaitable[object]]] = {
                "put, `DISK`": lambda key: client.kv.put(key, VALUE),
                "put, `MEMORY`": lambda key: client.kv.put(key, VALUE, durability="memory"),
                "increment, `DISK`": client.counter.add,
                "increment, `MEMORY`": lambda key: client.counter.add(key, durability="memory"),
                "event": lambda key: client.event.publish(key, VALUE),
            }
            for what, write in writes.items():
                lines += await _measure_writes(what, [node.pid for node in cluster.nodes], write, runs)
    try:
        lines += await _measure_etcd(runs)
    except programs.Missing as error:
        print(f"etcd is skipped: {error}", file=sys.stderr)
    return lines


def run(runs: int) -> list[Measurement]:
    return asyncio.run(_measure(runs))


BENCHMARK = Benchmark("disk", "bytes written to disk for each small write, compared with etcd", run)
