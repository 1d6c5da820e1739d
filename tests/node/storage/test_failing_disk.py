"""Urgent records reach the peers while a node's disk fails or stalls; the clients' unsaved writes do not."""

import asyncio
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import Node
from gossip_grpc.client import Check
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.storage import schema
from tests.support.nodes import agree, config, until
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.parametrize("fault", ["full", "stalled"])


def health_at(node: Node) -> dict[str, int]:
    return {instance.service: instance.health for _, instance in node.registry.catalog.iter_instances()}


@asynccontextmanager
async def broken_disk(node: Node, fault: str) -> AsyncIterator[Callable[[], None]]:
    """Break the disk with a client's write unsaved. Yields the function that repairs it."""
    repaired, write_head = threading.Event(), schema.write_head

    def write(*arguments: Any) -> None:
        if fault == "full" and not repaired.is_set():
            raise sqlite3.OperationalError("database or disk is full")
        repaired.wait()
        write_head(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(schema, "write_head", write)
        try:
            await node.kv.put("unsaved", "1", durability="memory")
            await until(lambda: fault == "stalled" or (node.storage and node.storage.error))
            async with asyncio.timeout(DEADLINE):
                yield repaired.set
        finally:
            repaired.set()


async def test_changes_of_service_instances_reach_peers(tmp_path: Path, fault: str) -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with server, Node(config("b")) as b, Node(config("a", b, data_dir=str(tmp_path))) as a:
        await a.wait_ready()
        await a.renew("checked", server.sockets[0].getsockname()[1], ttl=3600, check=Check("tcp://", interval=0.1))
        for service in ("deregistered", "renewed"):
            await a.renew(service, 1, ttl=3600)
        async with a.register("drained", 1) as drained:
            await until(lambda: list(health_at(b).values()) == [instances.HEALTHY] * 4)
            async with broken_disk(a, fault) as repair:
                server.close()
                await a.deregister("deregistered", 1)
                await a.renew("renewed", 1, ttl=3600)
                await drained.drain(0)
                expected = {"checked": instances.UNHEALTHY, "drained": instances.DRAINING, "renewed": instances.HEALTHY}
                await until(lambda: health_at(b) == expected)
                assert b.engine.store.registers.get("unsaved") is None
                repair()
                await agree(a, b)


async def test_heartbeats_and_a_graceful_leave_reach_peers(tmp_path: Path, fault: str) -> None:
    settings = {"heartbeat_interval": 0.1}
    async with Node(config("b", **settings)) as b:
        a = Node(config("a", b, data_dir=str(tmp_path), **settings))
        async with a:
            await a.wait_ready()
            await until(lambda: b.engine.stats.heartbeats_received)
            async with broken_disk(a, fault) as repair:
                before = b.engine.stats.heartbeats_received
                await until(lambda: b.engine.stats.heartbeats_received > before + 3)
                stopping = asyncio.create_task(a.stop())
                await until(lambda: b.engine.membership.status("a") is MemberState.LEFT)
                assert b.engine.store.registers.get("unsaved") is None
                repair()
                await stopping
