"""Builds the responses for watchers of registers, counters and sets: a snapshot in key order, and then changes."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice, starmap, zip_longest
from typing import Any, cast

from gossip_grpc.core.crdt.or_set import SortKey, element_from_sort_key
from gossip_grpc.core.model.changes import CounterUpdate, RegisterUpdate, SetUpdate, Update, UpdateCause
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Record, value_of, value_sort_key, version_of
from gossip_grpc.core.model.sorted_keys import SortedKeys
from gossip_grpc.core.replica.store import Store
from gossip_grpc.gen.gossip.v1 import counter_pb2, kv_pb2, set_pb2
from gossip_grpc.node.response_budget import try_reserve_room
from gossip_grpc.node.watch.batches import PackedResponses
from gossip_grpc.node.watch.cursor import scope_checksum
from gossip_grpc.node.watch.encoded_keys import EncodedKeyCache
from gossip_grpc.node.watch.feeds import Interest
from gossip_grpc.node.watch.log import LogEntry, ResponseCache, continues_batch
from gossip_grpc.node.watch.markers import CHUNK_BYTES, ITEM_BYTES, Markers
from gossip_grpc.node.wire import common, digests
from gossip_grpc.node.wire.common import encode_moment
from gossip_grpc.node.wire.entry_columns import fill_columns

CHUNK_ITEMS = 500
"""Maximum number of keys or set elements in one snapshot chunk."""

MAX_EVENT_BYTES = digests.MAX_MESSAGE_BYTES - 64
"""Largest response in bytes, excluding its timestamp. gRPC clients accept 4 MiB by default."""

LAST_RESERVED = f"{RESERVED_PREFIX}\U0010ffff"
"""Sorts after the reserved keys and before all clients' keys."""

_KINDS = {
    UpdateCause.EXPIRED: kv_pb2.KEY_VALUE_EVENT_KIND_EXPIRED,
    UpdateCause.HIDDEN: kv_pb2.KEY_VALUE_EVENT_KIND_HIDDEN,
    UpdateCause.SHOWN: kv_pb2.KEY_VALUE_EVENT_KIND_SHOWN,
}

_START_OF_SET: SortKey = (-1, b"")
"""Sorts before all elements of a set."""


def iter_keys(keys: SortedKeys, prefixes: Iterable[str], last: str | None) -> Iterator[str]:
    """Iterate in order over the keys after `last` that have one of some sorted, disjoint prefixes."""
    return chain.from_iterable(keys.after(prefix, last) for prefix in prefixes)


class _PrefixView[U: (RegisterUpdate, CounterUpdate, SetUpdate), P: (str, tuple[str, SortKey]), R](Markers[R]):
    """A view of the keys with a prefix, which tracks how far the snapshot has got.

    Args:
        parts: the parts of the prefix that the watcher may read, sorted and disjoint; by default all of it.
    """

    call: str
    kind: type[U]

    def __init__(self, store: Store, prefix: str, parts: tuple[str, ...] = ()) -> None:
        self.scope = f"{self.call} {prefix}"
        self._store = store
        self._parts = parts or (prefix,)
        self.interest = Interest(self.kind, self._parts)
        if self._parts != (prefix,):
            self.narrowing = scope_checksum(repr(self._parts))
        self._reached: P | None = None  # the snapshot's last position; None once it is complete

    def change_responses(
        self, entries: list[LogEntry[Update]], token: Callable[[int], str], cache: ResponseCache
    ) -> Iterable[R]:
        """Return the responses for the changes that the snapshot has already passed."""
        found = self._select_entries(entries)
        return (cache.get_or_build(entry, token(entry.number), self._build_response) for entry in found)

    def _select_entries(self, entries: list[LogEntry[Any]]) -> list[Any]:
        reached = self._reached
        return entries if reached is None else [entry for entry in entries if self._position_of(entry.item) <= reached]

    def _build_response(self, entry: LogEntry[Any], token: str) -> R:
        response: Any = self._encode_update(entry.item, token)
        response.observe_time.CopyFrom(encode_moment(entry.at, self._store.wall_offset))
        return cast("R", response)

    def _position_of(self, update: U) -> P:
        raise NotImplementedError

    def _encode_update(self, update: U, token: str) -> R:
        raise NotImplementedError


class KeyValueView(_PrefixView[RegisterUpdate, str, kv_pb2.KeyValueServiceWatchResponse]):
    """The view of a watcher of registers. After a failover, hundreds of watchers share a snapshot through `cache`."""

    call = "kv"
    noun = "entries"
    response = kv_pb2.KeyValueServiceWatchResponse
    markers = kv_pb2.KEY_VALUE_EVENT_KIND_RESET, kv_pb2.KEY_VALUE_EVENT_KIND_CURRENT, kv_pb2.KEY_VALUE_EVENT_KIND_SYNC
    kind = RegisterUpdate

    def __init__(
        self,
        store: Store,
        prefix: str,
        cache: EncodedKeyCache | None = None,
        parts: tuple[str, ...] = (),
        *,
        in_columns: bool = False,
    ) -> None:
        super().__init__(store, prefix, parts)
        self._encode_chunk = _encode_snapshot_columns if in_columns else _encode_snapshot_entries
        self._cache = cache or EncodedKeyCache()

    def snapshot_chunks(self) -> Iterator[Iterable[kv_pb2.KeyValueServiceWatchResponse]]:
        self._reached = LAST_RESERVED
        for prefix in self._parts:
            yield from iter(partial(self._read_chunk, prefix), None)
        self._reached = None

    def _read_chunk(self, prefix: str) -> Iterable[kv_pb2.KeyValueServiceWatchResponse] | None:
        if not (records := self._store.registers.read_range(prefix, self._reached or "", CHUNK_ITEMS, CHUNK_BYTES)):
            return None
        chunk: PackedResponses | None = self._cache.find_message(self._encode_chunk, records)
        if not try_reserve_room(chunk.size if chunk else _estimate_chunk(records)):
            return ()
        self._reached = str(records[-1].slot)
        if chunk is None:
            self._cache.add_message(self._encode_chunk, records, chunk := self._encode_chunk(records))
        return chunk

    def change_responses(
        self, entries: list[LogEntry[Update]], token: Callable[[int], str], cache: ResponseCache
    ) -> Iterable[Any]:
        """Return the responses for changes of clients' keys, and mark those that an atomic batch continues."""
        found = self._select_entries([entry for entry in entries if entry.item.key > LAST_RESERVED])
        for entry, following in zip_longest(found, found[1:]):
            is_open = following is not None and continues_batch(entry.item, following.item)
            build = self._build_open_response if is_open else self._build_response
            yield cache.get_or_build(entry, token(entry.number), build)

    def _build_open_response(self, entry: LogEntry[Any], token: str) -> kv_pb2.KeyValueServiceWatchResponse:
        response = self._build_response(entry, token)
        response.batch_continues = True
        return response

    def _position_of(self, update: RegisterUpdate) -> str:
        return update.key

    def _encode_update(self, update: RegisterUpdate, token: str) -> kv_pb2.KeyValueServiceWatchResponse:
        old = None if update.before is None else value_of(update.before)
        response = kv_pb2.KeyValueServiceWatchResponse(
            kind=_event_kind(update),
            key=update.key,
            entry=None if update.after is None else common.encode_entry(update.after),
            old_value=None if old is None else common.encode_value(old),
            dot=common.encode_dot(update.record),
            clock=update.record.clock,
            root_clock=_root_clock_of(update.record),
            version=version_of(update.record),
            resume_token=token,
        )
        if response.ByteSize() > MAX_EVENT_BYTES:
            response.ClearField("old_value")
            response.old_value_omitted = True
        return response


class CounterView(_PrefixView[CounterUpdate, str, counter_pb2.CounterServiceWatchResponse]):
    """The view of a watcher of counters."""

    call = "counter"
    noun = "counters"
    response = counter_pb2.CounterServiceWatchResponse
    markers = (
        counter_pb2.COUNTER_EVENT_KIND_RESET,
        counter_pb2.COUNTER_EVENT_KIND_CURRENT,
        counter_pb2.COUNTER_EVENT_KIND_SYNC,
    )
    kind = CounterUpdate

    def snapshot_chunks(self) -> Iterator[Iterable[counter_pb2.CounterServiceWatchResponse]]:
        store = self._store
        self._reached = ""
        while keys := list(islice(iter_keys(store.counters.keys, self._parts, self._reached), CHUNK_ITEMS)):
            if not try_reserve_room(sum(map(len, keys)) + ITEM_BYTES * len(keys)):
                yield ()
                continue
            self._reached = keys[-1]
            kind = counter_pb2.COUNTER_EVENT_KIND_SNAPSHOT
            yield [
                counter_pb2.CounterServiceWatchResponse(
                    kind=kind, counter=common.encode_counter(key, store.counters.value(key))
                )
                for key in keys
            ]
        self._reached = None

    def _position_of(self, update: CounterUpdate) -> str:
        return update.key

    def _encode_update(self, update: CounterUpdate, token: str) -> counter_pb2.CounterServiceWatchResponse:
        return counter_pb2.CounterServiceWatchResponse(
            kind=counter_pb2.COUNTER_EVENT_KIND_CHANGED,
            counter=common.encode_counter(update.key, update.after),
            old_counter=common.encode_counter(update.key, update.before),
            deleted=update.deleted,
            dot=common.encode_dot(update.record),
            clock=update.record.clock,
            resume_token=token,
        )


class SetView(_PrefixView[SetUpdate, tuple[str, SortKey], set_pb2.SetServiceWatchResponse]):
    """The view of a watcher of sets."""

    call = "set"
    noun = "elements"
    response = set_pb2.SetServiceWatchResponse
    markers = set_pb2.SET_EVENT_KIND_RESET, set_pb2.SET_EVENT_KIND_CURRENT, set_pb2.SET_EVENT_KIND_SYNC
    kind = SetUpdate

    def snapshot_chunks(self) -> Iterator[Iterable[set_pb2.SetServiceWatchResponse]]:
        """Yield the existing elements set by set, in order, with text before bytes."""
        self._reached = ("", _START_OF_SET)
        while places := self._next_places(*self._reached):
            if not try_reserve_room(sum(ITEM_BYTES + len(key) + len(place[1]) for key, place in places)):
                yield ()
                continue
            self._reached = places[-1]
            yield starmap(_encode_snapshot_element, places)
        self._reached = None

    def _next_places(self, last_key: str, last: SortKey) -> list[tuple[str, SortKey]]:
        sets = self._store.sets
        places: list[tuple[str, SortKey]] = []
        size = 0
        for key in chain([last_key], iter_keys(sets.keys, self._parts, last_key)):
            for place in sets.sort_keys(key, last if key == last_key else _START_OF_SET):
                places.append((key, place))
                size += len(place[1])
                if len(places) == CHUNK_ITEMS or size > CHUNK_BYTES:
                    return places
        return places

    def _position_of(self, update: SetUpdate) -> tuple[str, SortKey]:
        return update.key, value_sort_key(update.element)

    def _encode_update(self, update: SetUpdate, token: str) -> set_pb2.SetServiceWatchResponse:
        return set_pb2.SetServiceWatchResponse(
            kind=set_pb2.SET_EVENT_KIND_ADDED if update.present else set_pb2.SET_EVENT_KIND_REMOVED,
            key=update.key,
            element=common.encode_value(update.element),
            reason=_set_change_reason(update),
            dot=common.encode_dot(update.record),
            clock=update.record.clock,
            resume_token=token,
        )


def _root_clock_of(record: Record) -> int:
    return 0 if record.lineage is None else record.lineage.root_clock


def _estimate_chunk(records: list[Record]) -> int:
    return sum([ITEM_BYTES + 2 * len(record.slot) + len(value_of(record) or "") for record in records])


def _encode_snapshot_entries(records: list[Record]) -> PackedResponses:
    message = kv_pb2.KeyValueServiceWatchResponse()
    response = message.batch.add(kind=kv_pb2.KEY_VALUE_EVENT_KIND_SNAPSHOT)
    dot, origin, parts = response.dot, None, []
    for record in common.refill_entry(response.entry, records):
        response.key, response.clock, dot.sequence = record.slot, record.clock, record.sequence
        response.version = response.entry.version
        if record.lineage is not None or response.root_clock:
            response.root_clock = _root_clock_of(record)
        if record.origin is not origin:
            dot.origin.node_id, dot.origin.generation = origin = record.origin
        parts.append(message.SerializeToString())
    data = b"".join(parts)
    return PackedResponses(message.FromString(data), len(data))


def _encode_snapshot_columns(records: list[Record]) -> PackedResponses:
    message = kv_pb2.KeyValueServiceWatchResponse(kind=kv_pb2.KEY_VALUE_EVENT_KIND_SNAPSHOT)
    fill_columns(message.columns, records)
    return PackedResponses(message, message.ByteSize())


def _encode_snapshot_element(key: str, place: SortKey) -> set_pb2.SetServiceWatchResponse:
    kind = set_pb2.SET_EVENT_KIND_SNAPSHOT
    return set_pb2.SetServiceWatchResponse(
        kind=kind, key=key, element=common.encode_value(element_from_sort_key(place))
    )


def _set_change_reason(update: SetUpdate) -> set_pb2.SetChangeReason.ValueType:
    """The event's kind stays ADDED or REMOVED whatever the reason, so that the kinds alone describe the set."""
    if update.cause is UpdateCause.WRITTEN:
        return set_pb2.SET_CHANGE_REASON_UNSPECIFIED
    return set_pb2.SetChangeReason.Value(f"SET_CHANGE_REASON_{update.cause}")


def _event_kind(update: RegisterUpdate) -> kv_pb2.KeyValueEventKind.ValueType:
    if update.cause is not UpdateCause.WRITTEN:
        return _KINDS[update.cause]
    if update.after is not None:
        return kv_pb2.KEY_VALUE_EVENT_KIND_PUT
    lease = update.record.is_lease and update.record is not update.before
    if not lease:
        return kv_pb2.KEY_VALUE_EVENT_KIND_DELETED
    # The write replaced a value, but had expired, or was hidden, when it arrived here.
    node_bound = update.record.content.node_bound
    return kv_pb2.KEY_VALUE_EVENT_KIND_HIDDEN if node_bound else kv_pb2.KEY_VALUE_EVENT_KIND_EXPIRED
