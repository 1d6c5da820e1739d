"""1,000 blocking queries of Consul's API, at three nodes and at three Consul servers.

The queries wait at Consul's leader, which is its best case, and at the deciding member. Each change is made at another
server. Like a real client, each query is sent again as soon as its response arrives.
"""

import asyncio
import re
import selectors
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

from bench.peers.consul import call, consul, nodes_with_http
from bench.peers.servers import NODES, Server
from bench.results import Benchmark, Measurement, at_most, divide_by_median, repeated
from gossip_grpc.common.platforms.file_limit import raise_file_limit

QUERIES, CHANGES, WAIT, IDLE_SECONDS, QUIET_SECONDS = 1_000, 5, 300, 40.0, 0.3

_COST = "CPU of that, until all wait again"

_INDEX, _LENGTH = (
    re.compile(rb"\r\n%b: (\d+)" % name, re.IGNORECASE) for name in (b"x-consul-index", b"content-length")
)


class _Queries:
    """Keeps a blocking query open for each path."""

    def __init__(self, address: str, paths: Sequence[str]) -> None:
        self._selector = selectors.DefaultSelector()
        host, _, port = address.partition(":")
        for number, path in enumerate(paths):
            connection = socket.create_connection((host, int(port)))
            self._selector.register(connection, selectors.EVENT_READ, path)
            self._send(connection, path, b"0")
            # Queries of different ages end at a steady rate.
            self._send(connection, path, self._receive(connection), WAIT * (number + 1) / len(paths))

    def _send(self, connection: socket.socket, path: str, index: bytes, wait: float = WAIT) -> None:
        connection.sendall(
            f"GET /v1/{path}index={int(index)}&wait={wait:.3f}s HTTP/1.1\r\nhost: localhost\r\n\r\n".encode()
        )

    def _receive(self, connection: socket.socket) -> bytes:
        """Read a response, and return its index."""
        data = b""
        while piece := connection.recv(65_536):
            head, is_whole, body = (data := data + piece).partition(b"\r\n\r\n")
            length = _LENGTH.search(head)
            if is_whole and (len(body) == int(length[1]) if length else body.endswith(b"0\r\n\r\n")):
                if (index := _INDEX.search(head)) is None:
                    break
                self.body = body
                return index[1]
        raise RuntimeError(f"a query has failed: {data[:300]!r}")

    def serve(self, seconds: float, mark: bytes = b"", count: int = 0) -> float:
        """Serve for some time, or until `count` queries have got a body with a mark. Return the time of the end."""
        end, reached = time.monotonic() + seconds, set()
        while (left := end - time.monotonic()) > 0:
            ready, arrived = self._selector.select(left), time.monotonic()  # reading them is this client's own cost
            for key, _ in ready:
                connection: socket.socket = key.fileobj  # type: ignore[assignment]  # only sockets are registered
                self._send(connection, key.data, self._receive(connection))
                if mark and mark in self.body:
                    reached.add(connection)
                    if len(reached) == count:
                        return arrived
        if count:
            raise RuntimeError(f"a change has reached only {len(reached)} of {count} queries")
        return end

    def wait_until_idle(self, server: Server) -> None:
        while True:
            before = server.cpu_seconds()
            self.serve(QUIET_SECONDS)
            if server.cpu_seconds() - before < QUIET_SECONDS / 5:
                return

    def close(self) -> None:
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()  # type: ignore[union-attr]  # only sockets are registered
        self._selector.close()


def _register(address: str, service: str, port: int) -> None:
    call(address, "PUT", "agent/service/register", {"Name": service, "ID": f"{service}-{port}", "Port": port})


def _time_changes(
    server: Server, queries: _Queries, count: int, change: Callable[[int], object]
) -> tuple[list[float], list[float]]:
    """Return the milliseconds until `count` queries have each change, and those of CPU until all wait again."""
    times, costs = [], []
    queries.wait_until_idle(server)
    with ThreadPoolExecutor(1) as writer:
        for number in range(41_001, 41_001 + CHANGES * (2 if count == 1 else 1)):
            before, begun = server.cpu_seconds(), time.monotonic()
            written = writer.submit(change, number)
            times.append(1000 * (queries.serve(60, b"%d" % number, count) - begun))
            written.result()
            queries.wait_until_idle(server)
            costs.append(1000 * (server.cpu_seconds() - before))
    return times, costs


def _measure_system(server: Server) -> dict[tuple[str, str], list[float]]:
    reader, writer, *_ = server.all_addresses
    rows = {}
    with closing(_Queries(reader, [f"health/service/s{number}?passing&" for number in range(QUERIES)])) as queries:
        queries.wait_until_idle(server)
        before = server.cpu_seconds()
        queries.serve(IDLE_SECONDS)
        rows["idle CPU", "% of a core"] = [100 * (server.cpu_seconds() - before) / IDLE_SECONDS]
        change = partial(_register, writer, f"s{QUERIES - 1}")
        rows["an instance reaches its one query", "ms"], _ = _time_changes(server, queries, 1, change)
    with closing(_Queries(reader, ["health/service/web?passing&"] * QUERIES)) as queries:
        times, costs = _time_changes(server, queries, QUERIES, partial(_register, writer, "web"))
        rows["an instance reaches all queries", "ms"], rows[_COST, "ms"] = times, costs
    call(writer, "PUT", "kv/flag", 0)
    with closing(_Queries(reader, ["kv/flag?raw&"] * QUERIES)) as queries:
        put = partial(call, writer, "PUT", "kv/flag")
        rows["a key reaches all queries", "ms"], _ = _time_changes(server, queries, QUERIES, put)
    return rows


async def _measure() -> list[Measurement]:
    raise_file_limit()
    found = {}
    for who, start in (("gossip-grpc", nodes_with_http), ("Consul", consul)):
        async with start(NODES) as server:
            found[who] = await asyncio.to_thread(_measure_system, server)
    rows = [Measurement(*row, values, who=who) for who, rows in found.items() for row, values in rows.items()]
    for (what, unit), values in found["gossip-grpc"].items():
        ratios = divide_by_median(values, found["Consul"][what, unit])
        target = None if what == _COST else at_most(0.5)
        rows.append(Measurement(what, unit, ratios, target, who="ratio"))
    return rows


BENCHMARK = Benchmark("consul", "1,000 blocking queries, beside Consul", repeated(lambda: asyncio.run(_measure())))
