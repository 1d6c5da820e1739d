"""The peak memory of a node while thousands of clients read one value of 1 MB, or fail to read it.

The clients are plain HTTP/2 connections that discard what they receive, because gRPC libraries would need gigabytes.
"""

import asyncio
import os
import resource
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import ngh2

from bench.cluster import Cluster
from bench.results import Benchmark, Measurement, repeated
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.embedding.node import run_loop

KEY, VALUE_BYTES = "model/weights", 1_000_000
CONNECTIONS = 1_000
WINDOW_BYTES = 256 << 10
STALL_SECONDS, TIMEOUT = 10.0, 600.0


class Case(NamedTuple):
    name: str
    method: str = "Watch"
    calls: int = 1  # on each connection
    is_read: bool = True
    is_snapshot: bool = False


CASES = (
    Case("1,000 watchers"),
    Case("10,000 watchers", calls=10),
    Case("1,000 watchers that read nothing", is_read=False),
    Case("10,000 watchers that read nothing", calls=10, is_read=False),
    Case("1,000 snapshots", is_snapshot=True),
    Case("1,000 gets", "Get", is_snapshot=True),
    Case("1,000 gets that read nothing", "Get", is_read=False, is_snapshot=True),
)


class Reader(asyncio.Protocol):
    """Counts the bytes of each call. Unless it reads, it responds only to pings, like a busy application's library."""

    def __init__(self, case: Case) -> None:
        self.received: Counter[int] = Counter()
        self._case = case
        self._h2 = ngh2.Connection(ngh2.Role.CLIENT, ngh2.Configuration(auto_window_update=case.is_read))

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self._h2.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: WINDOW_BYTES if self._case.is_read else 4096})
        self._h2.set_local_window_size(1 << 30)
        transport.write(self._h2.data_to_send())

    def start_calls(self) -> None:
        is_watch = self._case.method == "Watch"
        request = (
            kv_pb2.KeyValueServiceWatchRequest(prefix=KEY) if is_watch else kv_pb2.KeyValueServiceGetRequest(key=KEY)
        )
        path = f"/gossip.v1.KeyValueService/{self._case.method}".encode()
        headers = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", path), (b":authority", b"node")]
        headers += [(b"content-type", b"application/grpc"), (b"te", b"trailers")]
        for _ in range(self._case.calls):
            message = request.ByteSize().to_bytes(5) + request.SerializeToString()
            self._h2.send_data(self._h2.send_request(headers), message, end_stream=True)
        self.transport.write(self._h2.data_to_send())

    def data_received(self, data: bytes) -> None:
        self._h2.receive_data(data)
        for event in self._h2.events():
            if isinstance(event, ngh2.DataReceived):
                self.received[event.stream_id] += len(event.data)
        self.transport.write(self._h2.data_to_send())

    def has_received(self, size: int) -> bool:
        return sum(each >= size for each in self.received.values()) == self._case.calls


async def _wait_for_readers(readers: list[Reader], size: int) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not all(reader.has_received(size) for reader in readers):
            if any(reader.transport.is_closing() for reader in readers):
                raise RuntimeError("the node has dropped a client that reads")
            await asyncio.sleep(0.2)


def _read_peak_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024


async def measure_peak(case: Case) -> tuple[int, int]:
    """Return the node's resident bytes with its idle clients, and at their peak."""
    loop, readers = asyncio.get_running_loop(), list[Reader]()
    async with Cluster(1) as cluster:
        (node,) = cluster.nodes
        host, _, port = node.client_address.rpartition(":")
        try:
            for _ in range(CONNECTIONS):
                readers.append((await loop.create_connection(lambda: Reader(case), host, int(port)))[1])
            if case.is_snapshot:
                await node.client.kv.put(KEY, os.urandom(VALUE_BYTES))
            idle = node.memory_bytes()
            for reader in readers:
                reader.start_calls()
            if not case.is_snapshot:
                await _wait_for_readers(readers, 1)
                idle = node.memory_bytes()
                await node.client.kv.put(KEY, os.urandom(VALUE_BYTES))
            await (_wait_for_readers(readers, VALUE_BYTES) if case.is_read else asyncio.sleep(STALL_SECONDS))
            return idle, _read_peak_bytes(node.pid)
        finally:
            for reader in readers:
                reader.transport.abort()


def _measure_cases() -> list[Measurement]:
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    found = []
    for case in CASES:
        idle, peak = run_loop(measure_peak(case))
        found.append(Measurement(case.name, "MB", [idle / 1e6], who="before"))
        found.append(Measurement(case.name, "MB", [peak / 1e6], who="peak"))
    return found


BENCHMARK = Benchmark("large-values", "peak memory while many clients read a value of 1 MB", repeated(_measure_cases))
