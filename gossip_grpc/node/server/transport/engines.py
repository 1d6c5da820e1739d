"""Selects the gRPC implementation of the client port: the one in http2/, or grpc.aio (acceptors.py)."""

from collections.abc import Sequence
from typing import Protocol

import grpc

from gossip_grpc.common.platforms.sockets import BALANCES_SHARED_PORTS
from gossip_grpc.node.memory_budget import MemoryBudget
from gossip_grpc.node.server.transport.acceptors import Acceptors
from gossip_grpc.node.server.transport.buffers import fit_grpcio_options
from gossip_grpc.process.config import Config, addresses
from gossip_grpc.process.security import ReloadingCredentials

# A node on grpcio never loads libnghttp2.
lazy from gossip_grpc.node.server.transport.http2.listener import Http2Listener


class Listener(Protocol):
    """One port of either engine. `Acceptors` documents the methods."""

    def bind(self, address: str, certificates: ReloadingCredentials | None = None, *, mutual: bool = True) -> int: ...

    def add_handlers(self, handlers: grpc.GenericRpcHandler) -> None: ...

    async def start(self) -> None: ...

    async def stop(self, grace: float | None) -> None: ...


def create_client_listener(
    engine: str, config: Config, options: Sequence[tuple[str, int]], budget: MemoryBudget | None = None
) -> Listener:
    budget = budget or MemoryBudget(config.max_data_bytes)
    if engine == "nghttp2":
        return Http2Listener(options, budget)
    can_share_port = BALANCES_SHARED_PORTS and not addresses.is_socket(config.client_listen)
    count = config.client_acceptors if can_share_port else 1
    return Acceptors(fit_grpcio_options(options, budget.division, count), count)
