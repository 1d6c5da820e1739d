"""The gRPC servers of one listener: one, or several that share its port and the event loop.

A grpc.aio server accepts one call at a time, and needs several iterations of the loop for each. However many calls are
waiting, they share almost no wakeup, commit or frame. The calls of several servers do.

Linux divides the connections among the servers (SO_REUSEPORT). A second node still cannot bind their port, but another
program of the same user that sets this option can, as gRPC does by default. So `client_acceptors` is 1 by default.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence

import grpc
import grpc.aio

from gossip_grpc.config import addresses
from gossip_grpc.platforms.sockets import allow_port_sharing
from gossip_grpc.runtime.sockets import listening_socket
from gossip_grpc.security import tls

IMBALANCE_MARGIN = 1.25
"""Each server gets this multiple of its share of a listener's connections, because they are assigned at random."""

_CONNECTION_LIMIT = "grpc.max_allowed_incoming_connections"


class Acceptors:
    """The servers of one listener.

    Args:
        options: the gRPC options. Their limit on connections applies to the servers together. That on waiting calls
            applies to each, because a few connections can carry all calls, and may reach the same server.
        count: the number of servers.
    """

    def __init__(self, options: Sequence[tuple[str, int]], count: int = 1) -> None:
        share = min(IMBALANCE_MARGIN / count, 1)
        own = [(name, max(int(value * share), 1) if name == _CONNECTION_LIMIT else value) for name, value in options]
        own.append(("grpc.so_reuseport", int(count > 1)))
        # OpenTelemetry and Sentry patch `grpc.aio.server`, and their interceptors break handlers that write.
        create = tls.find_unpatched_factories("grpc.aio._server", "server").server
        self._servers: list[grpc.aio.Server] = [create(options=own) for _ in range(count)]

    def bind(self, address: str, create_credentials: Callable[[], grpc.ServerCredentials] | None = None) -> int:
        """Listen on an address, and return its port.

        Args:
            create_credentials: called for each server, because credentials report a new certificate only once.

        Raises:
            RuntimeError, OSError: the address cannot be bound.
        """
        if len(self._servers) == 1:
            return self._bind_servers(address, create_credentials)
        # A plain socket cannot bind a port that is in use, shared or not. It keeps listening until the servers do, so
        # that only one of two nodes succeeds even if they start together.
        host, port = addresses.parse(address)
        with listening_socket("::" if host == "0.0.0.0" else host, port, socket.SOCK_STREAM) as claim:  # noqa: S104  as gRPC
            claim.listen()
            allow_port_sharing(claim)
            return self._bind_servers(f"{address.rpartition(':')[0]}:{claim.getsockname()[1]}", create_credentials)

    def _bind_servers(self, address: str, create_credentials: Callable[[], grpc.ServerCredentials] | None) -> int:
        if create_credentials is None:
            ports = [server.add_insecure_port(address) for server in self._servers]
        else:
            ports = [server.add_secure_port(address, create_credentials()) for server in self._servers]
        return ports[0]

    def add_handlers(self, handlers: grpc.GenericRpcHandler) -> None:
        """Serve the methods that no earlier handlers serve."""
        for server in self._servers:
            server.add_generic_rpc_handlers((handlers,))

    async def start(self) -> None:
        """Start accepting calls. A second start does nothing."""
        for server in self._servers:
            await server.start()

    async def stop(self, grace: float | None) -> None:
        """Close the port. Calls in progress get `grace` seconds to finish."""
        await asyncio.gather(*(server.stop(grace) for server in self._servers))
