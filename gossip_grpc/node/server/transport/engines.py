"""Selects the gRPC implementation of the client port: grpc.aio (acceptors.py), or the optional one in http2/."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import grpc

from gossip_grpc.common.platforms.sockets import BALANCES_SHARED_PORTS
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.server.transport.acceptors import Acceptors
from gossip_grpc.process.config import Config, addresses
from gossip_grpc.process.security import ReloadingCredentials

BINDING = "ngh2==0.3.0"
"""The requirement of the extra `nghttp2`."""


class Listener(Protocol):
    """One port of either engine. `Acceptors` documents the methods."""

    def bind(self, address: str, certificates: ReloadingCredentials | None = None, *, mutual: bool = True) -> int: ...

    def add_handlers(self, handlers: grpc.GenericRpcHandler) -> None: ...

    async def start(self) -> None: ...

    async def stop(self, grace: float | None) -> None: ...


def check_engine(engine: str) -> None:
    """Raise ConfigError if an engine is not installed."""
    if engine == "nghttp2":
        try:
            import gossip_grpc.node.server.transport.http2.listener  # noqa: F401, PLC0415  needs an extra
        except ImportError as error:
            raise ConfigError(
                f"client_engine: nghttp2 needs a package that is not installed ({error}); run `pip install {BINDING}` "
                "in the node's environment, or reinstall gossip-grpc with its extra: `pip install '.[nghttp2]'`"
            ) from None


def create_client_listener(engine: str, config: Config, options: Sequence[tuple[str, int]]) -> Listener:
    if engine == "nghttp2":
        from gossip_grpc.node.server.transport.http2.listener import Http2Listener  # noqa: PLC0415  needs an extra

        return Http2Listener(options)
    can_share_port = BALANCES_SHARED_PORTS and not addresses.is_socket(config.client_listen)
    return Acceptors(options, config.client_acceptors if can_share_port else 1)
