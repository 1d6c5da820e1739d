"""The responses of a node have one bound, and a slow reader delays no other client for long."""

import asyncio
import contextlib
import gc
import json
import socket

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.gen.gossip.v1 import counter_pb2, discovery_pb2, event_pb2, kv_pb2, pipeline_pb2, set_pb2
from gossip_grpc.node import response_budget
from gossip_grpc.node.calls import entry_pages, pages
from gossip_grpc.node.response_budget import Reservation, ResponseBudget
from gossip_grpc.node.server.fairness.slow_readers import SlowReaders
from gossip_grpc.node.server.transport import handlers
from gossip_grpc.node.server.transport.http2 import connection
from tests.node.server.http2.conftest import engine, nghttp2  # noqa: F401  fixtures
from tests.node.server.http2.frames import GET, KV, MAX_WINDOW, call, connect, window_update
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real

BOUND, SIZE = 1 << 20, 100_000
WATCH = kv_pb2.KeyValueServiceWatchRequest(prefix="k").SerializeToString()


@pytest.fixture(autouse=True)
def peak(monkeypatch):
    """Lowers the bound, and records the most bytes that were counted."""
    monkeypatch.setattr(response_budget, "MAX_RESPONSE_BYTES", BOUND)
    monkeypatch.setattr(response_budget, "CONTENDED_PATIENCE", 3600)
    seen, add_bytes = [0], ResponseBudget.add_bytes

    def record(self, lane, size):
        add_bytes(self, lane, size)
        seen[0] = max(seen[0], self.used)

    monkeypatch.setattr(ResponseBudget, "add_bytes", record)
    return seen


def count_waiters(node):
    waiting = node.running.clients.responses._waiting  # noqa: SLF001  no metric has them
    return sum(len(waiters) for lanes in waiting.values() for waiters in lanes.values())


async def fill_keys(node, count=1, size=SIZE):
    await node.kv.put_many((f"k{number or ''}", bytes(size)) for number in range(count))


async def fill_counters(node):
    for number in range(200):
        await node.counter.add(f"{number:0400}")


async def fill_services(node):
    for port in range(1, 101):
        registration = {
            "service": "web",
            "address": "10.0.0.1",
            "port": port,
            "tags": ["t" * 60 + str(n) for n in range(9)],
        }
        request = discovery_pb2.DiscoveryServiceRegisterRequest(registration=registration)
        await node._servers.client_methods.handle_unary("/gossip.v1.DiscoveryService/Register", request, None)  # noqa: SLF001


PIPELINED = pipeline_pb2.PipelineServiceCallRequest(calls=[{"id": 1, "method": KV + "Get", "request": GET}])
CONFLICTING = {"conditions": [{"key": "k", "absent": True}], "puts": [{"key": "k", "value": {"text": "v"}}]}
READS = {
    "Get": (fill_keys, KV + "Get", kv_pb2.KeyValueServiceGetRequest(key="k")),
    "List": (lambda node: fill_keys(node, 900, 70), KV + "List", kv_pb2.KeyValueServiceListRequest()),
    "conflict": (fill_keys, KV + "Apply", kv_pb2.KeyValueServiceApplyRequest(**CONFLICTING, return_conflict=True)),
    "pipeline": (fill_keys, "/gossip.v1.PipelineService/Call", PIPELINED),
    "keys": (fill_keys, KV + "Watch", kv_pb2.KeyValueServiceWatchRequest(prefix="k")),
    "counters": (fill_counters, "/gossip.v1.CounterService/Watch", counter_pb2.CounterServiceWatchRequest()),
    "sets": (
        lambda node: node.set.add("s", bytes(60_000)),
        "/gossip.v1.SetService/Watch",
        set_pb2.SetServiceWatchRequest(),
    ),
    "events": (
        lambda node: node.event.publish("t", bytes(SIZE)),
        "/gossip.v1.EventService/Subscribe",
        event_pb2.EventServiceSubscribeRequest(topics=["t"], start="SUBSCRIPTION_START_RETAINED"),
    ),
    "services": (
        fill_services,
        "/gossip.v1.DiscoveryService/Watch",
        discovery_pb2.DiscoveryServiceWatchRequest(service="web"),
    ),
}


@pytest.mark.parametrize("kind", READS)
async def test_responses_wait_for_room_and_all_arrive_once_their_clients_read(engine, node, peak, kind):  # noqa: F811
    fill, method, request = READS[kind]
    await fill(node)
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(node.client_address, window=1000)) for _ in range(22)]
        for client in clients:
            client.send(call(1, method, request.SerializeToString()))
        budget = node.running.clients.responses
        is_shared = (engine, kind) == ("nghttp2", "keys")
        await until(lambda: len(budget.unread) == len(clients) if is_shared else count_waiters(node))
        await until(lambda: len(budget.unread) + count_waiters(node) == len(clients))
        for client in clients:
            client.send(window_update(1, 1 << 20))
        await asyncio.gather(*(each.read_until(lambda each=each: len(each.bodies[1]) > 55_000) for each in clients))
        assert not any(client.is_closed for client in clients)
        await until(lambda: not (budget.used or budget.unread or budget.sharers))
    assert peak[0] <= BOUND


@pytest.mark.parametrize("kind", ["key", "event"])
async def test_a_large_change_is_serialized_once_and_idle_watchers_keep_no_copy(engine, node, monkeypatch, peak, kind):  # noqa: F811
    sizes = []
    monkeypatch.setattr(handlers, "serialize", lambda each: sizes.append(each.ByteSize()) or each.SerializeToString())
    subscribe = event_pb2.EventServiceSubscribeRequest(topics=["t"]).SerializeToString()
    method, request = ("Watch", WATCH) if kind == "key" else ("/gossip.v1.EventService/Subscribe", subscribe)
    streams = range(1, 61, 2)
    async with connect(node.client_address, window=MAX_WINDOW) as client:
        client.send(b"".join(call(stream, method, request) for stream in streams))
        await client.read_until(lambda: len(client.bodies) == len(streams))
        await (node.kv.put("k", bytes(SIZE)) if kind == "key" else node.event.publish("t", bytes(SIZE)))
        await client.read_until(lambda: min(map(len, client.bodies.values())) > SIZE)
        await until(lambda: not node.running.clients.responses.used)
        suspended = [each.ag_frame for each in gc.get_objects() if getattr(type(each), "ag_frame", None)]
        kept = [frame.f_locals.get("response") for frame in suspended if frame and "gossip_grpc" in str(frame.f_code)]
        assert not [each for each in kept if hasattr(each, "ByteSize") and each.ByteSize() > SIZE]
    assert sum(size > SIZE for size in sizes) == 1
    assert SIZE < peak[0] <= BOUND


async def test_the_unread_calls_of_one_connection_delay_no_other_call(engine, node):  # noqa: F811
    await fill_keys(node)
    async with connect(node.client_address, window=0) as slow, connect(node.client_address, window=1 << 20) as fast:
        slow.send(b"".join(call(stream, "Get", GET) for stream in range(1, 201, 2)))
        await until(lambda: count_waiters(node) > 90)
        fast.send(call(1, "Get", GET))
        assert await fast.read_outcome(1) == "OK"
        assert node._servers.client_methods.calls[KV + "Get"] == 101  # noqa: SLF001


@pytest.mark.parametrize("method", ["Get", "List"])
async def test_stalled_streams_leave_room_for_other_calls(engine, node, method):  # noqa: F811
    fill, subscribe, request = READS["events"]
    await fill(node)
    await fill_keys(node)
    async with contextlib.AsyncExitStack() as stack:
        *slow, fast = [await stack.enter_async_context(connect(node.client_address, window=1000)) for _ in range(11)]
        for client in slow:
            client.send(call(1, subscribe, request.SerializeToString()))
        await until(lambda: len(node.running.clients.responses.unread) + count_waiters(node) == len(slow))
        fast.send(call(1, method, GET) + window_update(1, 1 << 20))
        assert (await fast.read_outcome(1), count_waiters(node) > 0) == ("OK", True)


@pytest.mark.parametrize("kind", ["Get", "pipeline", "events"])
async def test_slow_readers_lose_their_calls_while_another_client_waits(engine, node, monkeypatch, caplog, kind):  # noqa: F811
    monkeypatch.setattr(response_budget, "CONTENDED_PATIENCE", 0.3)
    fill, method, request = READS[kind]
    await fill(node)
    await node.kv.put("large", bytes(2 * SIZE))
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(node.client_address, window=1000)) for _ in range(6)]
        for client in clients:
            client.send(call(1, method, request.SerializeToString()))
        await until(lambda: node.running.clients.responses.used > 6 * SIZE)  # five would leave room
        async with AsyncClient(node.client_address, timeout=60) as other:
            assert len((await other.kv.get("large")).value) == 2 * SIZE
        outcomes = [asyncio.create_task(client.read_outcome(1)) for client in clients]
        done, pending = await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        assert done.pop().result() == ("RESET" if engine == "nghttp2" else "CLOSED")
    assert "dropped a slow reader" in caplog.text


async def test_calls_on_a_slow_link_that_delay_only_each_other_are_not_dropped(engine, node, monkeypatch):  # noqa: F811
    monkeypatch.setattr(response_budget, "CONTENDED_PATIENCE", 0.3)
    monkeypatch.setattr(response_budget, "PATIENCE", 0)
    await fill_keys(node)
    streams = range(1, 21, 2)
    async with connect(node.client_address, window=0) as slow:
        slow.send(b"".join(call(stream, "Get", GET) for stream in streams))
        await until(lambda: count_waiters(node))
        await asyncio.sleep(1)  # three checks
        slow.send(b"".join(window_update(stream, 1 << 20) for stream in streams))
        assert {await slow.read_outcome(stream) for stream in streams} == {"OK"}


async def test_a_slow_stream_that_delays_only_its_connection_is_dropped_later(engine, node, monkeypatch, caplog):  # noqa: F811
    monkeypatch.setattr(response_budget, "CONTENDED_PATIENCE", 0.3)
    monkeypatch.setattr(response_budget, "PATIENCE", 3600)
    fill, method, request = READS["events"]
    await fill(node)
    async with connect(node.client_address, window=1000) as slow:
        slow.send(b"".join(call(stream, method, request.SerializeToString()) for stream in range(1, 21, 2)))
        await until(lambda: count_waiters(node))
        ending = asyncio.create_task(slow.read_until(lambda: slow.outcomes))
        assert not (await asyncio.wait([ending], timeout=1))[0]
        monkeypatch.setattr(response_budget, "PATIENCE", 0)
        await ending
    assert "dropped a slow reader" in caplog.text


async def test_a_dropped_watcher_resumes_without_a_gap(engine, node):  # noqa: F811
    async with AsyncClient(node.client_address) as client, contextlib.aclosing(client.kv.watch("k")) as events:
        await anext(events)
        [reservation] = [each for each in gc.get_objects() if type(each) is Reservation and is_watch(each)]
        SlowReaders().drop_reader(reservation.caller, reservation.caller.peer())
        await node.kv.put("k", "later")
        async with asyncio.timeout(DEADLINE):
            while (event := await anext(events)).key != "k":
                assert event.kind != "RESET"


def is_watch(reservation):
    return reservation.caller is not None and reservation.lane[2] == KV + "Watch"


async def test_a_slow_reader_whose_socket_is_full_loses_its_connection(nghttp2, node, monkeypatch):  # noqa: F811
    monkeypatch.setattr(connection, "MAX_BLOCKED_SECONDS", -1)
    await fill_keys(node)
    async with connect(node.client_address) as client:
        [accepted] = node._servers._open[0].group.connections  # noqa: SLF001  the kernel would buffer megabytes
        accepted.pause_writing()
        client.send(call(1, "Get", GET))
        await until(lambda: node.running.clients.responses.unread)
        [reader] = node.running.clients.responses.unread
        SlowReaders().drop_reader(reader.caller, reader.caller.peer())
        assert await client.read_outcome(1) == "CLOSED"


async def test_while_many_sockets_are_full_each_keeps_little_output(nghttp2, node, monkeypatch):  # noqa: F811
    monkeypatch.setattr(connection, "MAX_BLOCKED_CONNECTIONS", 0)
    await fill_keys(node)
    async with connect(node.client_address, window=MAX_WINDOW) as client:
        group, sizes = node._servers._open[0].group, []  # noqa: SLF001
        [accepted] = group.connections
        transport = accepted._transport  # noqa: SLF001
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        client.send(b"".join(call(stream, "Get", GET) for stream in range(1, 201, 2)))
        await client.read_until(lambda: sizes.append(transport.get_write_buffer_size()) or len(client.outcomes) == 10)
    assert 0 < max(sizes) < 2 * connection.SMALL_WRITE_BYTES + connection.MAX_KEPT_BYTES


@pytest.mark.parametrize("method", ["Get", "Watch"])
async def test_http_readers_share_the_bound_and_slow_ones_are_dropped(monkeypatch, peak, method):
    monkeypatch.setattr(response_budget, "CONTENDED_PATIENCE", 0.3)
    monkeypatch.setattr(response_budget, "MAX_RESPONSE_BYTES", 8 * BOUND)
    body = json.dumps({"key": "k"} if method == "Get" else {"prefix": "k"})
    request = f"POST {KV}{method} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
    request += f"content-length: {len(body)}\r\n\r\n{body}"
    async with Node(config(http_listen="127.0.0.1:0")) as node, AsyncClient(node.client_address, timeout=60) as other:
        await node.kv.put("k", "v" * 1_000_000)
        host, _, port = node.http_address.rpartition(":")
        with contextlib.ExitStack() as stack:
            for _ in range(8):
                slow = stack.enter_context(socket.socket())
                slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
                slow.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 100)  # the node's buffer grows with this
                slow.connect((host, int(port)))
                slow.sendall(request.encode())
            await until(lambda: count_waiters(node))
            assert len((await other.kv.get("k")).value) == 1_000_000
        await until(lambda: not node.running.clients.responses.used)
    assert 4_000_000 < peak[0] <= 8 * BOUND


async def test_a_page_takes_its_room_before_other_tasks_run_while_it_is_half_built(peak):
    (reservation := open_reservation(budget := ResponseBudget(print), "a")).bind_task()
    item = kv_pb2.Entry(key="k" * 100)

    def list_items(last):
        return ((number, item) for number in range((last or 0) + 1, 1000))

    await pages.fill_page(list_items, None, 1000)
    assert peak[0] >= 100_000
    reservation.release()
    budget.add_bytes("other", BOUND)
    with pytest.raises(response_budget.NoRoomError):
        await pages.fill_page(list_items, None, 1000)


async def test_a_listing_that_finds_no_room_stops_before_its_page_is_complete(engine, node, monkeypatch):  # noqa: F811
    await fill_keys(node, 900, 70)
    node.running.clients.responses.add_bytes("other", BOUND)
    built, refill_entry = [], entry_pages.refill_entry
    monkeypatch.setattr(entry_pages, "refill_entry", lambda *given: map(built.append, refill_entry(*given)))
    async with connect(node.client_address, window=MAX_WINDOW) as client:
        client.send(call(1, "List", b""))
        await until(lambda: count_waiters(node))
        assert 0 < len(built) < 900
        node.running.clients.responses.add_bytes("other", -BOUND)
        assert await client.read_outcome(1) == "OK"


class Caller:
    def peer(self):
        return str(id(self))


def open_reservation(budget, client):
    return Reservation(budget, client, Caller(), "method")


async def test_clients_take_turns_and_small_responses_pass_large_ones():
    budget, order = ResponseBudget(print), []
    budget.add_bytes("stalled", BOUND - 2 * SIZE)

    async def send(client):
        with contextlib.closing(reservation := open_reservation(budget, client)):
            assert not reservation.try_reserve(SIZE)
            await reservation.wait_for_room()
            order.append(client)

    sending = asyncio.gather(*map(send, "aaab"))
    await asyncio.sleep(0)
    assert open_reservation(budget, "c").try_reserve(SIZE // 4)
    budget.add_bytes("stalled", -3 * SIZE)
    await sending
    assert "".join(order) == "abaa"


async def test_a_slow_reader_is_not_asked_for_its_peer_when_it_is_dropped(monkeypatch, caplog):
    monkeypatch.setattr(response_budget, "CONTENDED_PATIENCE", 0.05)
    budget = ResponseBudget(SlowReaders().drop_reader)
    (slow := open_reservation(budget, "a")).start_write(bytes(BOUND))
    slow.caller = object()  # grpcio crashes if the call has just ended
    waiting = open_reservation(budget, "b")
    assert not waiting.try_reserve(SIZE)
    await asyncio.wait_for(waiting.wait_for_room(), DEADLINE)
    assert "dropped a slow reader" in caplog.text


async def test_a_shared_response_is_counted_once_until_its_last_reader_has_it():
    budget, data = ResponseBudget(print), bytes(SIZE)
    readers = [open_reservation(budget, "a") for _ in range(3)]
    for reader in readers:
        assert reader.try_reserve(SIZE)
        reader.start_write(data, is_shared=True)
    for reader in readers:
        assert budget.used == SIZE
        reader.close()
    assert (budget.used, budget.sharers, budget.unread) == (0, {}, {})
