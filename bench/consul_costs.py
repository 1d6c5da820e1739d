"""The CPU time of single requests to Consul's API, at three nodes and at three Consul servers.

The requests go to Consul's leader, which is its best case, and to the deciding member. The systems take turns. A figure
is the CPU time of all three processes, less their idle time.
"""

import asyncio
import itertools
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from typing import NamedTuple

from bench.peers.consul import call, consul, nodes_with_http
from bench.peers.servers import NODES, VALUE, Server
from bench.results import Benchmark, Measurement, at_most, repeated

CONNECTIONS, ROUNDS, IDLE_SECONDS, SETTLE_SECONDS = 8, 5, 5.0, 0.2

_numbers = itertools.count()


class _Client(HTTPConnection):
    """One connection. The benchmark gives it a `session` before it measures."""

    session = ""

    def send_request(self, method: str, path: str, body: str | None = None) -> bytes:
        self.request(method, f"/v1/{path}", body)
        data = (response := self.getresponse()).read()
        if response.status != 200 or data == b"false":
            raise OSError(f"{method} {path} gave {response.status}: {data[:200]!r}")
        return data

    def create_session(self) -> str:
        terms = '{"TTL": "60s", "Checks": [], "Behavior": "delete", "LockDelay": "1ms"}'
        return str(json.loads(self.send_request("PUT", "session/create", terms))["ID"])

    def hold_key(self) -> None:
        session = self.create_session()
        self.send_request("PUT", f"kv/jobs/{session}?acquire={session}", VALUE)
        self.send_request("PUT", f"session/destroy/{session}")

    def register(self, size: int, number: int) -> None:
        instance = {"ID": f"s{size}-{number}", "Name": f"s{size}", "Port": 8000 + number, "Tags": ["v1"]}
        self.send_request("PUT", "agent/service/register", json.dumps(instance | {"Meta": {"v": str(next(_numbers))}}))

    def list_healthy(self, size: int) -> bytes:
        return self.send_request("GET", f"health/service/s{size}?passing")

    def change_and_list(self) -> None:
        self.register(500, 0)
        self.list_healthy(500)


class _Row(NamedTuple):
    work: Callable[[_Client], object]
    requests: int
    goal: float
    connections: int = CONNECTIONS


_ROWS = {
    "read a key": _Row(lambda one: one.send_request("GET", "kv/app/key"), 800, 3),
    "read a key, `stale`": _Row(lambda one: one.send_request("GET", "kv/app/key?stale"), 800, 2),
    "write a key": _Row(lambda one: one.send_request("PUT", "kv/app/other", f"{VALUE}{next(_numbers)}"), 400, 3),
    "list 10 healthy instances": _Row(lambda one: one.list_healthy(10), 400, 0.5),
    "list 500": _Row(lambda one: one.list_healthy(500), 40, 0.05),
    "change one, then list 500": _Row(_Client.change_and_list, 8, 0.3, 1),
    "renew a session": _Row(lambda one: one.send_request("PUT", f"session/renew/{one.session}"), 400, 1.5),
    "create one, acquire a key, and destroy it": _Row(_Client.hold_key, 80, 2),
}


def _fill(server: Server) -> float:
    """Write the data, and return the share of a core that the idle system takes."""
    call(server.address, "PUT", "kv/app/key", VALUE)
    with closing(_Client(server.address)) as client:
        for size in 10, 500:
            for number in range(size):
                client.register(size, number)
            while len(json.loads(client.list_healthy(size))) < size:
                time.sleep(SETTLE_SECONDS)
    time.sleep(IDLE_SECONDS)
    before = server.cpu_seconds()
    time.sleep(IDLE_SECONDS)
    return (server.cpu_seconds() - before) / IDLE_SECONDS


def _measure_row(server: Server, row: _Row, idle: float) -> float:
    """Return the microseconds of one request."""
    clients = [_Client(server.address) for _ in range(row.connections)]
    for client in clients:
        client.session = client.create_session()

    def repeat(client: _Client) -> None:
        for _ in range(row.requests // row.connections):
            row.work(client)

    time.sleep(SETTLE_SECONDS)
    before, begun = server.cpu_seconds(), time.monotonic()
    with ThreadPoolExecutor(row.connections) as pool:
        list(pool.map(repeat, clients))
    time.sleep(SETTLE_SECONDS)  # replication and disks belong to the cost
    seconds = server.cpu_seconds() - before - idle * (time.monotonic() - begun)
    for client in clients:
        client.send_request("PUT", f"session/destroy/{client.session}")
        client.close()
    return 1e6 * seconds / row.requests


def _compare(ours: Server, theirs: Server) -> list[Measurement]:
    systems = [(server, _fill(server)) for server in (ours, theirs)]
    found = []
    for what, row in _ROWS.items():
        rounds = [[_measure_row(server, row, idle) for server, idle in systems] for _ in range(ROUNDS)]
        found += [
            Measurement(what, "µs", [own for own, _ in rounds], who="gossip-grpc"),
            Measurement(what, "µs", [other for _, other in rounds], who="Consul"),
            Measurement(what, "µs", [own / other for own, other in rounds], at_most(row.goal), who="ratio"),
        ]
    return found


async def _measure() -> list[Measurement]:
    async with nodes_with_http(NODES) as ours, consul(NODES) as theirs:
        return await asyncio.to_thread(_compare, ours, theirs)


BENCHMARK = Benchmark("consul-costs", "CPU of a request, beside Consul", repeated(lambda: asyncio.run(_measure())))
