"""The nghttp2 engine serves a lone read at once, and it is still a call like any other."""

from unittest.mock import patch

import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.server.fairness import clients, fair_queue
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.transport.http2 import connection, dispatch
from tests.node.server.http2.frames import GET, KV, call, connect, put, reset
from tests.support.budgets import count_held_bytes, limit_calls
from tests.support.nodes import config, until

READ_SECONDS = 0.0002
ABSENT = {"dots": [{"origin": {"node_id": "absent", "generation": 1}, "sequence": 1}]}
WAITING_GET = kv_pb2.KeyValueServiceGetRequest(key="k", session=ABSENT).SerializeToString()


@pytest.fixture
def handled(monkeypatch):
    """The client of each call that has begun. Only these calls advance the clock of the fair queue."""
    names, handle = [], MethodTable.handle_unary

    def record(table, name, request, caller):
        names.append(dict(caller.invocation_metadata()).get("gossip-client"))
        return handle(table, name, request, caller)

    monkeypatch.setattr(MethodTable, "handle_unary", record)
    monkeypatch.setattr(fair_queue, "create_work_clock", lambda: lambda: len(names) * READ_SECONDS)
    monkeypatch.setattr(connection, "READ_SLICE", 60)  # it would let others pass, too
    return names


@pytest.fixture
async def node(nghttp2, handled):
    async with Node(config()) as node:
        await node.kv.put("k", "v")
        yield node


@pytest.fixture
async def client(node):
    async with connect(node.client_address) as client:
        yield client


async def test_a_lone_read_is_counted_and_needs_neither_a_timer_nor_an_iteration_of_the_loop(node, client):
    with (
        patch.object(dispatch.Deadlines, "add", autospec=True, side_effect=dispatch.Deadlines.add) as add_timer,
        patch.object(connection.Connection, "flush_soon") as flush_soon,
    ):
        client.send(call(1, "Get", GET, {"grpc-timeout": "1H"}))
        assert await client.read_outcome(1) == "OK"
    assert not flush_soon.called
    assert not [each for each in add_timer.call_args_list if isinstance(each.args[1], dispatch.Stream)]
    [entry] = node.running.clients.list_busiest()
    assert (entry.calls, entry.flow.seconds, entry.lanes) == (1, pytest.approx(READ_SECONDS), {})


@pytest.mark.parametrize(("gap", "lone_reads"), [(60, 1), (-1, 3)], ids=["soon", "later"])
async def test_reads_are_batched_once_two_connections_have_called_together(node, client, monkeypatch, gap, lone_reads):
    monkeypatch.setattr(dispatch, "CROWDED_GAP", gap)
    monkeypatch.setattr(dispatch, "CROWDED_PERIOD", 60)
    with patch.object(dispatch, "_serve_lone_read", side_effect=dispatch._serve_lone_read) as serve:  # noqa: SLF001  only its cost differs
        async with connect(node.client_address) as other:
            for caller, stream_id in (client, 1), (other, 1), (other, 3):
                caller.send(call(stream_id, "Get", GET))
                assert await caller.read_outcome(stream_id) == "OK"
    assert serve.call_count == lone_reads


@pytest.mark.parametrize("end", ["reset", "deadline"])
async def test_a_read_that_waits_runs_once_and_is_counted_until_it_ends(node, client, handled, end):
    client.send(call(1, "Get", WAITING_GET, {"grpc-timeout": "1H" if end == "reset" else "1S"}))
    await until(lambda: node.sessions.waiting or handled)
    assert count_held_bytes(node) == clients.CALL_BYTES + len(WAITING_GET)
    if end == "reset":
        client.send(reset(1))
    else:
        assert await client.read_outcome(1) == "DEADLINE_EXCEEDED"
    await until(lambda: not (node.sessions.waiting or count_held_bytes(node)))
    assert len(handled) == 1


async def test_a_read_whose_response_is_not_taken_ends_at_its_deadline(node):
    async with connect(node.client_address, window=0) as client:
        client.send(call(1, "Get", GET, {"grpc-timeout": "50m"}))
        assert await client.read_outcome(1) == "RESET"


async def test_a_client_without_room_gets_no_read(node, client):
    limit_calls(node, 0)
    client.send(call(1, "Get", GET, {"gossip-client": "library=gossip-grpc-go/1"}))
    assert await client.read_outcome(1) == "RESOURCE_EXHAUSTED"


@pytest.mark.parametrize(("method", "request_bytes"), [("Get", GET), ("Put", put())], ids=["Get", "Put"])
async def test_a_flood_of_reads_delays_no_other_client(node, client, handled, method, request_bytes):
    flood = range(1, 1_000, 2)
    async with connect(node.client_address) as noisy:
        noisy.send(b"".join(call(each, KV + "Get", GET, {"gossip-client": "name=noisy"}) for each in flood))
        client.send(call(1, method, request_bytes, {"gossip-client": "name=quiet"}))
        assert await client.read_outcome(1) == "OK"
        assert {await noisy.read_outcome(each) for each in flood} == {"OK"}
    assert handled.index("name=quiet") * READ_SECONDS <= fair_queue.SLICE + fair_queue.LONE_SLICE + 2 * READ_SECONDS
