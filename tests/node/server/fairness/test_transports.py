"""Every way to call a node goes through the fair queue, and a flood harms only its own client."""

# ruff: noqa: SLF001  the queue is stopped from inside, because a real flood would make these tests depend on time

import asyncio
import json
import threading
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc
import pytest
from google.rpc.status_pb2 import Status

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import kv_pb2, pipeline_pb2
from gossip_grpc.node.memory_budget import Use
from gossip_grpc.node.server.fairness import clients, fair_queue
from gossip_grpc.node.server.transport.deadlines import CALL_RESOLUTION
from gossip_grpc.node.server.transport.statuses import reason_of
from gossip_grpc.node.web import calls, http, wire_formats
from tests.node.server.test_errors import told_by
from tests.node.web.test_http import ask
from tests.support.budgets import count_held_bytes, limit_calls
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE
from tests.support.timing import shorten

KV = "/gossip.v1.KeyValueService/"
PUT = kv_pb2.KeyValueServicePutRequest(key="k", value={"text": "v"})
PUT_JSON = json.dumps({"key": "k", "value": {"text": "v"}}).encode()
NOISY, GOOD = ((("gossip-client", f"name={name}&library=gossip-grpc-go/1"),) for name in ("noisy", "good"))
STOCK = (("gossip-client", "name=stock"),)


@pytest.fixture
async def channel(node):
    """One connection for all clients, as behind a multiplexing proxy."""
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        yield channel


def find(node, name):
    return next(client for client in node.running.clients.list_busiest() if client.identity.name == name)


def list_keys(channel, metadata):
    return channel.unary_unary(KV + "List")(b"", metadata=metadata, timeout=DEADLINE)


def headers(metadata):
    return {"content-type": "application/json", **dict(metadata)}


@asynccontextmanager
async def stalled(node, client, monkeypatch):
    """Put a client far ahead of the others, and start no slice until the end of the block."""
    queue = node.running.clients.queue
    monkeypatch.setattr(queue, "_clock", lambda: 0.0)
    await until(lambda: not queue._is_scheduled)
    queue._is_scheduled = True
    client.flow.used += 1
    yield
    queue._start_slice()


async def open_pipeline(channel, metadata):
    call = channel.stream_stream("/gossip.v1.PipelineService/Call")(metadata=metadata, timeout=DEADLINE)
    await call.read()
    return call


def pipelined_puts(*ids, **fields):
    puts = [{"id": each, "method": KV + "Put", "request": PUT.SerializeToString(), **fields} for each in ids]
    return pipeline_pb2.PipelineServiceCallRequest(calls=puts).SerializeToString()


CALLS = {
    "unary": lambda node, channel: list_keys(channel, NOISY),
    "watch": lambda node, channel: channel.unary_stream(KV + "Watch")(b"", metadata=NOISY).read(),
    "upload": lambda node, channel: channel.stream_unary(KV + "PutMany")(iter(()), metadata=NOISY),
    "health": lambda node, channel: channel.unary_unary("/grpc.health.v1.Health/Check")(b"", metadata=NOISY),
}


@pytest.mark.parametrize("kind", CALLS)
async def test_a_grpc_call_waits_for_its_own_clients_turn_only(node, channel, monkeypatch, kind):
    await list_keys(channel, NOISY)
    async with stalled(node, noisy := find(node, "noisy"), monkeypatch):
        call = asyncio.ensure_future(CALLS[kind](node, channel))
        await until(lambda: noisy.flow.waiting)
        await list_keys(channel, GOOD)
        assert not call.done()
    await call


async def test_a_request_that_never_arrives_ends_its_call(monkeypatch):
    shorten(monkeypatch, "gossip_grpc.node.server.access.admission.REQUEST_READ_TIMEOUT", 0.05)
    async with Node(config()) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="has not arrived"):
            await channel.stream_stream(KV + "Get")(timeout=DEADLINE).read()


async def test_queued_calls_hold_no_room_for_bodies_that_another_connection_of_the_client_needs(
    node, channel, monkeypatch
):
    put = PUT.SerializeToString()
    await list_keys(channel, NOISY)
    async with stalled(node, noisy := find(node, "noisy"), monkeypatch):
        flood = [channel.unary_unary(KV + "Put")(put, metadata=NOISY) for _ in range(32)]
        await until(lambda: noisy.calls > len(flood) and not noisy.held[Use.BODIES])
        assert not any(call.done() for call in flood)
    await asyncio.gather(*flood)


@pytest.mark.parametrize("path", [KV + "List", "/sd/prometheus", "/metrics"])
async def test_an_http_request_waits_for_its_turn_unless_it_is_a_probe(node, monkeypatch, path):
    def call(metadata):
        method, body = ("GET", None) if path == "/metrics" else ("POST", b"{}")
        return ask(node.http_address, path, method=method, body=body, headers=headers(metadata))

    await call(NOISY)
    async with stalled(node, noisy := find(node, "noisy"), monkeypatch):
        waiting = asyncio.create_task(call(NOISY))
        await until(lambda: noisy.flow.waiting)
        assert (await call(GOOD)).status == 200
        assert (await ask(node.http_address, "/livez", headers=headers(NOISY))).status == 200
        assert not waiting.done()
    assert (await waiting).status == 200


async def send_http(node, path, body, extra=""):
    reader, writer = await asyncio.open_connection(*node.http_address.split(":"))
    head = (
        f"POST {path} HTTP/1.1\r\nhost: a\r\ngossip-client: {NOISY[0][1]}\r\ncontent-type: application/json\r\n{extra}"
    )
    writer.write(f"{head}content-length: {len(body)}\r\n\r\n".encode() + body)
    return reader, writer


async def test_the_responses_of_an_http_watch_take_turns(node, monkeypatch):
    reader, writer = await send_http(node, KV + "Watch", b"{}")
    await reader.readuntil(b"CURRENT")
    async with stalled(node, noisy := find(node, "noisy"), monkeypatch):
        await node.kv.put("news", "v")
        await until(lambda: noisy.flow.waiting)
    await reader.readuntil(b"news")
    assert noisy.streams == 1
    writer.close()


@pytest.mark.parametrize("how", ["deadline", "disconnect"])
async def test_an_http_call_whose_caller_has_given_up_is_dropped(node, monkeypatch, how):
    if how == "disconnect":
        monkeypatch.setattr(calls, "ABANDONED_AFTER", 0.0)
    await ask(node.http_address, "/metrics", headers=headers(NOISY))
    async with stalled(node, noisy := find(node, "noisy"), monkeypatch):
        reader, writer = await send_http(node, KV + "Put", PUT_JSON, "connect-timeout-ms: 1\r\n" * (how == "deadline"))
        if how == "disconnect":
            writer.write_eof()
        await until(lambda: noisy.flow.waiting)
        await asyncio.sleep(0.01)
    assert b" 504 " in await reader.readline()
    assert await node.kv.get("k", default=None) is None
    writer.close()


async def test_a_slow_upload_does_not_count_as_time_in_the_queue(node, monkeypatch):
    clock = [0.0]
    for module in (calls, http):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock[0], time=lambda: clock[0]))
    monkeypatch.setattr(http.HttpExchange, "is_closed_by_client", True)
    reader, writer = await asyncio.open_connection(*node.http_address.split(":"))
    head = f"POST {KV}Put HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-type: application/json\r\n"
    writer.write(f"{head}content-length: {len(PUT_JSON)}\r\n\r\n".encode())
    assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
    clock[0] += 2 * calls.ABANDONED_AFTER
    writer.write(PUT_JSON)
    assert b" 200 " in await reader.readline()
    writer.close()


async def test_a_page_of_500_keys_shows_no_half_of_a_batch(node):
    keys = [f"flags/{number}" for number in range(499)]
    await node.kv.put_many(dict.fromkeys(keys, "0"))

    async def replace_flags():
        for version in range(1, 20):
            await node.kv.put_many(dict.fromkeys(keys, str(version)))

    writing = asyncio.create_task(replace_flags())
    while not writing.done():
        assert len({entry.value async for entry in node.kv.list("flags/")}) == 1
        await asyncio.sleep(0)  # lets the writer run, because a single page need not yield
    await writing


async def test_one_thread_at_a_time_decodes_large_json(node, monkeypatch):
    release, begun, decode = threading.Event(), [], wire_formats.from_json

    def decode_slowly(*arguments, **options):
        begun.append(release.is_set())
        release.wait(DEADLINE)
        return decode(*arguments, **options)

    monkeypatch.setattr(wire_formats, "from_json", decode_slowly)
    for module in (calls, wire_formats):
        monkeypatch.setattr(module, "THREAD_DECODE_MIN_BYTES", 1)
    connections = [await send_http(node, KV + "Put", PUT_JSON) for _ in range(3)]
    await until(lambda: begun and find(node, "noisy").calls == 3)
    await ask(node.http_address, "/livez")  # time for further threads to begin
    release.set()
    for reader, writer in connections:
        assert b" 200 " in await reader.readline()
        writer.close()
    assert begun == [False, True, True]


async def test_a_grpc_call_whose_caller_has_given_up_is_dropped(node, channel, monkeypatch):
    await list_keys(channel, NOISY)
    async with stalled(node, noisy := find(node, "noisy"), monkeypatch):
        call = channel.unary_unary(KV + "Put")(PUT.SerializeToString(), metadata=NOISY)
        await until(lambda: noisy.flow.waiting)
        call.cancel()
        await until(lambda: not noisy.lanes)
    assert await node.kv.get("k", default=None) is None
    assert count_held_bytes(node) == 0


async def test_pipelined_calls_take_turns_and_expire_while_they_wait(node, channel, monkeypatch):
    pipeline = await open_pipeline(channel, NOISY)
    noisy, queue = find(node, "noisy"), node.running.clients.queue
    [lane] = [lane.flow for (_, name), lane in noisy.lanes.items() if name == "pipelined"]
    wait_for_turn, held = queue._wait_for_turn, asyncio.Event()
    monkeypatch.setattr(queue, "_admit_directly", lambda _: False)
    monkeypatch.setattr(
        queue,
        "_wait_for_turn",
        lambda flow, rank: held.wait().__await__() if flow is lane else wait_for_turn(flow, rank),
    )
    await pipeline.write(pipelined_puts(1, 2, timeout_ms=1))
    await until(lambda: noisy.calls == 3)
    await asyncio.sleep(2 * CALL_RESOLUTION)  # a call may outlive its deadline by that resolution
    held.set()
    await pipeline.done_writing()
    assert await pipeline.read() is grpc.aio.EOF
    assert await node.kv.get("k", default=None) is None


async def test_a_pipeline_worker_gives_way_when_its_slice_is_used(node, channel, monkeypatch):
    pipeline, seen = await open_pipeline(channel, NOISY), set()
    monkeypatch.setattr(node.running.clients.queue, "_clock", lambda: node.engine.store.live_count * fair_queue.SLICE)
    puts = [kv_pb2.KeyValueServicePutRequest(key=f"k{number}", value={"text": "v"}) for number in range(20)]
    frame = [{"id": n, "method": KV + "Put", "request": put.SerializeToString()} for n, put in enumerate(puts)]
    before = node.engine.store.live_count
    writing = asyncio.create_task(
        pipeline.write(pipeline_pb2.PipelineServiceCallRequest(calls=frame).SerializeToString())
    )
    while before + 20 not in seen:
        seen.add(node.engine.store.live_count)
        await asyncio.sleep(0)
    await writing
    assert len(seen) >= 10


@pytest.mark.parametrize("flooder", [NOISY, STOCK])
async def test_beyond_its_share_only_the_flooding_client_is_rejected(node, channel, monkeypatch, flooder):
    await list_keys(channel, flooder)
    noisy = node.running.clients.list_busiest()[0]
    limit_calls(node, 4 << 20)
    async with stalled(node, noisy, monkeypatch):
        flood = [asyncio.ensure_future(list_keys(channel, flooder)) for _ in range(200)]
        await until(lambda: noisy.calls > len(flood))
        assert 0 < noisy.held[Use.CALLS] < 2 << 20
        await list_keys(channel, GOOD)
    errors = [each for each in await asyncio.gather(*flood, return_exceptions=True) if isinstance(each, Exception)]
    assert {told_by(error).reason for error in errors} == {"QUEUE_LIMIT"}
    assert "of the node's 4 MiB of memory for calls" in errors[0].details()
    assert (noisy.rejections, find(node, "good").rejections) == (len(errors), 0)
    await list_keys(channel, flooder)
    await until(lambda: count_held_bytes(node) == 0)


async def test_a_full_budget_rejects_calls_but_no_deletes(node, channel):
    pipeline, budget = await open_pipeline(channel, NOISY), node.running.budget
    for use in Use.CALLS, Use.BODIES, Use.WAITS:
        budget.add_bytes(use, budget.capacity)
    delete = kv_pb2.KeyValueServiceDeleteRequest(key="k").SerializeToString()
    deleting = pipeline_pb2.PipelineServiceCallRequest(calls=[{"id": 3, "method": KV + "Delete", "request": delete}])
    await pipeline.write(pipelined_puts(1, 2) + deleting.SerializeToString())
    answers = []
    while len(answers) < 3:
        answers += pipeline_pb2.PipelineServiceCallResponse.FromString(await pipeline.read()).answers
    assert [reason_of(Status.FromString(answer.status)) for answer in answers[:2]] == ["QUEUE_LIMIT"] * 2
    assert not answers[2].HasField("status")
    answer = await ask(node.http_address, KV + "Put", method="POST", body=PUT_JSON, headers=headers(NOISY))
    assert (answer.status, answer.headers["retry-after"]) == (429, "1")
    assert await node.kv.get("k", default=None) is None
    await channel.unary_unary(KV + "Delete")(delete, metadata=NOISY, timeout=DEADLINE)
    answer = await ask(node.http_address, KV + "Delete", method="POST", body=b'{"key": "k"}', headers=headers(NOISY))
    assert answer.status == 200


async def test_large_requests_wait_unread_for_room_and_delay_no_other_client(node, channel, monkeypatch):
    large = kv_pb2.KeyValueServicePutRequest(key="k", value={"text": "v" * 1_000_000}).SerializeToString()
    await list_keys(channel, STOCK)
    node.running.clients.max_receive_bytes = 3 << 20
    limit_calls(node, 100 << 20)
    async with stalled(node, stock := find(node, "stock"), monkeypatch):
        flood = [channel.unary_unary(KV + "Put")(large, metadata=STOCK, timeout=DEADLINE) for _ in range(40)]
        await until(lambda: stock.calls > len(flood) and len(node.running.clients.bodies) >= 20)
        assert stock.held[Use.BODIES] < 50 << 20
        await channel.unary_unary(KV + "Put")(large, metadata=GOOD, timeout=DEADLINE)
    await asyncio.gather(*flood)
    await until(lambda: count_held_bytes(node) == 0)


async def test_concurrent_rejections_are_held_back_but_not_beyond_their_deadlines(tmp_path, monkeypatch):
    (access := tmp_path / "access.toml").write_text('[[client]]\nanyone = true\nrole = "read"\n')
    monkeypatch.setattr(clients, "REJECTION_DELAY", 3600)
    monkeypatch.setattr(clients, "MAX_REJECTION_DELAY", 3600)
    wrong = (*NOISY, ("authorization", "Bearer wrong"))
    async with Node(config(access_file=str(access))) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        flood = [list_keys(channel, wrong) for _ in range(5)]
        await list_keys(channel, GOOD)
        await until(lambda: sum(each.held_rejections for each in node.running.clients.list_busiest()) == 5)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary(KV + "List")(b"", metadata=wrong, timeout=2)
        assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED
        assert not any(call.done() for call in flood)


@pytest.mark.long
async def test_thousands_of_new_calls_wait_for_a_busy_event_loop(node):
    channels = [grpc.insecure_channel(node.client_address, [("grpc.use_local_subchannel_pool", 1)]) for _ in range(2)]
    methods = [channel.unary_unary(KV + "List") for channel in channels]
    for method in methods:
        await asyncio.to_thread(method, b"")
    # The node's event loop stands still while this one starts the calls.
    flood = [method.future(b"", timeout=DEADLINE) for _ in range(900) for method in methods]
    time.sleep(31)  # noqa: ASYNC251  by default, gRPC cancels the calls that have waited for 30 s
    codes = await asyncio.to_thread(lambda: {call.code() for call in flood})
    for channel in channels:
        channel.close()
    assert codes == {grpc.StatusCode.OK}
