"""Socket.IO servers exchange messages through the client managers."""

import asyncio
import copy
import logging
import signal
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing
from queue import SimpleQueue
from typing import Any

import pytest
import socketio

from gossip_grpc import AsyncClient, BlockingNode, Client, Config, InvalidArgumentError, Node, UnavailableError
from gossip_grpc.integrations import _socketio_backlog
from gossip_grpc.integrations import socketio as managers
from gossip_grpc.integrations.socketio import AsyncGossipManager, GossipManager
from gossip_grpc.testing import cluster
from tests.integrations.app_servers import eventually, serve
from tests.support import processes
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, lengthen, shorten


class ChatUser:
    """A stock Socket.IO client."""

    def __init__(self) -> None:
        self.client = socketio.Client(reconnection=False, request_timeout=DEADLINE, handle_sigint=False)
        self._inbox: SimpleQueue[Any] = SimpleQueue()
        self.client.on("chat", self._inbox.put)

    async def receive(self, count: int = 1) -> list[Any]:
        return [await asyncio.to_thread(self._inbox.get, timeout=DEADLINE) for _ in range(count)]


@asynccontextmanager
async def connect(url: str) -> AsyncIterator[ChatUser]:
    user = ChatUser()
    await asyncio.to_thread(user.client.connect, url, transports=["websocket"], wait_timeout=DEADLINE)
    try:
        yield user
    finally:
        await asyncio.to_thread(user.client.disconnect)


@pytest.mark.long
async def test_two_servers_exchange_messages_while_a_node_is_killed() -> None:
    async with processes.cluster(3) as (doomed, second, third):
        asgi = serve(
            "uvicorn",
            "examples.integrations.socketio_app:app",
            GOSSIP_ADDRESS=f"{doomed.client_address},{second.client_address}",
        )
        wsgi = serve(
            "gunicorn",
            "tests.integrations.socketio_wsgi_app:app",
            *("--threads", "4", "--preload"),
            GOSSIP_ADDRESS=f"{doomed.client_address},{third.client_address}",
        )
        async with asgi as one, wsgi as other, connect(one.url) as ann, connect(other.url) as bob:

            async def exchange(message: object) -> None:
                for sender in (ann, bob):
                    sender.client.emit("chat", message)
                    assert await ann.receive() == await bob.receive() == [message]

            await exchange("hello")
            await exchange({"binary": b"\0\xff"})
            await exchange("x" * 500_000)
            await processes.agree([doomed, second, third])
            doomed.kill()
            for number in range(10):
                await exchange(number)

            with closing(GossipManager(third.client_address, write_only=True)) as emitter:
                emitter.emit("chat", "for ann", to=ann.client.get_sid())
                emitter.emit("chat", "for all")
            assert sorted(await ann.receive(2)) == ["for all", "for ann"]
            assert await bob.receive() == ["for all"]


def create_server(manager: Any) -> tuple[Any, list[str]]:
    """A server in this process, and the packets that it would send to its clients."""
    packets: list[str] = []

    def record(_sid: str, packet: Any) -> None:
        packets.append(packet.data)

    async def record_async(sid: str, packet: Any) -> None:
        record(sid, packet)

    if isinstance(manager, GossipManager):
        server = socketio.Server(async_mode="threading", client_manager=manager)
        server.eio.send_packet = record
    else:
        server = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
        server.eio.send_packet = record_async
    manager.initialize()
    return server, packets


async def test_blocking_managers_use_an_existing_node_or_client_and_leave_it_open() -> None:
    with cluster(1) as (node,), Client(node.client_address) as client:
        with closing(GossipManager(node, channel="chat")) as manager:
            _, packets = create_server(manager)
            manager.connect("client", "/")
            for channel in ("other", "chat"):
                with closing(GossipManager(client, channel=channel, write_only=True)) as emitter:
                    emitter.emit("news", channel)
            await eventually(lambda: packets)
        manager.thread.join(DEADLINE)
        assert not manager.thread.is_alive()
        assert packets == ['2["news","chat"]']
        assert client.status().ready


async def test_async_managers_use_an_existing_node_or_client_and_leave_it_open(node: Node) -> None:
    async with AsyncClient(node.client_address) as client:
        manager, emitter = AsyncGossipManager(node), AsyncGossipManager(client, write_only=True)
        _, packets = create_server(manager)
        await manager.connect("client", "/")
        await emitter.emit("news", 1)
        await eventually(lambda: packets)
        await manager.aclose()
        await emitter.aclose()
        assert packets == ['2["news",1]']
        assert (await client.status()).ready


async def test_servers_work_alone_until_their_node_starts(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, managers, "RESUBSCRIBE_INTERVAL", 0.05)
    address = closed_port()
    blocking, blocking_packets = create_server(GossipManager(address, timeout=0.3))
    asynchronous, async_packets = create_server(AsyncGossipManager(address, timeout=0.3))
    try:
        blocking.manager.connect("client", "/")
        await asynchronous.manager.connect("client", "/")
        blocking.emit("local", 1)
        await asynchronous.emit("local", 1)
        assert blocking_packets == async_packets == ['2["local",1]']
        await eventually(lambda: caplog.text.count("cannot publish") == 2)
        errors = sorted(one.getMessage()[:14] for one in caplog.records if one.levelno == logging.ERROR)
        assert errors == ["cannot publish"] * 2 + ["cannot receive"] * 2

        with BlockingNode(Config(node_id="late", peer_listen="127.0.0.1:0", client_listen=address)) as node:
            emitter = GossipManager(node, write_only=True)

            def is_delivered() -> bool:
                emitter.emit("remote", 2)
                return blocking_packets[-1] == async_packets[-1] == '2["remote",2]'

            await eventually(is_delivered)
    finally:
        blocking.manager.close()
        await asynchronous.manager.aclose()


async def test_copies_of_a_manager_in_forked_workers_hear_each_other() -> None:
    with cluster(1) as (node,), closing(GossipManager(node)) as manager:
        sibling = copy.copy(manager)
        _, packets = create_server(manager)
        manager.connect("client", "/")
        sibling.rooms = {}
        sibling.emit("news", 1)
        await eventually(lambda: packets)


async def test_a_possible_loss_of_messages_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    config = Config(node_id="restarting", peer_listen="127.0.0.1:0", client_listen=closed_port())
    manager = AsyncGossipManager(config.client_listen)
    async with Node(config):
        create_server(manager)
        await manager.connect("client", "/")
    async with Node(config):
        await eventually(lambda: "Socket.IO messages from other servers may have been lost" in caplog.text)
        await manager.aclose()


async def test_a_write_only_manager_raises_without_a_node() -> None:
    with closing(GossipManager(closed_port(), write_only=True)) as blocking, pytest.raises(UnavailableError):
        blocking.emit("news", 1)
    async with aclosing(AsyncGossipManager(closed_port(), write_only=True)) as asynchronous:
        with pytest.raises(UnavailableError):
            await asynchronous.emit("news", 1)


def test_a_message_above_the_payload_limit_raises() -> None:
    with cluster(1) as (node,), pytest.raises(InvalidArgumentError, match="payload has"):
        GossipManager(node, write_only=True).emit("news", "x" * 2**20)


def test_invalid_arguments_are_rejected_at_once() -> None:
    with Client(closed_port()) as client:
        blocking: Any = client
        with pytest.raises(TypeError, match="cannot use Client here"):
            AsyncGossipManager(blocking)
        with pytest.raises(TypeError, match="'token' is for a new client"):
            GossipManager(client, token="")
        with pytest.raises(ValueError, match="channel must have"):
            GossipManager(client, channel="chat*")


async def emit_to(server: Any, *arguments: object) -> None:
    if isinstance(server, socketio.AsyncServer):
        await server.emit(*arguments)
    else:
        await asyncio.to_thread(server.emit, *arguments)


@pytest.mark.long
@pytest.mark.parametrize("kind", [GossipManager, AsyncGossipManager])
async def test_messages_wait_for_a_hung_node_in_the_background_and_arrive_once_and_in_order(kind: type) -> None:
    async with processes.cluster(1) as [node], node.client() as client, asyncio.timeout(DEADLINE):
        server, _ = create_server(manager := kind(node.client_address, timeout=2 * DEADLINE))
        async with client.event.subscribe("socketio/*") as messages:
            for number in range(20):
                if number in (1, 10):
                    node.process.send_signal(signal.SIGSTOP if number == 1 else signal.SIGCONT)
                await emit_to(server, "news", number)
            received: list[int] = []
            while len(received) < 20:
                if event := (await anext(messages)).event:
                    received += event.json()["data"]
        manager.close() if kind is GossipManager else await manager.aclose()
        assert received == list(range(20))


@pytest.mark.long
async def test_the_backlog_is_bounded_and_each_lost_message_is_logged(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_socketio_backlog, "MAX_BACKLOG_BYTES", 25_000)
    async with aclosing(AsyncGossipManager(closed_port(), timeout=DEADLINE)) as manager:
        server, _ = create_server(manager)
        for _ in range(5):
            await server.emit("news", "x" * 10_000)
        assert caplog.text.count("already waiting") == caplog.text.count("cannot publish") == 3
    assert caplog.text.count("cannot publish") == 5


@pytest.mark.parametrize("write_only", [False, True])
def test_an_async_manager_emits_from_one_short_event_loop_after_another(
    write_only: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    lengthen(monkeypatch, managers, "EMIT_TIMEOUT")
    shorten(monkeypatch, managers, "EXIT_TIMEOUT", 0.1)
    config = Config(node_id="late", peer_listen="127.0.0.1:0", client_listen=closed_port())
    client = AsyncClient(config.client_listen, timeout=CALL_TIMEOUT)
    manager = AsyncGossipManager(client, write_only=write_only)
    if not write_only:
        asyncio.run(socketio.AsyncServer(async_mode="asgi", client_manager=manager).emit("news", "lost with its loop"))
    with BlockingNode(config) as node, node.event.subscribe("socketio/*") as messages:
        asyncio.run(eventually(lambda: client.problem is None))
        for number in range(3):
            asyncio.run(manager.emit("news", number))
            while (event := messages.read(DEADLINE).event) is None:
                pass
            assert event.json()["data"] == [number]
        asyncio.run(manager.aclose())
        asyncio.run(client.close())


@pytest.mark.parametrize("ending", ["close", "aclose", "end of the loop"])
def test_the_backlog_is_sent_before_a_manager_ends(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    lengthen(monkeypatch, managers, "EXIT_TIMEOUT")
    address = closed_port()
    node = BlockingNode(Config(node_id="late", peer_listen="127.0.0.1:0", client_listen=address))
    manager: Any = (GossipManager if ending == "close" else AsyncGossipManager)(address, timeout=DEADLINE)

    async def emit() -> None:
        await socketio.AsyncServer(async_mode="asgi", client_manager=manager).emit("news", 1)
        node.start()
        if ending == "aclose":
            await manager.aclose()

    try:
        if ending == "close":
            socketio.Server(async_mode="threading", client_manager=manager).emit("news", 1)
            node.start()
            manager.close()
        else:
            asyncio.run(emit())
            asyncio.run(manager.aclose())
        with node.event.subscribe("socketio/*", retained=True) as messages:
            assert messages.read(DEADLINE).event.json()["data"] == [1]
    finally:
        node.stop()
