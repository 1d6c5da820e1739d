"""Bulk writes: batches are atomic and ordered, and the caller always learns how many entries were written."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any, cast

import grpc
import grpc.aio
import pytest
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo
from grpc_status import rpc_status

from gossip_grpc.client import AsyncClient, Client, InvalidArgumentError, Item, ResourceExhaustedError, Session, upload
from gossip_grpc.client.results import Value
from gossip_grpc.client.upload import MAX_BATCH_ENTRIES, MAX_CALL_BATCHES, Upload
from gossip_grpc.errors import KeyNotFoundError, UnavailableError
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.wire.common import encode_duration
from tests.support.nodes import config, servicers

Code = grpc.StatusCode


@pytest.fixture
async def small() -> AsyncIterator[Node]:
    async with Node(config(max_records=10)) as node:
        yield node


def batch(*keys: str, value: str = "v", **more: Any) -> kv_pb2.KeyValueServicePutManyRequest:
    request = kv_pb2.KeyValueServicePutManyRequest()
    for key in keys:
        request.entries.add(key=key, **more).value.text = value
    return request


async def put_many(node: Node, *requests: Any) -> kv_pb2.KeyValueServicePutManyResponse:
    """Send batches unchanged, bypassing the client's own batching."""
    raws = [raw if isinstance(raw, bytes) else raw.SerializeToString() for raw in requests]
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        method: Any = channel.stream_unary(
            "/gossip.v1.KeyValueService/PutMany",
            response_deserializer=kv_pb2.KeyValueServicePutManyResponse.FromString,
        )
        response: kv_pb2.KeyValueServicePutManyResponse = await method(iter(raws), timeout=180)
    return response


async def refusal(node: Node, *requests: Any) -> tuple[grpc.StatusCode, str, str, str]:
    """Return the status code, the reason, the invalid field and the number of entries written."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await put_many(node, *requests)
    info, blamed = ErrorInfo(), BadRequest()
    for detail in rpc_status.from_call(cast("Any", caught.value)).details:
        detail.Unpack(info)
        detail.Unpack(blamed)
    field = blamed.field_violations[0].field if blamed.field_violations else ""
    return caught.value.code(), info.reason, field, info.metadata.get("written", "")


def held(node: Node) -> list[str]:
    return list(node.engine.store.registers.keys.after())


# The node


async def test_batches_are_written_in_order_and_one_token_covers_them_all(node: Node) -> None:
    response = await put_many(node, batch("b", "a"), batch("a", "c", value="later"))
    assert response.written == 4
    assert held(node) == ["a", "b", "c"]
    assert (await node.kv.get("a")).value == "later"
    store = node.engine.store
    assert not response.session.dots
    (complete,) = response.session.complete
    assert (complete.origin.node_id, complete.sequence) == ("a", store.coverage.sequence(store.origin))
    assert response.session.clock == store.clock.time


async def test_no_batch_at_all_writes_nothing(node: Node) -> None:
    response = await put_many(node)
    assert (response.written, len(response.session.complete)) == (0, 0)


async def test_a_batch_may_have_ten_thousand_entries_and_not_one_more(node: Node) -> None:
    keys = [f"k{number}" for number in range(10_000)]
    assert (await put_many(node, batch(*keys))).written == 10_000
    assert await refusal(node, batch(*keys, "more")) == (Code.INVALID_ARGUMENT, "INVALID_ARGUMENT", "entries", "0")
    assert len(held(node)) == 10_000


async def test_an_empty_batch_is_rejected(node: Node) -> None:
    assert await refusal(node, batch("a"), batch()) == (Code.INVALID_ARGUMENT, "INVALID_ARGUMENT", "entries", "1")
    assert held(node) == ["a"]


@pytest.mark.parametrize(
    ("bad", "field"),
    [
        (batch("c", ""), "entries[1].key"),
        (batch("c", "k" * 513), "entries[1].key"),
        (batch("c", value="v" * ((1 << 20) + 1)), "entries[0].value"),
        (kv_pb2.KeyValueServicePutManyRequest(entries=[kv_pb2.PutManyEntry(key="c")]), "entries[0].value"),
        (batch("c", ttl=encode_duration(315_360_000.001)), "entries[0].ttl"),
    ],
)
async def test_a_batch_with_an_invalid_entry_is_rejected_whole_and_earlier_batches_stay(
    node: Node, bad: kv_pb2.KeyValueServicePutManyRequest, field: str
) -> None:
    found = await refusal(node, batch("a", "b"), bad, batch("d"))
    assert found == (Code.INVALID_ARGUMENT, "INVALID_ARGUMENT", field, "2")
    assert held(node) == ["a", "b"]


async def test_entries_at_the_limits_are_accepted(node: Node) -> None:
    longest = batch("k" * 512, value="v" * (1 << 20), ttl=encode_duration(315_360_000))
    assert (await put_many(node, longest)).written == 1


async def test_a_batch_above_four_mebibytes_is_rejected_with_a_reason(node: Node) -> None:
    large = batch("a", "b", "c", "d", value="v" * (1 << 20))
    found = await refusal(node, batch("e"), large)
    assert found == (Code.RESOURCE_EXHAUSTED, "MESSAGE_LIMIT", "", "1")
    assert held(node) == ["e"]


@pytest.mark.parametrize("junk", [b"\xff\xff\xff\xff", b"\x0a\x80"])
async def test_a_malformed_message_is_rejected_and_earlier_batches_stay(node: Node, junk: bytes) -> None:
    found = await refusal(node, batch("a").SerializeToString(), junk)
    assert found == (Code.INVALID_ARGUMENT, "MALFORMED", "", "1")
    assert held(node) == ["a"]


async def test_a_batch_that_exceeds_the_record_limit_is_rejected_whole(small: Node) -> None:
    await put_many(small, batch(*"abcdefgh"))
    assert await refusal(small, batch(*"ijk")) == (Code.RESOURCE_EXHAUSTED, "RECORD_LIMIT", "", "0")
    assert held(small) == list("abcdefgh")
    # Existing keys need no new record, and a duplicate key needs only one.
    assert (await put_many(small, batch("a", "b", "i", "i", "j"))).written == 5
    assert held(small) == list("abcdefghij")


async def test_a_node_that_is_not_ready_writes_nothing() -> None:
    async with Node(config(join=("127.0.0.1:1",), bootstrap_window=60.0)) as node:
        assert await refusal(node, batch("a")) == (Code.UNAVAILABLE, "NOT_READY", "", "0")


async def test_an_upload_yields_to_other_tasks_between_batches_and_during_validation(node: Node) -> None:
    turns: list[int] = []

    async def requests() -> AsyncIterator[kv_pb2.KeyValueServicePutManyRequest]:
        for first in range(0, 9_000, 3_000):
            yield batch(*(f"{number}" for number in range(first, first + 3_000)))

    async def other() -> None:
        while True:
            turns.append(node.engine.store.live_count)
            await asyncio.sleep(0)

    task = asyncio.create_task(other())
    await servicers(node).kv.PutMany(requests(), None)
    task.cancel()
    assert [turns.count(count) >= 2 for count in (0, 3_000, 6_000)] == [True] * 3


async def test_a_value_may_expire_or_be_bound_to_its_node(node: Node) -> None:
    await put_many(node, batch("a", ttl=encode_duration(60)), batch("b", node_bound=True), batch("c"))
    async with AsyncClient(node.client_address) as client:
        assert [entry.key async for entry in client.kv.list()] == ["a", "b", "c"]
    records = [node.engine.store.registers.get(key) for key in "abc"]
    assert [record is not None and record.is_lease for record in records] == [True, True, False]


# The clients


UPLOAD_TIMEOUT = 30.0
"""Thousands of entries can take longer than the default timeout on a busy machine."""

PAIRS: dict[str, Value] = {
    f"key/{number:05}": b"v" if number % 2 else "v" for number in range(MAX_CALL_BATCHES * MAX_BATCH_ENTRIES + 1500)
}


def generated() -> Iterator[tuple[str, Value]]:
    yield from PAIRS.items()


async def generated_async() -> AsyncIterator[tuple[str, Value]]:
    for pair in PAIRS.items():
        yield pair


async def test_a_blocking_client_uploads_any_number_of_entries(node: Node) -> None:
    def work() -> tuple[int, dict[str, Value]]:
        with Client(node.client_address, timeout=UPLOAD_TIMEOUT) as client:
            count = client.kv.put_many(generated()).count
            return count, {entry.key: entry.value for entry in client.kv.list()}

    assert await asyncio.to_thread(work) == (len(PAIRS), PAIRS)


@pytest.mark.parametrize("entries", [PAIRS, generated, generated_async], ids=["mapping", "iterator", "async iterator"])
async def test_an_asyncio_client_accepts_all_forms_of_entries(node: Node, entries: Any) -> None:
    async with AsyncClient(node.client_address, timeout=UPLOAD_TIMEOUT) as client:
        written = await client.kv.put_many(entries() if callable(entries) else entries)
    assert written.count == len(PAIRS)
    assert held(node) == list(PAIRS)


async def test_an_embedded_node_has_put_many_too(node: Node) -> None:
    written = await node.kv.put_many(PAIRS)
    assert (written.count, written.session.clock) == (len(PAIRS), node.engine.store.clock.time)
    assert held(node) == list(PAIRS)
    assert (await node.kv.put_many([])).count == 0


async def test_an_error_uses_the_entry_index_of_the_caller_and_reports_the_number_written(node: Node) -> None:
    entries = [*PAIRS.items(), ("", "v")]
    async with AsyncClient(node.client_address, timeout=UPLOAD_TIMEOUT) as client:
        for runner in (client, node):
            with pytest.raises(InvalidArgumentError) as caught:
                await runner.kv.put_many(entries)
            assert str(caught.value) == f"entries[{len(PAIRS)}].key is empty; give 1 to 512 bytes of UTF-8"
            assert list(caught.value.fields) == [f"entries[{len(PAIRS)}].key"]
            assert caught.value.metadata["written"] == str(len(PAIRS) // MAX_BATCH_ENTRIES * MAX_BATCH_ENTRIES)
            store = node.engine.store
            (end,) = Session.parse(caught.value.metadata["session"]).complete
            assert end.sequence == store.coverage.sequence(store.origin)


@pytest.mark.parametrize("wrong", [("", "v"), None], ids=["rejected by the node", "rejected by the client"])
async def test_an_error_has_the_token_of_the_earlier_calls(node: Node, wrong: object, monkeypatch) -> None:
    monkeypatch.setattr(upload, "MAX_CALL_BYTES", 1)  # one entry in each call
    async with AsyncClient(node.client_address) as client:
        with pytest.raises(InvalidArgumentError) as caught:
            await client.kv.put_many([("a", "v"), ("b", "v"), wrong])
    written = int(caught.value.metadata["written"])
    assert (
        Session.parse(caught.value.metadata["session"]).complete[0].sequence
        == (await node.kv.get("ab"[written - 1])).dot.sequence
    )


async def test_a_blocking_client_reports_the_number_written_too(small: Node) -> None:
    def work() -> str:
        with Client(small.client_address) as client, pytest.raises(ResourceExhaustedError) as caught:
            client.kv.put_many({f"{number}": "v" for number in range(11)})
        return caught.value.metadata["written"]

    assert await asyncio.to_thread(work) == "0"


async def test_nothing_is_written_if_the_connection_is_refused() -> None:
    async with AsyncClient("127.0.0.1:1") as client:
        with pytest.raises(UnavailableError) as caught:
            await client.kv.put_many({"a": "v"})
    assert caught.value.metadata == {"written": "0"}


async def test_an_exception_in_the_iterable_ends_the_upload(node: Node) -> None:
    def broken() -> Iterator[tuple[str, str]]:
        yield "a", "v"
        raise KeyNotFoundError("mine")

    with pytest.raises(KeyNotFoundError, match="mine"):
        await node.kv.put_many(broken())
    assert held(node) == []


@pytest.mark.parametrize(
    ("entry", "field", "text"),
    [
        ("ab", "entries[1]", "must be a pair of key and value, or an Item, not str"),
        (("a", "b", "c"), "entries[1]", "must be a pair"),
        ((b"a", "b"), "entries[1].key", "must be str, not bytes"),
        (("a", 5), "entries[1].value", "must be str or bytes, not int"),
        (Item("a", "b", ttl=-1), "entries[1].ttl", "is -1 seconds, which is negative"),
        (Item("a", "b", ttl=float("nan")), "entries[1].ttl", "must be a number of seconds"),
    ],
)
def test_a_wrong_entry_is_rejected_before_anything_is_sent(entry: Any, field: str, text: str) -> None:
    upload = Upload()
    upload.add(("first", "v"))
    with pytest.raises(InvalidArgumentError, match=text) as caught:
        upload.add(entry)
    assert list(caught.value.fields) == [field]
    assert caught.value.metadata == {"written": "0"}


@pytest.mark.parametrize("size", [10, 500, 30_000, 700_000])
def test_no_call_exceeds_the_size_that_proxies_allow(size: int) -> None:
    upload = Upload()
    calls = [upload.add((f"{number}", "v" * size)) for number in range(8_001 if size < 1_000 else 50)]
    sent: list[Any] = [call.request for call in (*calls, upload.flush_call()) if call is not None]
    assert len(sent) > 1
    for request in sent:
        assert sum(5 + batch.ByteSize() for batch in request) < 1 << 20
        assert all(len(batch.entries) <= MAX_BATCH_ENTRIES for batch in request.from_start())
    assert sum(len(batch.entries) for request in sent for batch in request.from_start()) == len(calls)


async def test_a_ttl_in_seconds_is_sent_as_milliseconds() -> None:
    upload = Upload()
    upload.add(Item("a", "v", ttl=0.0011, node_bound=True))
    call = upload.flush_call()
    assert call is not None
    (request,) = [request async for request in cast("Any", call.request)]
    (entry,) = request.entries
    assert (entry.ttl, entry.node_bound) == (encode_duration(0.002), True)
    assert upload.flush_call() is None
