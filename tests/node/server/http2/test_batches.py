"""The nghttp2 engine batches small unary calls, and each of them still behaves as a call of its own."""

import asyncio
import contextlib
import threading

import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.server.fairness import fair_queue
from gossip_grpc.node.server.transport import stalls
from gossip_grpc.node.server.transport.http2 import dispatch
from gossip_grpc.node.storage import schema
from gossip_grpc.node.storage.group_commit import GroupCommit
from tests.node.server.http2.frames import GET, call, connect, data, headers, message, put, reset
from tests.support.budgets import count_held_bytes
from tests.support.nodes import config, failing_disks, until
from tests.support.processes import DEADLINE


@pytest.fixture
async def node(nghttp2, tmp_path, monkeypatch):
    monkeypatch.setattr(fair_queue, "create_work_clock", lambda: lambda: 0.0)  # a busy machine would split the batches
    monkeypatch.setattr(stalls, "MIN_STALL", DEADLINE)  # and so would the pause after a stall
    async with Node(config(data_dir=str(tmp_path))) as node:
        await node.kv.put("k", "v")
        yield node


@pytest.fixture
async def client(node):
    async with connect(node.client_address) as client:
        yield client


@pytest.mark.parametrize("is_split", [False, True], ids=["at once", "headers first"])
async def test_the_writes_of_several_clients_share_one_wait_for_the_disk(node, monkeypatch, is_split):
    counts, record = [], GroupCommit.record_writer
    monkeypatch.setattr(GroupCommit, "record_writer", lambda *given: (counts.append(given[-1]), record(*given)))
    monkeypatch.setattr(dispatch, "REQUEST_WAIT", DEADLINE)
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(node.client_address)) for _ in range(6)]
        for number, client in enumerate(clients):
            client.send(headers(1, "Put", {"gossip-client": f"name={number % 2}"}))
            if is_split:
                client.send(call(3, "Get", GET))
                await client.read_outcome(3)
        for client in clients:
            client.send(data(1, message(put())))
        assert [await client.read_outcome(1) for client in clients] == ["OK"] * 6
    assert counts == [6]


async def test_a_call_that_waits_fails_or_is_cancelled_affects_no_other_of_its_batch(node, client):
    session = {"dots": [{"origin": {"node_id": "absent", "generation": 1}, "sequence": 1}]}
    waiting, patient = (
        kv_pb2.KeyValueServiceGetRequest(key="k", session=session).SerializeToString(),
        {"grpc-timeout": "1H"},
    )
    client.send(
        b"".join(call(2 * index + 1, "Get", each, patient) for index, each in enumerate([waiting, b"", waiting, GET]))
    )
    await client.read_outcome(7)
    assert client.outcomes == {3: "INVALID_ARGUMENT", 7: "OK"}
    for stream, left in (1, 1), (5, 0):
        client.send(reset(stream))
        await until(lambda left=left: node.sessions.waiting == left)
    assert count_held_bytes(node) == 0


@pytest.mark.parametrize(("calls", "lanes"), [(1, 1), (dispatch.MAX_CALLS_TO_SHARE + 1, 2)])
async def test_only_the_quiet_connections_of_a_client_share_a_lane(node, client, monkeypatch, calls, lanes):
    monkeypatch.setattr(node.driver.disk, "wait_all_durable", lambda *_: asyncio.Event().wait())
    client.send(b"".join(call(2 * index + 1, "Put", put()) for index in range(calls)))
    async with connect(node.client_address) as other:
        other.send(call(1, "Put", put()))
        [entry] = node.running.clients.list_busiest()
        await until(lambda: entry.calls == calls + 1)
        assert len(entry.lanes) == lanes


async def test_each_write_of_a_batch_learns_that_its_commit_has_failed(client):
    with failing_disks():
        client.send(call(1, "Put", put()) + call(3, "Put", put()))
        assert [await client.read_outcome(each) for each in (1, 3)] == ["FAILED_PRECONDITION"] * 2


async def test_a_hung_disk_holds_back_responses_but_keeps_no_abandoned_call(node, client, monkeypatch):
    is_hung, resume, write_head = threading.Event(), threading.Event(), schema.write_head
    monkeypatch.setattr(schema, "write_head", lambda *given: (is_hung.set(), resume.wait(DEADLINE), write_head(*given)))
    try:
        client.send(call(1, "Put", put()) + call(3, "Put", put()) + call(5, "Put", put(), {"grpc-timeout": "200m"}))
        await asyncio.to_thread(is_hung.wait, DEADLINE)
        client.send(reset(3))
        await client.read_outcome(5)
        await until(lambda: count_held_bytes(node) // dispatch.BATCHED_CALL_BYTES == 1)
        assert client.outcomes == {5: "DEADLINE_EXCEEDED"}
    finally:
        resume.set()
    assert await client.read_outcome(1) == "OK"
