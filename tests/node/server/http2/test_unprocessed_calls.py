"""A call that the node reports as unprocessed has never run, and neither does one that was given up during a stall."""

import asyncio
import itertools
import re
import socket
import sys
import time

import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import pipeline_pb2
from gossip_grpc.node.server.transport import pipeline, stalls
from gossip_grpc.node.server.transport.http2 import connection, session
from gossip_grpc.node.web import calls
from tests.node.server.http2.frames import (
    ACK,
    GOAWAY,
    KV,
    PING,
    call,
    connect,
    data,
    frame,
    headers,
    message,
    put,
    reset,
)
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE


def find_connection(node):
    [accepted] = node._servers._open[0].group.connections  # noqa: SLF001  the kernel would buffer megabytes
    return accepted


async def list_keys(node):
    return {entry.key async for entry in node.kv.list()}


def stall():
    time.sleep(stalls.MIN_STALL + 0.05)


@pytest.mark.parametrize("end", ["age", "stop", "pings"])
async def test_in_any_order_of_events_no_call_beyond_a_goaway_has_run(nghttp2, node, end):
    """A call follows each event. The socket is full from `block` to `unblock`, or to the end."""
    orders = [each for each in itertools.permutations(["block", "drain", "end", "unblock"]) if each[0] != "unblock"]
    refused = 0
    for number, order in enumerate(orders):
        async with connect(node.client_address) as client:
            accepted, streams = find_connection(node), []
            events = {
                "block": accepted.pause_writing,
                "unblock": accepted.resume_writing,
                "drain": accepted.drain,
                "end": {
                    "age": lambda accepted=accepted: accepted._session.refuse_calls(),  # noqa: SLF001  as after 20 s
                    "stop": accepted.end_drain,
                    "pings": lambda accepted=accepted: accepted.data_received(frame(PING, payload=bytes(8)) * 5),
                }[end],
            }
            for event, stream in zip(order, itertools.count(3, 2)):
                if accepted._session is not None:  # noqa: SLF001
                    events[event]()
                    accepted.data_received(call(stream, "Put", put(key=f"{number}/{stream}")))
                    streams.append(stream)
                await asyncio.sleep(0.005)
            accepted.resume_writing()
            accepted.drain()
            accepted.end_drain()
            await client.read_until()
            last = min((int.from_bytes(each.payload[:4]) for each in client.find(GOAWAY)), default=99)
            unprocessed = {f"{number}/{stream}" for stream in streams if stream > last}
            assert not unprocessed & await list_keys(node), order
            refused += len(unprocessed)
    assert refused
    assert await list_keys(node)


async def test_the_calls_of_a_full_connection_end_with_the_stop_of_the_node(nghttp2):
    async with Node(config()) as node, connect(node.client_address) as client:
        accepted = find_connection(node)
        client.send(call(1, "Put", put(key="early")))
        await client.read_outcome(1)
        accepted.pause_writing()
        await node.stop()
        await client.read_until()
        assert all(int.from_bytes(each.payload[:4]) >= 1 for each in client.find(GOAWAY))


@pytest.mark.parametrize("kind", ["batched", "with its own handler"])
async def test_after_a_stall_a_call_waits_for_cancellations_that_are_still_on_their_way(
    nghttp2, node, monkeypatch, kind
):
    monkeypatch.setattr(session, "CATCH_UP_TIMEOUT", 60)
    size = 1 if kind == "batched" else 20_000
    async with connect(node.client_address) as client:
        client.send(call(1, "Put", put(bytes(size), "given up")) + call(3, "Put", put(bytes(size), "awaited")))
        stall()
        await client.read_until(lambda: client.find(PING) or client.outcomes)
        await asyncio.sleep(2 * stalls.CATCH_UP_PAUSE)  # a slow link
        client.send(reset(1) + frame(PING, ACK, 0, client.find(PING)[0].payload))
        assert await client.read_outcome(3) == "OK"
    assert await list_keys(node) == {"awaited"}


async def test_a_client_that_does_not_respond_to_that_ping_is_served_later(nghttp2, node, monkeypatch):
    monkeypatch.setattr(session, "CATCH_UP_TIMEOUT", 0.05)
    async with connect(node.client_address) as client:
        client.send(call(1, "Put", put()))
        stall()
        assert await client.read_outcome(1) == "OK"
        assert client.find(PING)


@pytest.mark.parametrize("size", [1, 20_000], ids=["batched", "with its own handler"])
async def test_a_queued_call_does_not_start_after_its_deadline(nghttp2, node, monkeypatch, size):
    monkeypatch.setattr(connection, "READ_SLICE", 60)
    async with connect(node.client_address) as client:
        find_connection(node).data_received(call(1, "Put", put(bytes(size)), {"grpc-timeout": "20m"}))
        time.sleep(0.05)  # noqa: ASYNC251  too short for a stall
        assert await client.read_outcome(1) == "DEADLINE_EXCEEDED"
    assert not await list_keys(node)


@pytest.mark.parametrize("max_open_calls", [1, 1000])
async def test_after_a_stall_a_pipelined_call_waits_for_its_cancellation(engine, node, monkeypatch, max_open_calls):
    monkeypatch.setattr(pipeline, "MAX_OPEN_CALLS", max_open_calls)

    def send(**fields):
        request = pipeline_pb2.PipelineServiceCallRequest(**fields).SerializeToString()
        client.send(data(1, message(request), is_last=False))

    async with connect(node.client_address) as client:
        client.send(headers(1, "/gossip.v1.PipelineService/Call"))
        await client.read_until(lambda: client.bodies)
        for number in 1, 2:
            send(calls=[{"id": number, "method": KV + "Put", "request": put(key=str(number))}])
        for _ in range(20):
            send()
        send(cancelled_ids=[1])
        stall()
        await until(lambda: node.engine.store.live_count)
    assert await list_keys(node) == {"2"}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports when a request has arrived")
async def test_after_a_stall_an_http_call_runs_only_if_its_client_still_waits(node, monkeypatch):
    def send(*keys):
        sock = socket.create_connection(node.http_address.split(":"), DEADLINE)
        for body in (put(key=key) for key in keys):
            head = f"POST {KV}Put HTTP/1.1\r\nhost: a\r\ncontent-type: application/proto\r\ncontent-length: {len(body)}"
            sock.sendall(f"{head}\r\n\r\n".encode() + body)
        return sock

    monkeypatch.setattr(calls, "ABANDONED_AFTER", stalls.MIN_STALL / 2)
    send("given up").close()
    with send("half-closed", "pipelined") as first, send("awaited") as second:
        first.shutdown(socket.SHUT_WR)
        stall()
        assert (await asyncio.to_thread(second.recv, 1000)).startswith(b"HTTP/1.1 200")
        with first.makefile("rb") as responses:
            received = await asyncio.to_thread(responses.read)
    assert re.findall(rb"H*TTP/1.1 \d+", received) == [b"HTTP/1.1 200"] * 2
    assert await list_keys(node) == {"half-closed", "pipelined", "awaited"}
