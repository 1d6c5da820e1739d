"""The gRPC servers of one listener: one, or several that share its port and the event loop.

A grpc.aio server accepts one call at a time, and needs several iterations of the loop for each. However many calls are
waiting, they share almost no wakeup, commit or frame. The calls of several servers do.

Linux divides the connections among the servers (SO_REUSEPORT). A second node still cannot bind their port, but another
program of the same user that sets this option can, as gRPC does by default. So `client_acceptors` is 1 by default.
"""

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import Callable, Sequence
from functools import partial
from math import inf

import grpc
import grpc.aio

from gossip_grpc.common.platforms.sockets import allow_port_sharing, shut_down_accepted_connections
from gossip_grpc.process.config import addresses
from gossip_grpc.process.runtime.sockets import listening_socket
from gossip_grpc.process.security import ReloadingCredentials, tls

IMBALANCE_MARGIN = 1.25
"""Each server gets this multiple of its share of a listener's connections, because they are assigned at random."""

CLOSE_TIMEOUT = 0.5
"""Seconds after the grace period in which gRPC may close its connections by itself."""

_CONNECTION_LIMIT = "grpc.max_allowed_incoming_connections"


class Acceptors:
    """The servers of one listener.

    Args:
        options: the gRPC options. Their limit on connections applies to the servers together. That on waiting calls
            applies to each, because a few connections can carry all calls, and may reach the same server.
        count: the number of servers.
    """

    def __init__(self, options: Sequence[tuple[str, int]], count: int = 1) -> None:
        self._max_age = dict(options).get("grpc.max_connection_age_ms", inf) / 1000
        share = min(IMBALANCE_MARGIN / count, 1)
        own = [(name, max(int(value * share), 1) if name == _CONNECTION_LIMIT else value) for name, value in options]
        own.append(("grpc.so_reuseport", int(count > 1)))
        # OpenTelemetry and Sentry patch `grpc.aio.server`, and their interceptors break handlers that write.
        create = tls.find_unpatched_factories("grpc.aio._server", "server").server
        self._servers: list[grpc.aio.Server] = [create(options=own) for _ in range(count)]
        self._bound: set[str | tuple[str, int]] = set()

    def bind(self, address: str, certificates: ReloadingCredentials | None = None, *, mutual: bool = True) -> int:
        """Listen on an address, and return its port.

        Args:
            certificates: None to serve without TLS.
            mutual: whether clients need a certificate.

        Raises:
            RuntimeError, OSError: the address cannot be bound.
        """
        # Each server needs its own credentials, because they report a new certificate only once.
        create_credentials = (
            partial(tls.server_credentials, certificates, mutual=mutual, max_age=self._max_age)
            if certificates
            else None
        )
        if addresses.is_socket(address):
            self._bound = {os.path.realpath(address.removeprefix(addresses.SOCKET))}
            return self._bind_servers(address, create_credentials)
        # gRPC succeeds if it can bind any address of a host, and shared ports never conflict. Plain sockets do.
        host, port = addresses.parse(address)
        with contextlib.ExitStack() as stack:
            claims = claim_port(stack, host, port, listens=len(self._servers) > 1)
            if len(self._servers) == 1:
                stack.close()
                port = self._bind_servers(address, create_credentials)
            else:
                # The claims stay until the servers listen, so that only one of two starting nodes succeeds.
                for claimed, claim in claims.items():
                    allow_port_sharing(claim)
                    port = self._bind_servers(addresses.join(claimed, claim.getsockname()[1]), create_credentials)
        self._bound = {(claimed, port) for claimed in claims}
        return port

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
        # gRPC closes a connection only after its last write, which never ends if the other process is frozen.
        # unsupervised: it ignores every error of a socket
        closing = asyncio.get_running_loop().call_later(
            (grace or 0.0) + CLOSE_TIMEOUT, shut_down_accepted_connections, self._bound
        )
        try:
            await asyncio.gather(*(server.stop(grace) for server in self._servers))
        finally:
            closing.cancel()


def claim_port(stack: contextlib.ExitStack, host: str, port: int, *, listens: bool) -> dict[str, socket.socket]:
    """Bind a port of every local address of a host, until `stack` closes. Returns the sockets by address.

    Raises:
        OSError: one of the addresses is in use, or none belongs to this machine.
    """
    resolved = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    found = [socket.getnameinfo(target, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for *_, target in resolved]
    if listens and "0.0.0.0" in found:  # noqa: S104  gRPC then listens on IPv6 too
        found = ["::"]
    claims: dict[str, socket.socket] = {}
    errors = []
    for address in dict.fromkeys(found):
        try:
            claims[address] = claim = stack.enter_context(listening_socket(address, port, socket.SOCK_STREAM))
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):  # as for ::1 without IPv6
                raise
            errors.append(error)
        else:
            if listens:
                claim.listen()
            port = claim.getsockname()[1]
    if not claims:
        raise errors[0]
    return claims
