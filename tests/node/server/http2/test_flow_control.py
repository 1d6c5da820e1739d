"""The calls of a connection share its windows, and its last response arrives whole."""

import asyncio
import socket
import sys

import pytest

from gossip_grpc import Node
from gossip_grpc.node.server.transport import listeners
from gossip_grpc.node.server.transport.http2 import session
from tests.node.server.http2 import frames
from tests.node.server.http2.frames import (
    GET,
    GOAWAY,
    call,
    connect,
    frame,
    headers,
    message,
    put,
    reset,
    window_update,
)
from tests.support.nodes import config

DEFAULT_WINDOW = 65_535
UPLOAD = message(put(bytes(100_000)))[:16_000]


@pytest.mark.parametrize("end", ["cancelled", "rejected", "rejected inside a frame"])
async def test_unread_requests_never_leave_a_connection_without_a_window(nghttp2, node, monkeypatch, end):
    for name in ("CONNECTION_WINDOW", "MIN_CONNECTION_WINDOW"):
        monkeypatch.setattr(session, name, getattr(session, name) >> 13)
    async with connect(node.client_address) as client:
        for count, stream in enumerate(range(1, 200, 4), 1):
            upload = headers(stream, "Put" if end == "cancelled" else "Absent") + frame(frames.DATA, 0, stream, UPLOAD)
            if end == "cancelled":
                client.send(upload + reset(stream))
            else:
                split = len(upload) - (end != "rejected")
                client.send(upload[:split])
                await client.read_until(lambda count=count: len(client.find(frames.RST_STREAM)) == count)
                client.send(upload[split:])
            client.send(call(stream + 2, "Get", GET))
            assert await client.read_outcome(stream + 2) == "NOT_FOUND"
            granted = sum(int.from_bytes(each.payload) for each in client.find(frames.WINDOW_UPDATE) if not each.stream)
            assert DEFAULT_WINDOW + granted - count * len(UPLOAD) > len(UPLOAD)
            if client.find(GOAWAY):
                assert end == "rejected inside a frame"
                break


async def test_a_small_response_overtakes_large_ones_on_a_slow_connection(engine, node):
    def count_bytes():
        return sum(map(len, client.bodies.values()))

    await node.kv.put("k", bytes(900_000))
    async with connect(node.client_address, handshake=False) as client:
        client.send(frames.MAGIC + frames.window_setting(1 << 20) + call(1, "Get", GET) + call(3, "Get", GET))
        await client.read_until(lambda: len(client.headers) == 2 and count_bytes() == DEFAULT_WINDOW)
        client.send(call(5, "Put", put(key="other")))
        await client.read_until(lambda: 5 in client.headers)
        while not (client.outcomes or client.is_closed):
            goal = count_bytes() + DEFAULT_WINDOW
            client.send(window_update(0, DEFAULT_WINDOW))
            await client.read_until(lambda goal=goal: client.outcomes or count_bytes() == goal)
        assert client.outcomes == {5: "OK"}


@pytest.mark.long
async def test_an_old_connection_stays_until_a_slow_client_has_its_last_response(nghttp2, monkeypatch):
    monkeypatch.setattr(listeners, "KEEPALIVE_TIMEOUT", 2)
    async with Node(config(max_connection_age=0.2)) as node:
        await node.kv.put("k", bytes(900_000))
        async with connect(node.client_address, window=0) as client:
            client.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            client.send(call(1, "Get", GET))
            await client.read_until(lambda: client.find(frames.PING))
            client.send(frame(frames.PING, frames.ACK, 0, client.find(frames.PING)[0].payload))
            while not (client.outcomes or client.is_closed):
                client.send(window_update(1, 1 << 20))  # a closed socket would respond with a reset
                count = len(client.frames)
                await client.read_until(lambda count=count: len(client.frames) > count)
                await asyncio.sleep(0.08)  # the speed of the link
            assert client.outcomes == {1: "OK"}


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the send queue")
async def test_a_ping_that_waits_behind_a_response_does_not_end_a_slow_connection(nghttp2, monkeypatch):
    monkeypatch.setattr(listeners, "KEEPALIVE_TIME", 0.5)
    monkeypatch.setattr(listeners, "KEEPALIVE_TIMEOUT", 2)
    async with Node(config()) as node:
        await node.kv.put("k", bytes(900_000))
        async with connect(node.client_address, window=1 << 20) as client:
            client.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 15)
            client.send(call(1, "Get", GET))
            while not (client.find(frames.PING) or client.is_closed):
                count = len(client.frames)
                await client.read_until(lambda count=count: len(client.frames) > count)
                await asyncio.sleep(0.07)  # the speed of the link
            client.send(call(3, "Put", put()))
            assert (await client.read_outcome(1), await client.read_outcome(3)) == ("OK", "OK")


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits unacknowledged data")
@pytest.mark.parametrize(("keepalive_time", "outcome"), [(60, "OK"), (0.5, "CLOSED")])
async def test_a_response_may_stall_for_as_long_as_a_client_may_be_silent(
    nghttp2, monkeypatch, keepalive_time, outcome
):
    monkeypatch.setattr(listeners, "KEEPALIVE_TIME", keepalive_time)
    monkeypatch.setattr(listeners, "KEEPALIVE_TIMEOUT", 0.5)
    async with Node(config()) as node:
        await node.kv.put("k", bytes(900_000))
        async with connect(node.client_address, window=1 << 20) as client:
            client.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 15)
            client.send(call(1, "Get", GET))
            await asyncio.sleep(3)  # the stall under test
            assert await client.read_outcome(1) == outcome
