"""A client that reads nothing from its socket, as after Ctrl-Z, neither fills a node nor keeps it from stopping."""

import asyncio
import contextlib
import socket
import sys
import tempfile

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.common.platforms.sockets import shut_down_accepted_connections
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node import response_budget
from gossip_grpc.node.server import running_node
from gossip_grpc.node.server.access.closing import ConnectionCloser
from gossip_grpc.node.server.fairness import clients, slow_readers
from gossip_grpc.node.server.transport import listeners
from tests.node.server.http2.conftest import engine  # noqa: F401  a fixture
from tests.node.server.http2.frames import (
    GET,
    MAGIC,
    MAX_WINDOW,
    RawClient,
    call,
    connect,
    window_setting,
    window_update,
)
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE

pytestmark = [pytest.mark.real, pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot list its sockets")]

WATCH = kv_pb2.KeyValueServiceWatchRequest().SerializeToString()
STREAMS = range(1, 41, 2)


@pytest.mark.parametrize("listen", ["127.0.0.1:0", "localhost:0", "unix:{}/node.sock"])
async def test_a_node_stops_although_a_client_has_unread_responses(engine, monkeypatch, listen):  # noqa: F811
    monkeypatch.setattr(listeners, "KEEPALIVE_TIMEOUT", 3600)  # after which Linux would end a TCP connection
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # a short path
        async with Node(config(client_listen=listen.format(folder))) as node:
            await node.kv.put("large", bytes(1 << 20))
            host, _, port = node.client_address.rpartition(":")
            _, writer = await (
                asyncio.open_unix_connection(port) if host == "unix" else asyncio.open_connection(host, port)
            )
            with contextlib.closing(writer):
                writer.write(MAGIC + window_setting(MAX_WINDOW) + window_update(0, 1 << 30))
                writer.writelines(call(stream, "Watch", WATCH) for stream in STREAMS)
                responses = node.running.clients.responses
                await until(lambda: not writer.transport.is_reading() and len(responses.unread) >= len(STREAMS) / 2)
                await asyncio.wait_for(node.stop(), DEADLINE)


def allow_unread_calls(monkeypatch, engine_name, count):
    size = slow_readers.GRPCIO_CALL_BYTES if engine_name == "grpcio" else clients.BATCHED_CALL_BYTES
    monkeypatch.setattr(slow_readers, "MAX_UNREAD_BYTES", count * size)


async def test_the_oldest_of_too_many_small_unread_responses_is_dropped(engine, monkeypatch):  # noqa: F811
    allow_unread_calls(monkeypatch, engine, len(STREAMS))
    monkeypatch.setattr(listeners, "KEEPALIVE_TIMEOUT", 3600)
    async with Node(config()) as node, AsyncClient(node.client_address) as reader:
        await node.kv.put("k", "v")
        async with connect(node.client_address, window=0) as older, connect(node.client_address, window=0) as newer:
            older.send(call(1, "Get", GET))
            await older.read_until(lambda: 1 in older.headers)
            for _ in range(2 * len(STREAMS)):
                assert (await reader.kv.get("k")).value == "v"
            older.send(call(3, "Get", GET))
            await older.read_until(lambda: 3 in older.headers)
            assert (older.outcomes, older.is_closed) == ({}, False), "responses that were read have counted"
            newer.send(b"".join(call(stream, "Get", GET) for stream in STREAMS))
            assert await older.read_outcome(1) in {"RESET", "CLOSED"}
            newer.send(window_setting(65_535))
            assert {await newer.read_outcome(stream) for stream in STREAMS} == {"OK"}


async def test_health_checks_count_towards_the_same_limit(engine, monkeypatch):  # noqa: F811
    allow_unread_calls(monkeypatch, engine, len(STREAMS))
    monkeypatch.setattr(listeners, "KEEPALIVE_TIMEOUT", 3600)
    async with Node(config()) as node:
        await node.kv.put("k", "v")
        async with connect(node.client_address, window=0) as older, connect(node.client_address, window=0) as newer:
            older.send(call(1, "Get", GET))
            await older.read_until(lambda: 1 in older.headers)
            newer.send(b"".join(call(stream, "/grpc.health.v1.Health/Check", b"") for stream in STREAMS))
            assert await older.read_outcome(1) in {"RESET", "CLOSED"}


async def test_the_oldest_of_too_many_watches_that_ended_unread_is_dropped(engine, monkeypatch):  # noqa: F811
    allow_unread_calls(monkeypatch, engine, 4 if engine == "grpcio" else 1)  # where a stream counts as four calls
    monkeypatch.setattr(listeners, "KEEPALIVE_TIMEOUT", 3600)
    monkeypatch.setattr(listeners, "STALLED_STREAM_TIMEOUT", 0.2)
    async with Node(config()) as node:
        await node.kv.put("k", "v")
        async with connect(node.client_address, window=0) as older, connect(node.client_address, window=0) as newer:
            for client in older, newer:
                client.send(call(1, "Watch", b""))
                await client.read_until(lambda: 1 in client.headers)  # noqa: B023
                await until(lambda: not node.running.watchers.count)
            assert await older.read_outcome(1) in {"RESET", "CLOSED"}
            newer.send(window_setting(65_535))
            assert await newer.read_outcome(1) == "RESOURCE_EXHAUSTED"


@pytest.mark.parametrize("engine", ["grpcio"], indirect=True)
async def test_dropped_readers_at_a_unix_socket_are_disconnected_once_they_hold_too_much(engine, monkeypatch):  # noqa: F811
    monkeypatch.setattr(response_budget, "MAX_RESPONSE_BYTES", 1 << 20)
    monkeypatch.setattr(response_budget, "CONTENDED_PATIENCE", 0.1)
    monkeypatch.setattr(running_node, "MAX_UNREAD_BYTES", 1 << 20)
    monkeypatch.setattr(listeners, "KEEPALIVE_TIMEOUT", 3600)

    @contextlib.asynccontextmanager
    async def get_unread(count):
        client = RawClient(*await asyncio.open_unix_connection(path))
        with contextlib.closing(client.writer):
            client.send(MAGIC + window_setting(0) + window_update(0, 1 << 30))
            client.send(b"".join(call(each, "Get", GET, {"user-agent": f"w{each}"}) for each in STREAMS[:count]))
            yield client

    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # a short path
        path = f"{folder}/node.sock"
        async with Node(config(client_listen=f"unix:{path}")) as node, AsyncClient(node.client_address) as reader:
            await node.kv.put("k", bytes(200_000))
            for _ in range(8):  # those that read late no longer count
                async with get_unread(4) as late:
                    await late.read_until(lambda: len(late.headers) == 4)
                    late.send(window_setting(1 << 20))
                    assert {await late.read_outcome(stream) for stream in STREAMS[:4]} == {"OK"}
            async with get_unread(len(STREAMS)) as frozen:
                assert await frozen.read_outcome(1) == "CLOSED"
            assert len((await reader.kv.get("k", timeout=DEADLINE)).value) == 200_000


@pytest.mark.parametrize(("host", "is_ended"), [("127.0.0.1", True), ("::", True), ("127.0.0.2", False)])
def test_only_the_connections_of_the_stopping_listener_are_ended(host, is_ended):
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        clients = [stack.enter_context(socket.create_connection(each.getsockname(), DEADLINE)) for each in servers]
        accepted = [stack.enter_context(each.accept()[0]) for each in servers]
        shut_down_accepted_connections({(host, servers[0].getsockname()[1])})
        for each in accepted:
            with contextlib.suppress(BrokenPipeError):
                each.send(b"x")
        assert [each.recv(1) for each in clients] == [b"" if is_ended else b"x", b"x"]
        socket.create_connection(servers[0].getsockname(), DEADLINE).close()


async def test_closing_a_client_spares_the_applications_connection_from_the_same_port():
    async with Node(config()) as node:
        with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as to_node, socket.socket() as to_server:
            source = ("127.0.0.1", 0)
            node_address = ("127.0.0.1", int(node.client_address.rpartition(":")[2]))
            for each, address in (to_node, node_address), (to_server, server.getsockname()):
                each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                each.settimeout(DEADLINE)
                each.bind(source)
                each.connect(address)
                source = each.getsockname()
            with server.accept()[0] as accepted:
                to_node.sendall(MAGIC + window_setting(MAX_WINDOW))
                await asyncio.to_thread(to_node.recv, 1)  # the node has accepted the connection
                ConnectionCloser(0.0).close_soon(f"ipv4:127.0.0.1:{source[1]}")
                while await asyncio.to_thread(to_node.recv, 1000):
                    pass
                accepted.sendall(b"x")
                assert to_server.recv(1) == b"x"
