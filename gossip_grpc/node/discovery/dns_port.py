"""The node's DNS listener, on UDP and TCP. Clients are unauthenticated, so every resource has a limit."""

import asyncio
import contextlib
import socket
import time

import dns.rcode

from gossip_grpc.common.platforms.sockets import Datagram, read_datagrams, receive_datagram, send_reply
from gossip_grpc.core.engine import Engine
from gossip_grpc.errors import NotNowError
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.dns_messages import empty_response
from gossip_grpc.node.discovery.dns_zone import DnsZone
from gossip_grpc.node.memory_budget import MemoryBudget
from gossip_grpc.node.peers.routes import external_addresses, look_up_or_empty
from gossip_grpc.process.config import Config, addresses
from gossip_grpc.process.runtime.sockets import listening_socket
from gossip_grpc.process.runtime.tasks import TaskSupervisor

MAX_QUERY_BYTES = 4_096
"""Real resolvers send queries of under 300 bytes."""

MAX_CONNECTIONS = 100
"""Concurrent TCP connections. At the limit the oldest is closed, so that slow clients cannot lock others out."""

IDLE_TIMEOUT = 10.0
"""Seconds that a connection may take to send its next query and read the response."""

MAX_CPU_SHARE = 0.3
"""The share of a core that DNS may use, so that a flood delays neither gossip nor clients."""

MAX_TCP_SHARE, MAX_TCP_DEBT = 0.75, 0.2
"""The part of that which TCP may take, so that datagrams are still read; and its seconds of debt before it waits."""

TRUNCATE_THRESHOLD, DROP_THRESHOLD = 0.2, 0.5
"""Seconds of CPU budget debt. Above the first, UDP responses are truncated, which sends resolvers to TCP, where they
queue. Above the second, datagrams are not read for a while and the kernel drops them. TCP waits only for its own debt,
because a flood of datagrams keeps the total up.
"""

MEMBER_LOOKUP_INTERVAL = 5.0
"""Seconds between lookups of the members that advertise a host name."""

_DATAGRAM_BATCH_SIZE = 32
"""Datagrams handled before yielding to the event loop."""

_MAX_BIND_ATTEMPTS = 20
"""Attempts to find a port that is free for both UDP and TCP."""


class DnsPort:
    """Serves DNS at HOST:PORT for one run of a node.

    Raises:
        NotNowError: the address cannot be bound.
    """

    def __init__(self, address: str, background: TaskSupervisor) -> None:
        self._background = background
        self._udp, self._tcp = _bind_sockets(address)
        self.address = addresses.join(addresses.parse(address).host, self._tcp.getsockname()[1])
        self._zone: DnsZone
        self._server: asyncio.Server | None = None
        self._budget_used_until = 0.0  # when the CPU time spent so far is paid off
        self._tcp_used_until = 0.0  # the same for the part of it that TCP has spent
        self._tcp_turn = asyncio.Lock()
        self._serving: dict[asyncio.Task[None], None] = {}

    async def start(self, engine: Engine, catalog: Catalog, config: Config, budget: MemoryBudget) -> None:
        """Start serving the node's domains."""
        self._zone = DnsZone(engine, catalog, config.zone, config.dns_domain, config.datacenter_name)
        budget.caches.append(self._zone.cache.scale)
        budget.sweeps.append(self._zone.cache.clear)
        self._udp.setblocking(False)
        self._background.run("answering DNS", self._answer_datagrams)
        self._background.run("looking up members", self._look_up_members)
        # unsupervised: an error is reported, and closes only its connection
        self._server = await asyncio.start_server(self._serve_connection, sock=self._tcp, limit=MAX_QUERY_BYTES)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)
        for bound in (self._udp, self._tcp):
            bound.close()

    async def _look_up_members(self) -> None:
        hosts = self._zone.hosts
        while True:
            names = self._zone.member_hostnames()
            for name in hosts.keys() - names:
                del hosts[name]
            for name in names:
                if found := await look_up_or_empty(f"{name}:0"):  # otherwise keep the previous result
                    hosts[name] = external_addresses(name, found)
            await asyncio.sleep(MEMBER_LOOKUP_INTERVAL)

    async def _answer_datagrams(self) -> None:
        try:
            while True:
                await read_datagrams(self._udp, MAX_QUERY_BYTES + 1, self._answer_batch)
                await asyncio.sleep(self._budget_debt())
        except asyncio.CancelledError:
            self._udp.close()  # on shutdown, so that resolvers fail over immediately
            raise

    def _answer_batch(self, query: Datagram | None) -> bool:
        """Answer a datagram and some that wait behind it. Returns whether the budget allows reading further ones."""
        answered = 0
        while query is not None:
            begun, debt, answered = time.thread_time(), self._budget_debt(), answered + 1
            is_truncated = debt > TRUNCATE_THRESHOLD
            response = empty_response(query.data, truncated=True) if is_truncated else self._answer_query(query.data)
            if response is not None:
                send_reply(self._udp, query, response)
            if debt + self._charge_cpu_time(begun) > DROP_THRESHOLD:
                return False
            query = receive_datagram(self._udp, MAX_QUERY_BYTES + 1) if answered < _DATAGRAM_BATCH_SIZE else None
        return True

    def _budget_debt(self) -> float:
        """Return the seconds until CPU usage is back within `MAX_CPU_SHARE`."""
        return self._budget_used_until - time.monotonic()

    def _charge_cpu_time(self, begun: float) -> float:
        """Charge the CPU time since `begun` to the budget, and return the seconds that it takes to pay it off."""
        cost = (time.thread_time() - begun) / MAX_CPU_SHARE
        self._budget_used_until = max(self._budget_used_until, time.monotonic()) + cost
        return cost

    def _answer_query(self, query: bytes, *, tcp: bool = False) -> bytes | None:
        if len(query) > MAX_QUERY_BYTES:
            return None
        try:
            return self._zone.answer_query(query, tcp=tcp)
        except Exception as error:  # noqa: BLE001 - a bug must fail only this query
            self._background.report_failure("answering DNS", error)
            return empty_response(query, dns.rcode.SERVFAIL)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101  asyncio makes one for each connection
        if len(self._serving) >= MAX_CONNECTIONS:
            oldest = next(iter(self._serving))
            del self._serving[oldest]
            oldest.cancel()
        self._serving[task] = None
        try:
            while True:
                async with asyncio.timeout(IDLE_TIMEOUT):
                    size = int.from_bytes(await reader.readexactly(2), "big")
                    query = await reader.readexactly(size) if size <= MAX_QUERY_BYTES else b""
                    async with self._tcp_turn:
                        await asyncio.sleep(max(self._tcp_used_until - time.monotonic() - MAX_TCP_DEBT, 0))
                        begun = time.thread_time()
                        response = self._answer_query(query, tcp=True)
                        cost = self._charge_cpu_time(begun)
                        self._tcp_used_until = max(self._tcp_used_until, time.monotonic()) + cost / MAX_TCP_SHARE
                    if response is None or writer.is_closing():
                        return
                    writer.write(len(response).to_bytes(2, "big") + response)
                    await writer.drain()
        except OSError, EOFError, TimeoutError, asyncio.CancelledError:
            pass  # the client is gone or too slow, or the node is stopping
        except Exception as error:  # noqa: BLE001 - a bug must close only this connection
            self._background.report_failure("answering DNS", error)
        finally:
            self._serving.pop(task, None)
            writer.close()


def _bind_sockets(address: str) -> tuple[socket.socket, socket.socket]:
    """Bind a UDP and a TCP socket to the same port."""
    host, port = addresses.parse(address)
    for tries in range(_MAX_BIND_ATTEMPTS, 0, -1):
        with contextlib.ExitStack() as opened:
            try:
                udp = opened.enter_context(listening_socket(host, port, socket.SOCK_DGRAM))
                tcp = opened.enter_context(listening_socket(host, udp.getsockname()[1], socket.SOCK_STREAM))
            except OSError as error:
                if not port and tries > 1:
                    continue  # the port is in use for TCP
                raise NotNowError(
                    f"dns_listen: cannot listen on {address}: {error.strerror or error}; choose another address, or "
                    "stop the process that uses it"
                ) from None
            opened.pop_all()
            return udp, tcp
    raise AssertionError
