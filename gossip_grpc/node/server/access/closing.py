"""Closes the connections of grpc.aio, which has no method for that. This module does not depend on gRPC."""

import asyncio
from urllib.parse import unquote

from gossip_grpc.common.platforms.sockets import shut_down_accepted_connections, shut_down_connections

listening_ports: list[int] = []
"""The gRPC ports of this process's nodes. A host may use one source port for a node and for its application too."""

listening_paths: list[str] = []
"""The real paths of their Unix sockets."""


def close_unix_connections() -> None:
    """Close all connections to those sockets, because gRPC does not say which of them a call belongs to."""
    shut_down_accepted_connections(listening_paths)


class ConnectionCloser:
    """Collects connections for `delay` seconds, because finding any takes a pass over all of the process's sockets."""

    def __init__(self, delay: float) -> None:
        self._delay = delay
        self._peers: set[tuple[str, int]] = set()

    def close_soon(self, peer: str) -> None:
        """Close the connection from a caller's `peer()`, unless that is a Unix socket."""
        host, _, port = unquote(peer).partition(":")[2].rpartition(":")
        if port.isdecimal():
            if not self._peers:
                # unsupervised: it ignores every error of a socket
                asyncio.get_running_loop().call_later(self._delay, self._close_connections)
            self._peers.add((host.strip("[]"), int(port)))

    def _close_connections(self) -> None:
        peers, self._peers = self._peers, set()
        shut_down_connections(peers, tuple(listening_ports))
