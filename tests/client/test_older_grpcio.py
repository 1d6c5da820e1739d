"""Both clients reconnect even with a grpcio whose failed channels never recover."""

import asyncio
from contextlib import suppress

import grpc
import pytest

from gossip_grpc import AsyncClient, Client, Node, UnavailableError
from gossip_grpc.process.security import tls
from tests.client.facade import Facade
from tests.support.nodes import config
from tests.support.ports import closed_port, free_ports
from tests.support.processes import DEADLINE


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("other_addresses", [0, 1])
async def test_a_channel_that_never_reconnects_is_replaced(monkeypatch, kind, other_addresses):
    monkeypatch.setattr(grpc, "__version__", "1.78.2")
    addresses = free_ports(1 + other_addresses)
    factory = "connect" if kind is Client else "connect_async"
    connect, dead_ends = getattr(tls, factory), {addresses[0]: closed_port()}
    monkeypatch.setattr(tls, factory, lambda address, *rest: connect(dead_ends.pop(address, address), *rest))
    async with (
        Node(config("back", client_listen=addresses[0])),
        Facade(kind(addresses, timeout=DEADLINE), is_blocking=kind is Client) as client,
        asyncio.timeout(DEADLINE),
    ):
        while True:  # a client with one address does not retry before its first success
            with suppress(UnavailableError):
                await client.kv.put("key", "value")
                break
            await asyncio.sleep(0.5)
        assert not dead_ends
