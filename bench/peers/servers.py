"""The servers whose write throughput is compared: three gossip-grpc nodes, three etcd nodes, and Redis."""

import asyncio
import contextlib
import signal
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from http.client import HTTPConnection
from typing import NamedTuple

from bench import processes
from bench.children import find_free_port, run_process
from bench.cluster import START_TIMEOUT, Cluster, NodeProcess
from bench.peers import programs
from gossip_grpc.client import AsyncClient

ENGINES = ("grpcio", "nghttp2")
NODES = 3
CALLERS = 32
SECONDS = 2.0
KEYS = 1000
"""Distinct keys per caller."""

VALUE = "v" * 100


class Server(NamedTuple):
    """A running store: its client address and its process ids."""

    address: str
    pids: list[int]
    all_addresses: Sequence[str] = ()
    nodes: Sequence[NodeProcess] = ()

    def cpu_seconds(self) -> float:
        return sum(map(processes.cpu_seconds, self.pids))


@contextlib.contextmanager
def _running(*commands: Sequence[str]) -> Iterator[list[int]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(run_process(*command, stop=signal.SIGKILL)) for command in commands]


@contextlib.asynccontextmanager
async def gossip_grpc() -> AsyncIterator[Server]:
    """A cluster whose nodes have disks, like those of etcd."""
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        async with Cluster(NODES, {"data_dir": f"{directory}/{{node_id}}"}) as cluster:
            yield Server(cluster.nodes[0].client_address, [node.pid for node in cluster.nodes])


@contextlib.asynccontextmanager
async def voter_site() -> AsyncIterator[Server]:
    """Three voters with disks. As in `etcd_leader`, the deciding member comes first."""
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        settings = {"data_dir": f"{directory}/{{node_id}}"}
        async with Cluster(NODES, settings, has_voters=True) as cluster:
            deciding = (await cluster.statuses())[0].deciding_member
            nodes = sorted(cluster.nodes, key=lambda node: node.node_id != deciding)
            addresses = [node.client_address for node in nodes]
            yield Server(addresses[0], [node.pid for node in nodes], addresses, nodes)


@contextlib.asynccontextmanager
async def redis() -> AsyncIterator[Server]:
    """One Redis process without persistence."""
    port = find_free_port()
    command = programs.server("redis-server")
    with _running((command, "--bind", "127.0.0.1", "--port", str(port), "--save", "")) as pids:
        yield Server(f"127.0.0.1:{port}", pids)


@contextlib.asynccontextmanager
async def etcd() -> AsyncIterator[Server]:
    """An etcd cluster, which always writes to disk."""
    command = programs.server("etcd")
    ports = [find_free_port() for _ in range(2 * NODES)]
    clients = [f"http://127.0.0.1:{port}" for port in ports[:NODES]]
    peers = [f"http://127.0.0.1:{port}" for port in ports[NODES:]]
    everybody = ",".join(f"e{number}={peer}" for number, peer in enumerate(peers))
    with tempfile.TemporaryDirectory(prefix="gossip-bench-") as directory:
        commands = [
            (
                *(command, "--name", f"e{number}", "--data-dir", f"{directory}/e{number}"),
                *("--listen-client-urls", client, "--advertise-client-urls", client),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                *("--initial-cluster", everybody),
            )
            for number, (client, peer) in enumerate(zip(clients, peers, strict=True))
        ]
        with _running(*commands) as pids:
            addresses = [client.removeprefix("http://") for client in clients]
            yield Server(addresses[0], pids, addresses)


def _is_etcd_leader(address: str) -> bool:
    with contextlib.suppress(OSError), contextlib.closing(HTTPConnection(address, timeout=5)) as connection:
        connection.request("GET", "/metrics")
        return b"\netcd_server_is_leader 1\n" in connection.getresponse().read()
    return False


@contextlib.asynccontextmanager
async def etcd_leader() -> AsyncIterator[Server]:
    """An etcd cluster that is called at its leader, which is its best case. The leader's process comes first."""
    async with etcd() as server:
        members = deque(zip(server.all_addresses, server.pids, strict=True))
        async with asyncio.timeout(START_TIMEOUT):
            while not await asyncio.to_thread(_is_etcd_leader, members[0][0]):
                members.rotate()
                await asyncio.sleep(0.1)
        yield Server(members[0][0], [pid for _, pid in members], [address for address, _ in members])


SERVERS: dict[str, Callable[[], contextlib.AbstractAsyncContextManager[Server]]] = {
    "gossip-grpc": gossip_grpc,
    "etcd": etcd_leader,
    "redis": redis,
}


async def measure(program: str, name: str, server: Server, callers: int = CALLERS) -> tuple[float, float]:
    """Writes per second from the Go client, and server CPU seconds per write."""
    before = server.cpu_seconds()
    process = await asyncio.create_subprocess_exec(
        *(program, name, server.address, str(callers), str(SECONDS)), stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    output, problem = await process.communicate()
    if process.returncode:
        raise RuntimeError(problem.decode().strip())
    rate, writes = map(float, output.split())
    return rate, (server.cpu_seconds() - before) / writes


async def measure_python(server: Server) -> tuple[float, float]:
    """The same as `measure`, with an `AsyncClient` in this process."""
    async with AsyncClient(server.address, timeout=30.0) as client:
        await _write(client, 0.5)  # connects, and warms up
        before, begun = server.cpu_seconds(), time.monotonic()
        writes = await _write(client, SECONDS)
        return writes / (time.monotonic() - begun), (server.cpu_seconds() - before) / writes


async def _write(client: AsyncClient, seconds: float) -> int:
    """Apply the same load as writes/main.go. Returns the number of writes."""
    end = time.monotonic() + seconds

    async def call(caller: int) -> int:
        number = 0
        while time.monotonic() < end:
            await client.kv.put(f"caller-{caller}/{number % KEYS}", VALUE)
            number += 1
        return number

    return sum(await asyncio.gather(*map(call, range(CALLERS))))
