"""Listings and snapshots share their encoded keys: never stale, only within a caller's rights, and bounded in bytes."""

import asyncio
import pickle
from contextlib import aclosing
from dataclasses import FrozenInstanceError
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc import AsyncClient, Client, Node
from gossip_grpc.client import Dot, Entry, PermissionDeniedError
from gossip_grpc.client.operations import kv_watches
from gossip_grpc.client.streaming.mirror_contents import AcknowledgedWrite, Replica, read_snapshot_chunk
from gossip_grpc.core.model.records import Kind, Lease, Lineage, Record, make_record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.calls.pages import PAGE_BYTES
from gossip_grpc.node.watch import encoded_keys, key_views
from gossip_grpc.node.watch.encoded_keys import EncodedKeyCache
from gossip_grpc.node.watch.key_views import KeyValueView
from gossip_grpc.node.wire.common import encode_dot, encode_entry
from gossip_grpc.node.wire.entry_columns import estimate_row_bytes, fill_columns
from gossip_grpc.process.security.access import Role, format_entry
from tests.support.nodes import config, servicers, take, until
from tests.support.processes import DEADLINE
from tests.support.samples import A, B, register

VALUES = st.sampled_from(["", "é", b"", b"\xff"])
CONTENTS = VALUES | st.builds(Lease, VALUES, st.sampled_from([0, 1_799_000_000_123]), st.booleans(), st.just(0))
LINEAGES = st.none() | st.builds(
    Lineage, st.just(3), st.just(A), ordinal=st.sampled_from([0, 4]), flags=st.sampled_from([0, 2**64 - 1])
)


async def read_keys(client: AsyncClient, prefix: str = "") -> dict[str, Any]:
    """Return the keys with a prefix, after checking that a listing, a new mirror and a new watch agree on them."""
    entries = [entry async for entry in client.kv.list(prefix)]
    async with aclosing(client.kv.watch(prefix)) as watch:
        *snapshot, current = await take(watch, len(entries) + 1)
    assert current.kind == "current"
    assert [(one.key, one.entry, one.dot, one.clock) for one in snapshot] == [
        (entry.key, entry, entry.dot, entry.clock) for entry in entries
    ]
    values = {entry.key: entry.value for entry in entries}
    async with client.kv.mirror(prefix) as mirror:
        assert dict(mirror) == values
    return values


async def test_equal_pages_are_encoded_once(node: Node) -> None:
    await node.kv.put_many({"a": "1", "b": "2", "c": "3"})
    servicer = servicers(node).kv

    async def read_page(**fields: Any) -> kv_pb2.KeyValueServiceListResponse:
        return await servicer.List(kv_pb2.KeyValueServiceListRequest(**fields), None)

    first = await read_page()
    await node.counter.add("unrelated")
    assert await read_page() is first
    short = await read_page(page_size=2)  # the same three records, of which the last only shows that a page follows
    assert [entry.key for entry in short.entries] == ["a", "b"]
    assert [entry.key for entry in (await read_page(page_size=2, page_token=short.next_page_token)).entries] == ["c"]


async def test_a_page_token_belongs_to_its_own_prefix(node: Node) -> None:
    await node.kv.put_many({"a1": "1", "a2": "2", "a3": "3"})
    for prefix in ("", "a"):
        assert [entry.key async for entry in node.kv.list(prefix, page_size=2)] == ["a1", "a2", "a3"]


def test_equal_snapshots_are_encoded_once() -> None:
    store, cache = Store(A), EncodedKeyCache()
    store.write(Kind.REGISTER, "a", "1", 0.0)
    first, second = (next(KeyValueView(store, prefix, cache).snapshot_chunks()) for prefix in ("", "a"))
    assert first is second


async def test_every_kind_of_change_shows_in_the_next_read(node: Node) -> None:
    expected: dict[str, Any] = {"a": "1", "c": b"1", "e": "", "g": b""}
    await node.kv.put_many(expected)
    async with AsyncClient(node.client_address) as client:
        assert await read_keys(client) == expected
        for key, value in (("c", "1"), ("d", "new"), ("z", "last"), ("c", None), ("z", None), ("a", None)):
            await (node.kv.delete(key) if value is None else node.kv.put(key, value))
            expected = {name: one for name, one in (expected | {key: value}).items() if one is not None}
            assert await read_keys(client) == expected
        await node.kv.put("e", "", ttl=3600)
        assert await read_keys(client) == expected
        assert [entry.expires_at is not None async for entry in client.kv.list()] == [False, True, False]


def test_a_listing_omits_a_key_whose_expiry_is_not_processed_yet() -> None:
    store = Store(A)
    store.write(Kind.REGISTER, "a", Lease("1", 5_000, False, 5_000), 0.0)
    store.write(Kind.REGISTER, "b", "2", 0.0)
    assert [[one.slot for one in store.registers.read_range("", "", 1, 100, now)] for now in (4.0, 5.0)] == [
        ["a"],
        ["b"],
    ]


async def test_a_caller_gets_no_shared_key_beyond_its_rights(tmp_path: Path) -> None:
    file, wide, narrow = tmp_path / "access.toml", "w" * 32, "n" * 32
    file.write_text(
        format_entry("wide", wide, Role.WRITE, {}) + format_entry("narrow", narrow, Role.READ, {"kv": ["a/"]})
    )
    async with (
        Node(config(access_file=str(file))) as node,
        AsyncClient(node.client_address, token=wide) as everything,
        AsyncClient(node.client_address, token=narrow) as restricted,
    ):
        await everything.kv.put_many({"a/1": "v", "a/2": "v", "b/1": "secret"})
        assert len(await read_keys(everything)) == 3
        assert len(await read_keys(everything, "b/")) == 1
        assert list(await read_keys(restricted)) == ["a/1", "a/2"]
        with pytest.raises(PermissionDeniedError):
            await read_keys(restricted, "b/")


def test_the_cache_drops_the_least_recently_used_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encoded_keys, "MAX_CACHE_BYTES", 80_000)
    cache = EncodedKeyCache()
    pages = {key: [register(key, bytes(20_000 if key == "huge" else 10_000))] for key in ("a", "b", "c", "d", "huge")}
    for key in ("a", "a", "a", "b", "c"):
        cache.add_message("", pages[key], key)
    assert cache.find_message("", pages["a"]) == "a"
    for key in ("d", "huge"):
        cache.add_message("", pages[key], key)
    assert [cache.find_message("", records) for records in pages.values()] == ["a", None, "c", "d", None]
    assert 60_000 < cache.memory_bytes <= 80_000


async def test_status_counts_the_cache(node: Node) -> None:
    await node.kv.put("a", bytes(10_000))
    assert len([entry async for entry in node.kv.list()]) == 1
    assert (await node.status()).memory["listings"] > 20_000


async def test_a_mirror_decodes_its_snapshot_in_chunks(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = {f"k{number}": "v" for number in range(300)}
    await node.kv.put_many(keys)
    decoded: list[str] = []
    read_event = kv_watches._read_kv_event  # noqa: SLF001  the cost that a chunk avoids
    monkeypatch.setattr(
        kv_watches, "_read_kv_event", lambda response: decoded.append(response.key) or read_event(response)
    )
    async with AsyncClient(node.client_address) as client, client.kv.mirror() as mirror:
        assert dict(mirror) == keys
        assert not any(decoded)
        await node.kv.put_many({"k1": "new", "k2": "new"})
        await until(lambda: mirror["k1"] == mirror["k2"] == "new")


async def test_a_watch_decodes_its_snapshot_in_chunks(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_blocking() -> list[Any]:
        with Client(node.client_address) as client, client.kv.watch() as watch:
            return [watch.read(DEADLINE) for _ in range(300)]

    await node.kv.put_many({f"k{number}": "v" for number in range(299)})
    await node.kv.put("k1/leased", b"v", ttl=3600, node_bound=True)
    async with aclosing(node.kv.watch()) as watch:  # an embedded node decodes each event by itself
        expected = await take(watch, 300)
    decoded: list[str] = []
    read_event = kv_watches._read_kv_event  # noqa: SLF001  the cost that a chunk avoids
    monkeypatch.setattr(
        kv_watches, "_read_kv_event", lambda response: decoded.append(response.key) or read_event(response)
    )
    async with AsyncClient(node.client_address) as client, client.kv.watch() as watch:
        assert await take(watch, 300) == await asyncio.to_thread(read_blocking) == expected
        assert not any(decoded)
        assert (await anext(watch)).kind == "current"
        await node.kv.put_many({"k1": "new", "k2": "new"})
        assert [(event.kind, event.old_value) for event in await take(watch, 2)] == [("put", "v")] * 2


def test_no_field_of_a_key_shows_in_the_next_one() -> None:
    contents = ["a", Lease(b"b", 5_000, True, 5_000), "", Lease("d", 6_000, False, 6_000), Lease("e", 0, True), b""]
    records = [
        Record(Kind.REGISTER, f"k{number}", (A, B, B)[number % 3], number, number, content)
        for number, content in enumerate(contents, 1)
    ]
    chunk = list(key_views._encode_snapshot_entries(records))  # noqa: SLF001  a store would hide some of these leases
    assert [(one.key, one.entry, one.dot, one.clock) for one in chunk] == [
        (record.slot, encode_entry(record), encode_dot(record), record.clock) for record in records
    ]


@given(st.lists(st.tuples(st.sampled_from([A, B]), CONTENTS, LINEAGES), min_size=1, max_size=5))
def test_columns_and_messages_give_the_same_events(writes: list[Any]) -> None:
    records = [
        make_record(Kind.REGISTER, f"ké{number}", origin, number, 10 + number, content, lineage)
        for number, (origin, content, lineage) in enumerate(writes, 1)
    ]
    stream, columns = kv_watches.watch_entries(), kv_pb2.EntryColumns()
    events = [stream.read(one) for one in key_views._encode_snapshot_entries(records)]  # noqa: SLF001  as above
    fill_columns(columns, records)
    assert stream.read_snapshot is not None
    assert stream.read_snapshot(columns) == events
    assert columns.ByteSize() <= sum(map(estimate_row_bytes, records))
    chunk = read_snapshot_chunk(columns)
    assert chunk.values == {one.key: one.entry.value for one in events if one.entry}
    assert chunk.expiries == {one.key: one.entry.expires_at for one in events if one.entry and one.entry.expires_at}
    assert chunk.versions == {
        one.key: (*one.dot.origin, one.dot.sequence, one.version, one.clock) for one in events if one.dot
    }


async def test_only_a_caller_that_allows_columns_gets_them(node: Node) -> None:
    await node.kv.put_many({"a": "1", "b": "2"})
    servicer = servicers(node).kv
    for allow_columns in (True, False, True):  # the cache must keep the two forms apart
        page = await servicer.List(kv_pb2.KeyValueServiceListRequest(allow_columns=allow_columns), None)
        chunk = await anext(
            watch := servicer.Watch(kv_pb2.KeyValueServiceWatchRequest(allow_columns=allow_columns), None)
        )
        await cast("Any", watch).aclose()
        assert (len(page.entries), chunk.key) == ((0, "") if allow_columns else (2, "a"))
        assert page.columns.keys == chunk.columns.keys == ["a", "b"] * allow_columns


async def test_a_page_of_columns_is_bounded_in_bytes(node: Node) -> None:
    await node.kv.put_many({f"k{number}": "€" * 100_000 for number in range(8)})
    page = await servicers(node).kv.List(kv_pb2.KeyValueServiceListRequest(allow_columns=True), None)
    assert (len(page.columns.keys), page.ByteSize() <= PAGE_BYTES) == (3, True)
    assert len([entry async for entry in node.kv.list()]) == 8


@pytest.mark.parametrize(
    ("writer", "sequence", "clock", "is_included"),
    [(A, 7, 50, True), (A, 8, 50, False), (B, 99, 50, True), (B, 1, 51, False)],
)
def test_a_chunk_tells_which_acknowledged_writes_it_includes(
    writer: Any, sequence: int, clock: int, is_included: bool
) -> None:
    store, replica = Store(B), Replica()
    store.merge([register("a", "1", A, 7, clock=50)], 0.0)
    (response,) = next(KeyValueView(store, "", in_columns=True).snapshot_chunks())
    replica.add_chunk(read_snapshot_chunk(response.columns))
    assert replica.has_write(AcknowledgedWrite("a", "2", Dot(writer, sequence), clock, 0.0)) == is_included


async def test_a_listed_entry_is_an_ordinary_entry(node: Node) -> None:
    await node.kv.put("a", "v", ttl=3600, node_bound=True)
    [entry] = [entry async for entry in node.kv.list()]
    assert type(entry) is Entry
    assert entry == await node.kv.get("a") == pickle.loads(pickle.dumps(entry))  # noqa: S301  its own data
    with pytest.raises(FrozenInstanceError):
        entry.key = "b"  # type: ignore[misc]


async def test_a_closed_listing_ends_within_its_page(node: Node) -> None:
    def read_blocking() -> list[Entry]:
        with Client(node.client_address) as client:
            listing = client.kv.list()
            next(listing)
            listing.close()
            return list(listing)

    await node.kv.put_many({"a": "1", "b": "2"})
    listing = node.kv.list()
    await anext(listing)
    await listing.aclose()
    assert [entry async for entry in listing] == await asyncio.to_thread(read_blocking) == []
