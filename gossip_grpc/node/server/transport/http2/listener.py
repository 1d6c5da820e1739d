"""The port or Unix socket of the nghttp2 engine. It has the interface of `Acceptors`."""

import asyncio
import contextlib
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

import grpc

from gossip_grpc.common.platforms.sockets import accept_connection, limit_unacknowledged_time
from gossip_grpc.common.platforms.unix_sockets import open_unix_socket
from gossip_grpc.node.memory_budget import MemoryBudget
from gossip_grpc.node.server.transport.acceptors import claim_port
from gossip_grpc.node.server.transport.buffers import CONNECTION_BYTES, count_connections
from gossip_grpc.node.server.transport.http2.connection import Connection, ConnectionGroup
from gossip_grpc.node.server.transport.http2.limits import read_limits
from gossip_grpc.process.config import addresses
from gossip_grpc.process.security import ReloadingCredentials
lazy from gossip_grpc.process.security.tls_sessions import TlsSessions

BACKLOG = 4096
"""Connections that the kernel queues, as when a fleet fails over."""

ACCEPTS_PER_STEP = 32

ACCEPT_RETRY_DELAY = 0.1
"""Seconds for which new connections stay in the kernel's queue after an error, such as a lack of file descriptors."""


class Http2Listener:
    """Accepts the connections of one address.

    Args:
        options: the gRPC options of the listener.
        budget: the node's memory for calls.
    """

    def __init__(self, options: Sequence[tuple[str, int]], budget: MemoryBudget | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._budget = budget or MemoryBudget()
        self.group = group = ConnectionGroup(read_limits(options), self._budget)
        self._budget.gauges.append(lambda: len(group.connections) * CONNECTION_BYTES)
        self._tls: TlsSessions | None = None
        self._bound = contextlib.ExitStack()
        self._sockets: list[socket.socket] = []
        self._acceptors: list[asyncio.Task[None]] = []
        self._opening: set[asyncio.Task[None]] = set()

    def bind(self, address: str, certificates: ReloadingCredentials | None = None, *, mutual: bool = True) -> int:
        """Listen on an address, and return its port. As in gRPC, that of a Unix socket is 1.

        Raises:
            OSError: the address cannot be bound.
            ConfigError: the certificate cannot be loaded.
        """
        if certificates is not None:
            self._tls = TlsSessions(certificates, is_grpc=True, mutual=mutual)
            self.group.certificates = certificates
        if addresses.is_socket(address):
            if (path := Path(address.removeprefix(addresses.SOCKET))).is_socket():
                path.unlink()
            sock = self._bound.enter_context(open_unix_socket(socket.SOCK_STREAM))
            sock.bind(str(path))
            self._bound.callback(path.unlink, missing_ok=True)
            self._sockets, port = [sock], 1
        else:
            self._sockets = list(claim_port(self._bound, *addresses.parse(address), listens=True).values())
            port = self._sockets[0].getsockname()[1]
        for sock in self._sockets:
            sock.setblocking(False)
            sock.listen(BACKLOG)
        return port

    def add_handlers(self, handlers: grpc.GenericRpcHandler) -> None:
        """Serve the methods that no earlier handlers serve."""
        self.group.dispatcher.tables.append(handlers)

    async def start(self) -> None:
        """Start accepting calls. A second start does nothing."""
        self.group.dispatcher.stalls.start()
        while self._sockets:
            # unsupervised: it survives every error of a socket
            self._acceptors.append(self._loop.create_task(self._accept_connections(self._sockets.pop())))

    async def stop(self, grace: float | None) -> None:
        """Close the port. Calls in progress get `grace` seconds to finish."""
        for task in self._acceptors:
            task.cancel()
        await asyncio.gather(*self._acceptors, *self._opening, return_exceptions=True)
        self._bound.close()
        await self.group.close(grace or 0.0)

    async def _accept_connections(self, listening: socket.socket) -> None:
        """Uvloop's own server accepts one connection per iteration, which is too few for a fleet at a busy node."""
        while True:
            try:
                self._admit_socket(*await accept_connection(listening))
                for _ in range(ACCEPTS_PER_STEP - 1):
                    self._admit_socket(*listening.accept())
                await asyncio.sleep(0)
            except BlockingIOError, ConnectionError:
                pass
            except OSError:
                await asyncio.sleep(ACCEPT_RETRY_DELAY)

    def _admit_socket(self, sock: socket.socket, address: Any) -> None:
        most = min(self.group.limits.max_connections, count_connections(self._budget.division))
        if len(self.group.connections) + len(self._opening) >= most:
            sock.close()
            return
        # unsupervised: a failure affects only its connection
        self._opening.add(task := self._loop.create_task(self._open_connection(sock, address)))
        task.add_done_callback(self._opening.discard)

    async def _open_connection(self, sock: socket.socket, address: Any) -> None:
        try:
            if isinstance(address, tuple):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                # As long as a client may be silent. On a congested link, a shorter limit expires while TCP recovers
                # from packet loss, although the client is alive.
                limit_unacknowledged_time(sock, self.group.limits.keepalive_time + self.group.limits.keepalive_timeout)
            connection = Connection(self.group, _format_peer(address), self._tls.start_session() if self._tls else None)
            await self._loop.connect_accepted_socket(lambda: connection, sock)
        except OSError:  # the client is gone
            sock.close()


def _format_peer(address: Any) -> str:
    """Return a client's address in gRPC's format."""
    if not isinstance(address, tuple):
        return "unix:"
    host = address[0].removeprefix("::ffff:")
    return f"ipv6:{quote(f'[{host}]', ':')}:{address[1]}" if ":" in host else f"ipv4:{host}:{address[1]}"
