"""Nodes in the test's process, and helpers to wait for them."""

import asyncio
import shutil
import sqlite3
import threading
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from gossip_grpc import BlockingNode, testing
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.server.transport import listeners
from gossip_grpc.node.server.transport.listeners import Servicers
from gossip_grpc.node.storage import schema
from gossip_grpc.process.config import Config
from tests.support.processes import DEADLINE
from tests.support.settling import is_settled, wait_until_settled


def config(node_id: str = "a", *join: Node, **settings: Any) -> Config:
    """The settings of a node on free ports that joins others."""
    fixed = dict.fromkeys(("peer_listen", "client_listen", "http_listen"), "127.0.0.1:0")
    restricts_clients = settings.keys() & {"access_file", "client_tls_ca"} or "unix:" in settings.get(
        "client_listen", ""
    )
    if restricts_clients and not settings.keys() & {"cluster_key_file", "peer_tls_cert"}:
        fixed["insecure"] = "on"  # nodes on virtual time have no TLS
    return Config(**{"node_id": node_id, "join": tuple(node.peer_address for node in join), **fixed, **settings})


@asynccontextmanager
async def cluster(count: int, *, has_voters: bool = False, **settings: Any) -> AsyncIterator[list[Node]]:
    """Nodes n0 ... n<count-1> that have settled. With `has_voters`, all of them vote on conditional writes."""
    if has_voters:
        settings["initial_voters"] = tuple(f"n{number}" for number in range(count))
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for number in range(count):
            nodes.append(await stack.enter_async_context(Node(config(f"n{number}", *nodes[:1], **settings))))
        await settle(*nodes)
        await until(lambda: not has_voters or all(node.engine.conditions.rules.has_vote() for node in nodes))
        yield nodes


@contextmanager
def blocking_cluster(count: int, **settings: Any) -> Iterator[list[BlockingNode]]:
    """The nodes n1 ... n<count> of `testing.cluster`, once they have settled."""
    with testing.cluster(count, **settings) as nodes:
        wait_until(lambda: is_settled([node.status() for node in nodes]))
        yield nodes


async def settle(*nodes: Node) -> None:
    """Wait until the nodes have settled, and have their final links, which a status does not show."""
    await wait_until_settled(*nodes)
    await wait_for_links(*nodes)


async def silence(*nodes: Node) -> None:
    """Stop the nodes' rounds and heartbeats, and wait for the rounds in progress."""
    engines = [node.engine for node in nodes]
    for engine in engines:
        # No setting does this at run time. The driver cannot set a timer for an infinite deadline.
        tomorrow = engine.failure_detection.deadline() + 86_400
        engine.scheduler.timer.deadline = engine.failure_detection._next_heartbeat = tomorrow  # noqa: SLF001
    await until(lambda: not any(engine.scheduler.active_rounds for engine in engines))


async def agree(*nodes: Node) -> None:
    """Wait until the nodes have converged. A joining node can have the same digest before it is a member."""
    await until(
        lambda: all(node.engine.ready for node in nodes) and len({node.engine.digest_hash() for node in nodes}) == 1
    )


async def wait_for_links(*nodes: Node) -> None:
    """Wait until the nodes' links can carry queries. If both ends have dialled, the first link may yet be replaced."""

    def has_final_links(node: Node) -> bool:
        links = node.driver.protocol.links
        is_dialing = any(link.origin is None and not link.is_closed for link in links._dialled.values())  # noqa: SLF001
        found = (links.open.get(str(peer.node_id), ()) for peer in node.engine.membership.directory.neighbours())
        return not is_dialing and all(len(one) == 1 and one[0].clock and not one[0].is_closing for one in found)

    await until(lambda: all(map(has_final_links, nodes)))


def copy_running_directory(source: Path, target: Path) -> None:
    """Leave out the log's index, which may count a commit that comes after the log's copy."""
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*-shm"))


def servicers(node: Node) -> Servicers:
    """A node's servicers, for calls without gRPC."""
    return Servicers(node.running, node.registry)


def allow_connections(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Limit the client connections of nodes that start from now on to `count`."""
    usual, few = listeners.client_options, {"grpc.max_allowed_incoming_connections": count}
    monkeypatch.setattr(
        listeners, "client_options", lambda config: [(name, few.get(name, value)) for name, value in usual(config)]
    )


@contextmanager
def failing_disks() -> Iterator[None]:
    """Make every commit to a disk fail for the duration of the block."""
    with patch.object(schema, "write_head", side_effect=sqlite3.OperationalError("disk I/O error")):
        yield


def threads(name: str) -> set[threading.Thread]:
    """The running threads with this name."""
    return {thread for thread in threading.enumerate() if thread.name == name}


async def until(condition: Callable[[], object]) -> None:
    """Poll until a condition holds."""
    async with asyncio.timeout(DEADLINE):
        while not condition():  # noqa: ASYNC110  there is no event to wait for
            await asyncio.sleep(0.01)


def wait_until(condition: Callable[[], object]) -> None:
    """Like `until`, but blocks this thread and needs no event loop."""
    end = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


async def take[T](stream: AsyncGenerator[T], count: int) -> list[T]:
    """The next items of a stream."""
    async with asyncio.timeout(DEADLINE):
        return [await anext(stream) for _ in range(count)]


async def read_into[T](found: list[T], stream: AsyncGenerator[T]) -> None:
    """Append all items of a stream to `found`, even if the stream ends with an error."""
    async with asyncio.timeout(DEADLINE):
        async for item in stream:
            found.append(item)  # noqa: PERF401  # keeps the items before an error
