"""Both engines respond alike to unusual frames, and end connections by the same rules."""

import asyncio
import gzip
import time
import zlib

import pytest

from gossip_grpc import Node
from gossip_grpc.node.server.transport import listeners
from gossip_grpc.node.server.transport.http2 import connection, lifetime
from gossip_grpc.node.server.transport.http2.limits import read_limits
from tests.node.server.http2.frames import (
    ACK,
    DATA,
    GET,
    GOAWAY,
    MAX_WINDOW,
    PING,
    RST_STREAM,
    call,
    connect,
    data,
    frame,
    headers,
    message,
    put,
    reset,
    window_update,
)
from tests.support.nodes import config, until
from tests.support.processes import cluster

GZIP, PUT = {"grpc-encoding": "gzip"}, message(put())
UNKNOWN_FRAME = frame(99, payload=bytes(15_000))

REQUESTS = {
    "gzip": (GZIP, message(gzip.compress(put()), 1), "OK"),
    "deflate": ({"grpc-encoding": "deflate"}, message(zlib.compress(put()), 1), "OK"),
    "large gzip": (GZIP, message(gzip.compress(put(bytes(500_000))), 1), "OK"),
    "plain message in a gzip call": (GZIP, PUT, "OK"),
    "too large after gzip": (GZIP, message(gzip.compress(bytes(13 << 20)), 1), "RESOURCE_EXHAUSTED"),
    "broken gzip": (GZIP, message(b"not gzip", 1), "INTERNAL"),
    "truncated gzip": (GZIP, message(gzip.compress(put())[:-9], 1), "INTERNAL"),
    "unknown encoding": ({"grpc-encoding": "brotli"}, message(put(), 1), "INTERNAL"),
    "unused unknown encoding": ({"grpc-encoding": "brotli"}, PUT, "INTERNAL"),
    "compressed without an encoding": ({}, message(put(), 1), "INTERNAL"),
    "unknown flag": ({}, message(put(), 2), "INTERNAL"),
    "no message": ({}, b"", "INVALID_ARGUMENT"),
    "two messages": ({}, PUT + PUT, "OK"),
    "half a message": ({}, PUT[:-1], "INTERNAL"),
    "half a prefix": ({}, PUT[:3], "INTERNAL"),
    "no protobuf": ({}, message(b"\xff"), "INVALID_ARGUMENT"),
    "4 GiB announced": ({}, b"\0\xff\xff\xff\xff", "RESOURCE_EXHAUSTED"),
    "unknown method": ({":path": "/no/such"}, PUT, "UNIMPLEMENTED"),
    "GET": ({":method": "GET"}, PUT, "UNKNOWN"),
    "no te": ({"te": None}, PUT, "UNKNOWN"),
    "no content type": ({"content-type": None}, PUT, "OK"),
    "content subtype": ({"content-type": "application/grpc+proto"}, PUT, "OK"),
    "longest timeout": ({"grpc-timeout": "99999999H"}, PUT, "OK"),
    "timeout with too many digits": ({"grpc-timeout": "9" * 400 + "n"}, PUT, "OK"),
    "padded timeout": ({"grpc-timeout": "000000000060 S"}, PUT, "OK"),
    "malformed timeout": ({"grpc-timeout": "soon"}, PUT, "INTERNAL"),
    "zero timeout": ({"grpc-timeout": "0n"}, PUT, "DEADLINE_EXCEEDED"),
    "6 KB of metadata": ({"padding": "x" * 6_000}, PUT, "OK"),
    "20 KB of metadata": ({"padding": "x" * 20_000}, PUT, "RESOURCE_EXHAUSTED"),
    "binary metadata": ({"a-bin": "AA", "b-bin": "AA=="}, PUT, "OK"),
    "broken binary metadata": ({"a-bin": "!"}, PUT, "INTERNAL"),
    "space after a value": ({"name": "value "}, PUT, "RESET"),
    "empty authority": ({":authority": ""}, PUT, "RESET"),
    "path as authority": ({":authority": "/run/node.sock"}, PUT, "RESET"),
    "connection header": ({"connection": "keep-alive"}, PUT, "RESET"),
    "another cluster": ({"gossip-cluster": "other"}, PUT, "FAILED_PRECONDITION"),
}

GRPCIO_DIFFERS = {
    # grpc.aio reports a broken message as the end of the requests, so the handler sees an empty request.
    **dict.fromkeys(("unknown flag", "half a message", "half a prefix"), "INVALID_ARGUMENT"),
    **dict.fromkeys(("GET", "no te"), "RESET"),  # without a reason
    # RFC 9113 forbids these, and ngh2 has no option to allow them.
    **dict.fromkeys(("space after a value", "empty authority", "path as authority", "connection header"), "OK"),
}


@pytest.fixture
async def client(engine, node):
    async with connect(node.client_address, window=1 << 20) as client:
        yield client


@pytest.mark.parametrize("case", REQUESTS)
async def test_an_unusual_request_gets_its_status_and_keeps_the_connection(client, engine, case):
    extra, body, expected = REQUESTS[case]
    if engine == "grpcio":
        expected = GRPCIO_DIFFERS.get(case, expected)
    client.send(headers(1, "Put", extra) + data(1, body))
    assert await client.read_outcome(1) == expected
    client.send(call(3, "Get", GET))
    assert await client.read_outcome(3) == ("OK" if expected == "OK" else "NOT_FOUND")


@pytest.mark.parametrize(
    "extra",
    [
        {":method": "GET", ":path": "/readyz", "te": None, "content-type": None},
        {"te": None, "content-type": "application/json"},
        {"content-type": "application/json"},
        {"te": None, "content-type": "application/grpc-web"},
        {":method": "HEAD", "padding": "x" * 20_000},
    ],
)
async def test_a_request_that_is_not_grpc_gets_an_http_error(nghttp2, node, extra):
    async with connect(node.client_address) as client:
        client.send(headers(1, "Put", extra) + data(1, b'{"key": "k"}'))
        await client.read_outcome(1)
        assert client.headers[1][":status"] == "415"


SET_TAGS = "/gossip.v1.ClusterService/SetTags"


@pytest.mark.parametrize("ending", [reset(1), data(1, b""), data(1, PUT[:3])], ids=["cancelled", "absent", "truncated"])
async def test_a_write_whose_request_never_arrives_changes_nothing(engine, node, client, ending):
    await node.set_tags({"role": "db"})
    client.send(headers(1, SET_TAGS))
    await asyncio.sleep(0.1)  # the handler waits for the request
    client.send(ending)
    await asyncio.sleep(0.1)
    assert (await node.members())[0].tags == {"role": "db"}
    client.send(call(3, SET_TAGS, b""))
    assert await client.read_outcome(3) == "OK"
    assert (await node.members())[0].tags == {}


@pytest.mark.parametrize("method", ["List", "/grpc.health.v1.Health/Check"])
async def test_a_read_needs_no_message(client, method):
    client.send(headers(1, method) + data(1, b""))
    assert await client.read_outcome(1) == "OK"


async def test_an_empty_message_may_be_flagged_as_compressed(client):
    client.send(headers(1, "List", GZIP) + data(1, message(b"", 1)))
    assert await client.read_outcome(1) == "OK"


async def test_a_request_may_arrive_byte_by_byte(client):
    for byte in headers(1, "Put") + b"".join(frame(DATA, 0, 1, bytes([byte])) for byte in PUT) + data(1, b""):
        client.send(bytes([byte]))
        await asyncio.sleep(0.001)
    assert await client.read_outcome(1) == "OK"
    assert client.headers[1]["grpc-accept-encoding"] == "identity, deflate, gzip"


async def test_a_finished_call_frees_its_stream_although_the_client_has_not_half_closed(client):
    client.send(headers(1, "Put") + data(1, PUT, is_last=False))
    await client.read_until(lambda: client.find(RST_STREAM))
    assert (client.outcomes, client.find(RST_STREAM)[0].payload) == ({1: "OK"}, bytes(4))


@pytest.mark.parametrize("window", [0, 65_535])
@pytest.mark.parametrize("end", ["deadline", "reset", "disconnect"])
async def test_a_watch_is_freed_when_its_call_ends(engine, node, end, window):
    def count_streams():
        return sum(each.streams for each in node.running.clients.list_busiest())

    async with connect(node.client_address, window=window) as client:
        client.send(call(1, "Watch", b"", {"grpc-timeout": "1S" if end == "deadline" else None}))
        await client.read_until(lambda: client.headers or client.outcomes)
        if end == "deadline":
            assert await client.read_outcome(1) in ("DEADLINE_EXCEEDED", "RESET")
        else:
            assert count_streams() == 1
            client.send(reset(1)) if end == "reset" else client.writer.close()
        await until(lambda: not count_streams())


async def test_a_response_waits_for_its_own_window_only(engine, node):
    await node.kv.put("k", bytes(500_000))
    async with connect(node.client_address, window=1_000) as client:
        client.send(call(1, "Get", GET) + call(3, "Put", put(key="other")))
        await client.read_until(lambda: client.outcomes and len(client.bodies[1]) >= 1_000)
        assert (client.outcomes, len(client.bodies[1])) == ({3: "OK"}, 1_000)
        client.send(window_update(1, 600_000))
        assert await client.read_outcome(1) == "OK"
        assert bytes(500_000) in client.bodies[1]


async def test_a_connection_with_much_input_lets_the_calls_of_others_pass(nghttp2, node, monkeypatch):
    monkeypatch.setattr(connection, "READ_SLICE", 0)
    monkeypatch.setattr(connection, "READ_PAUSE", 0.05)
    async with connect(node.client_address) as noisy, connect(node.client_address) as quiet:
        noisy.send(call(3, "Get", GET) + UNKNOWN_FRAME * 3 + call(5, "Put", put(b"noisy")))
        await noisy.read_outcome(3)
        quiet.send(call(1, "Put", put(b"quiet")))
        assert [await quiet.read_outcome(1), await noisy.read_outcome(5)] == ["OK", "OK"]
    assert (await node.kv.get("k")).value == b"noisy"


async def test_a_connection_whose_socket_is_full_is_read_only_up_to_a_limit(nghttp2, node):
    async with connect(node.client_address) as client:
        [accepted] = node._servers._open[0].group.connections  # noqa: SLF001  the kernel would buffer megabytes
        accepted.pause_writing()
        client.send(call(1, "Put", put(b"early")) + UNKNOWN_FRAME * 60 + call(3, "Put", put(b"late")))
        await until(lambda: node.engine.store.live_count)
        await asyncio.sleep(0.3)  # long enough to read everything
        assert (await node.kv.get("k")).value == b"early"
        accepted.resume_writing()
        assert await client.read_outcome(3) == "OK"


async def test_a_client_that_pings_too_often_is_disconnected(client):
    client.send(frame(PING, payload=bytes(8)) * 5)
    await client.read_until()
    assert client.find(GOAWAY)[0].payload.endswith(b"too_many_pings")


async def test_a_client_may_ping_after_each_response(client):
    for count, stream in enumerate(range(1, 20, 2), 1):
        client.send(call(stream, "Put", put()))
        assert await client.read_outcome(stream) == "OK"
        client.send(frame(PING, payload=bytes(8)))
        await client.read_until(lambda count=count: len(client.find(PING, ACK)) == count)
    assert not client.is_closed


async def test_a_client_may_ping_after_each_part_of_a_long_response(engine, node):
    await node.kv.put("k", bytes(100_000))
    async with connect(node.client_address, window=1_000) as client:
        client.send(call(1, "Get", GET))
        for size in range(1_000, 10_000, 1_000):
            await client.read_until(lambda size=size: len(client.bodies[1]) == size)
            assert not client.is_closed
            client.send(frame(PING, payload=bytes(8)) + window_update(1, 1_000))


async def test_a_connection_without_a_handshake_is_closed(engine, monkeypatch):
    monkeypatch.setattr(listeners, "HANDSHAKE_TIMEOUT", 0.1)
    monkeypatch.setattr(listeners, "KEEPALIVE_TIME", 3600)
    async with Node(config()) as node, connect(node.client_address, handshake=False) as client:
        await client.wait_closed()


@pytest.mark.long
async def test_a_daemon_keeps_the_documented_times_of_its_connections(engine):
    async def measure_lifetime(handshake):
        begun = time.monotonic()
        async with connect(node.client_address, handshake=handshake) as client:
            await client.wait_closed()
        return time.monotonic() - begun

    async def ping_each_second():
        async with connect(node.client_address) as client:
            for count in range(1, 11):
                client.send(frame(PING, payload=bytes(8)))
                await client.read_until(lambda count=count: len(client.find(PING, ACK)) == count)
                assert not client.is_closed
                await asyncio.sleep(1)  # the ping interval under test

    async with cluster(1) as [node]:
        unopened, silent, _ = await asyncio.gather(measure_lifetime(False), measure_lifetime(True), ping_each_second())
    assert 9.5 < unopened < 20
    assert 29.5 < silent < 50
    assert [line for line in node.log if line["level"] == "error"] + node.other == []


@pytest.mark.long
async def test_a_connection_stays_while_its_client_responds_to_pings_even_if_the_node_stalls(engine, monkeypatch):
    monkeypatch.setattr(listeners, "KEEPALIVE_TIME", 0.1)
    monkeypatch.setattr(listeners, "KEEPALIVE_TIMEOUT", 1)
    async with Node(config()) as node, connect(node.client_address) as client:
        for count, stall in enumerate((0, 2.5, 0), 1):
            await client.read_until(lambda count=count: len(client.find(PING)) == count)
            assert not client.is_closed
            client.send(frame(PING, ACK, 0, client.find(PING)[-1].payload))
            time.sleep(stall)  # noqa: ASYNC251  stalls the node
        await client.read_until()


def test_after_a_stall_the_node_reads_once_more_before_it_blames_a_client():
    """Uvloop runs its timers before it reads its sockets."""
    timeouts = lifetime.Lifetime(read_limits(listeners.client_options(config())), 0.0)
    timeouts.on_established()
    assert timeouts.take_action(timeouts.due) is lifetime.Action.PING
    assert timeouts.take_action(timeouts.due + 5) is None
    assert timeouts.take_action(timeouts.due + 5) is lifetime.Action.CLOSE


@pytest.mark.parametrize(
    ("delivered", "closed_at"),
    [
        pytest.param([100, 100], 30, id="dead"),
        pytest.param([100, 200, 300, 300], 50, id="dies while the ping is queued"),
        pytest.param([1_000, 1_500], 30, id="hung, but its kernel acknowledges"),
        pytest.param([100, 900, 1_500, 2_000], 50, id="hung behind a slow link"),
    ],
)
def test_only_progress_of_the_output_before_a_ping_extends_its_timeout(delivered, closed_at):
    timeouts = lifetime.Lifetime(read_limits(listeners.client_options(config())), 0.0)
    timeouts.on_established()
    actions = {}
    for checks, count in enumerate(delivered, 1):
        now = timeouts.due
        timeouts.record_output(now, 1_000 * checks, count)
        actions[timeouts.take_action(now)] = now
    assert (actions[lifetime.Action.PING], actions[lifetime.Action.CLOSE]) == (20, closed_at)


async def test_an_old_connection_serves_the_calls_that_cross_its_goaway(engine):
    async with Node(config(max_connection_age=0.5)) as node, connect(node.client_address) as client:
        await node.wait_ready()
        await client.read_until(lambda: client.find(GOAWAY) and client.find(PING))
        client.send(headers(1, "Put") + frame(PING, ACK, 0, client.find(PING)[0].payload))
        await client.read_until(lambda: len(client.find(GOAWAY)) == 2)
        assert [int.from_bytes(each.payload[:4]) for each in client.find(GOAWAY)] == [MAX_WINDOW, 1]
        client.send(data(1, PUT))
        await client.read_until()
        assert client.outcomes == {1: "OK"}


async def test_a_client_cannot_keep_an_old_connection_by_ignoring_its_goaway(nghttp2, monkeypatch):
    monkeypatch.setattr(lifetime, "DRAIN_TIMEOUT", 0.1)
    async with Node(config(max_connection_age=0.1)) as node, connect(node.client_address) as client:
        await client.read_until()
        assert len(client.find(GOAWAY)) == 2
