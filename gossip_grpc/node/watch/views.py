"""Builds watchers' responses: a snapshot in key order, and then changes.

Subscribers receive retained events only on request. Watchers of members receive all members, and then each change.
"""

import asyncio
from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, islice, starmap, zip_longest
from typing import Any, NamedTuple, cast

from gossip_grpc.core.crdt.events import EventBuffer, event_of
from gossip_grpc.core.crdt.or_set import SortKey, element_from_sort_key
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.core.model.changes import CounterUpdate, EventUpdate, RegisterUpdate, SetUpdate, Update, UpdateCause
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Origin, Record, value_of, value_sort_key
from gossip_grpc.core.model.sorted_keys import SortedKeys
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2, common_pb2, counter_pb2, event_pb2, kv_pb2, set_pb2
from gossip_grpc.node.response_budget import try_reserve_room
from gossip_grpc.node.watch.batches import PackedResponses
from gossip_grpc.node.watch.cursor import follow_log, scope_checksum
from gossip_grpc.node.watch.encoded_keys import EncodedKeyCache
from gossip_grpc.node.watch.feeds import Feed, Interest
from gossip_grpc.node.watch.key_log import event_size
from gossip_grpc.node.watch.log import ENTRY_OVERHEAD_BYTES, LogEntry, ResponseCache, WatchLog, continues_batch
from gossip_grpc.node.watch.notices import GapNotice, Notice, PositionNotice
from gossip_grpc.node.watch.quota import Watchers
from gossip_grpc.node.wire import common, digests, members
from gossip_grpc.node.wire.common import encode_moment

CHUNK_ITEMS = 500
"""Maximum number of keys or set elements in one snapshot chunk."""

CHUNK_BYTES = 64 << 10
"""Bytes of values after which a chunk ends. Its values stay in memory while it is being sent."""

ITEM_BYTES = 100
"""Approximate bytes of a response in a snapshot, without its key and its value."""

MAX_EVENT_BYTES = digests.MAX_MESSAGE_BYTES - 64
"""Largest response in bytes, excluding its timestamp. gRPC clients accept 4 MiB by default."""

CHUNK_EVENTS = 1_000
"""Number of retained events that one chunk examines."""

MAX_INDEXED_EVENTS = 20_000
"""The most retained events that a subscriber looks up by topic. With more, sending them costs more than a scan."""

MAX_RETENTION_OVERRUNS = 3
"""How often retained events may expire ahead of a subscriber before it counts as slow.

This also happens to fast subscribers, because they start with the oldest events, and events that arrived together
expire together.
"""

MAX_MEMBER_LOG_ENTRIES = 10_000
"""Maximum number of entries in the log of member changes."""

MAX_MEMBER_LOG_BYTES = 16 << 20
"""Maximum memory of that log."""

RETAINED_MEMBER_LOG_BYTES = 256 << 10
"""The size up to which that log keeps entries beyond `LOG_RETENTION`."""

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


class _Markers[R]:
    """Builds the responses that carry no data: RESET, CURRENT and SYNC."""

    response: Callable[..., R]
    markers: tuple[int, int, int]  # the enum values of RESET, CURRENT and SYNC
    is_current = False
    scope: str
    narrowing = ""

    def has_scope(self, checksum: str) -> bool:
        """Whether a token with this checksum covers the same data as this view."""
        return checksum == scope_checksum(self.scope) + self.narrowing

    def reset_marker(self, cause: str) -> R:
        """Return RESET, which tells the watcher to discard its state because a snapshot follows."""
        self.is_current = False
        return self.response(kind=self.markers[0], cause=cause)

    def rescope_marker(self, cause: str) -> R:
        """Return RESET after a change of permissions. The snapshot shows what the watcher has gained or lost."""
        return self.reset_marker(cause)

    def current_marker(self, cause: str, token: str, sync: common_pb2.SyncState) -> R:
        """Return CURRENT, which separates the snapshot from new changes."""
        self.is_current = True
        if sync.problem:
            cause = f"{cause}, but the node {sync.problem}"
        return self.response(kind=self.markers[1], cause=cause, resume_token=token, sync=sync)

    def sync_marker(self, token: str, sync: common_pb2.SyncState) -> R:
        """Return SYNC, which reports the node's sync state."""
        cause = f"the node {sync.problem or 'is in sync with its cluster'}"
        return self.response(kind=self.markers[2], cause=cause, resume_token=token, sync=sync)

    def last_responses(self, token: str) -> Iterable[R]:  # noqa: ARG002  subscribers need it
        """Return the final responses for a caught-up watcher when the node stops."""
        return ()


class _PrefixView[U: (RegisterUpdate, CounterUpdate, SetUpdate), P: (str, tuple[str, SortKey]), R](_Markers[R]):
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
        self, store: Store, prefix: str, cache: EncodedKeyCache | None = None, parts: tuple[str, ...] = ()
    ) -> None:
        super().__init__(store, prefix, parts)
        self._cache = cache or EncodedKeyCache()

    def snapshot_chunks(self) -> Iterator[Iterable[kv_pb2.KeyValueServiceWatchResponse]]:
        self._reached = LAST_RESERVED
        for prefix in self._parts:
            yield from iter(partial(self._read_chunk, prefix), None)
        self._reached = None

    def _read_chunk(self, prefix: str) -> Iterable[kv_pb2.KeyValueServiceWatchResponse] | None:
        if not (records := self._store.registers.read_range(prefix, self._reached or "", CHUNK_ITEMS, CHUNK_BYTES)):
            return None
        chunk: PackedResponses | None = self._cache.find_message("snapshot", records)
        if not try_reserve_room(chunk.size if chunk else _estimate_chunk(records)):
            return ()
        self._reached = str(records[-1].slot)
        if chunk is None:
            self._cache.add_message("snapshot", records, chunk := _encode_snapshot_entries(records))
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
        if record.lineage is not None or response.root_clock:
            response.root_clock = _root_clock_of(record)
        if record.origin is not origin:
            dot.origin.node_id, dot.origin.generation = origin = record.origin
        parts.append(message.SerializeToString())
    data = b"".join(parts)
    return PackedResponses(message.FromString(data), len(data))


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


class TopicFilter:
    """A set of topics, and of prefixes of topics (`news/*`)."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self.patterns = sorted(set(patterns))
        self._exact = frozenset(pattern for pattern in self.patterns if not pattern.endswith("*"))
        self._prefixes = tuple(pattern[:-1] for pattern in self.patterns if pattern.endswith("*"))

    @property
    def interest(self) -> Interest:
        return Interest(EventUpdate, self._prefixes, tuple(sorted(self._exact)))

    def __contains__(self, topic: str) -> bool:
        return topic in self._exact or topic.startswith(self._prefixes)

    def index_retained(self, events: EventBuffer) -> Callable[[int], int]:
        """Return a function that gives the first delivery number, from a given one on, that may be of these topics."""
        stop = events.retained_numbers.stop
        matches = (events.numbers_of_topic(name.removesuffix("*"), is_prefix=name[-1] == "*") for name in self.patterns)
        found = list(islice(chain.from_iterable(matches), MAX_INDEXED_EVENTS + 1))
        numbers = events.retained_numbers if len(found) > MAX_INDEXED_EVENTS else sorted(found)
        return lambda first: numbers[at] if (at := bisect_left(numbers, first)) < len(numbers) else max(first, stop)


def _format_event_scope(patterns: Iterable[str]) -> str:
    return f"event {sorted(set(patterns))}"


def is_token_for_topics(token: str, requested: Iterable[str]) -> bool:
    """Whether a resume token comes from a request for these topics, however permissions have narrowed them."""
    return token.endswith(scope_checksum(_format_event_scope(requested)))


class EventView(_Markers[event_pb2.EventServiceSubscribeResponse]):
    """One subscriber's view of the events.

    Args:
        patterns: the topics, or prefixes that end in `*`.
        requested: the patterns before permissions have narrowed them. Each token ends in their checksum.
        retained: whether to start with the retained events. Must be true if the node cannot resume from a token.
        before: the subscriber's position, up to which events are omitted. None if the subscription starts now.
        report_position: whether to send position updates.
    """

    response = event_pb2.EventServiceSubscribeResponse
    markers = (
        event_pb2.SUBSCRIPTION_EVENT_KIND_RESET,
        event_pb2.SUBSCRIPTION_EVENT_KIND_CURRENT,
        event_pb2.SUBSCRIPTION_EVENT_KIND_SYNC,
    )

    def __init__(
        self,
        store: Store,
        patterns: Sequence[str],
        *,
        requested: Sequence[str] = (),
        retained: bool,
        before: Mapping[Origin, int] | None,
        report_position: bool = False,
    ) -> None:
        self._store = store
        self._topics = TopicFilter(patterns)
        self._retained = retained
        self._reading = False  # whether retained events are still being sent
        self._begins_now = before is None
        self._before = before or {}
        self._report_position = report_position
        self._position: dict[Origin, int] = {}  # for the first CURRENT
        self._has_begun = False
        self._is_continuing = bool(before)  # if so, a loss after its position must be reported
        self._reported_gaps = store.events.gaps.count
        self._reported_loss = False
        self.interest = self._topics.interest
        self.scope = _format_event_scope(patterns)
        if requested and set(requested) != set(patterns):
            self.narrowing = scope_checksum(_format_event_scope(requested))
        self.noun = "events that this node retains" if retained else "events from now on"

    def snapshot_chunks(self) -> Iterator[Iterable[event_pb2.EventServiceSubscribeResponse]]:
        """Yield the retained events in delivery order, if the subscriber has asked for them."""
        self._reading = self._retained
        if self._begins_now:  # decided only now that the node is ready, since events of its first sync are not new
            self._before = self._store.events.last_delivered()
        return self._retained_chunks()

    def _retained_chunks(self) -> Iterator[Iterable[event_pb2.EventServiceSubscribeResponse]]:
        """Yield the retained events from the oldest to the newest. Later events come from the log."""
        events = self._store.events
        skip_other_topics = self._topics.index_retained(events)
        following, overtaken = skip_other_topics(events.retained_numbers.start), 0
        if self._is_continuing and self._has_unreported_loss():  # it may have occurred while the RESET was sent
            yield [self._reset_for_loss("events after this subscriber's position are no longer retained")]
        while self._reading:
            kept = events.retained_numbers
            if following < kept.start and self._before and not events.gaps.is_behind_horizon(self._before):
                following = skip_other_topics(kept.start)  # the subscriber has received the expired events elsewhere
            if following < kept.start:
                cause = "events expired before this subscriber had read them"
                if (overtaken := overtaken + 1) > MAX_RETENTION_OVERRUNS:
                    raise LimitError(f"{cause}; start over, and read faster", reason=Reason.SLOW_WATCHER)
                following = skip_other_topics(kept.start)
                yield [self._reset_for_loss(cause)]
                continue
            found: list[Record] = []
            size, first = 0, following
            for _ in range(CHUNK_EVENTS):
                if following >= kept.stop:
                    break
                record = events.get_delivered(following)
                following = skip_other_topics(following + 1)
                if self._is_wanted(record):
                    found.append(record)
                    size += event_size(record)
                    if size > CHUNK_BYTES:
                        break
            if not try_reserve_room(size + ITEM_BYTES * len(found)):
                following, found = first, []
            self._reading = following < kept.stop
            yield (_event_response(record, "") for record in found)
        if self._report_position:  # a chunk is read only when the subscriber is caught up with the log
            self._position = events.position()

    def change_responses(
        self, entries: list[LogEntry[Update | Notice]], token: Callable[[int], str], cache: ResponseCache
    ) -> Iterable[event_pb2.EventServiceSubscribeResponse]:
        """Yield the matching events and all gaps.

        During the snapshot, events are skipped because it will include them.
        """
        for entry in entries:
            item = entry.item
            if type(item) is EventUpdate:
                if not self._reading and self._is_wanted(item.record):
                    yield cache.get_or_build(entry, token(entry.number), _logged_event_response)
            elif type(item) is GapNotice:
                yield self._reset_for_loss(item.cause)
            elif type(item) is PositionNotice and self._report_position and (resume_token := token(entry.number)):
                yield _position_response(item.position, resume_token)

    def _is_wanted(self, record: Record) -> bool:
        event = event_of(record)
        if event.topic not in self._topics or self._is_received(record):
            return False
        return not (event.request_id and any(map(self._is_received, self._store.events.duplicates_of(record))))

    def _is_received(self, record: Record) -> bool:
        return record.sequence <= self._before.get(record.origin, 0)

    def _has_unreported_loss(self) -> bool:
        gaps = self._store.events.gaps
        is_reported = self._reported_loss and self._reported_gaps == gaps.count
        return not is_reported and not gaps.can_continue(self._before)

    def reset_marker(self, cause: str) -> event_pb2.EventServiceSubscribeResponse:
        """Return RESET, which announces all retained events and says whether earlier ones may be lost."""
        self._is_continuing = True
        if self._has_unreported_loss():
            return self._reset_for_loss(cause)
        response = super().reset_marker(cause)
        response.reset_cause = event_pb2.RESET_CAUSE_EVENTS_MAY_REPEAT
        return response

    def rescope_marker(self, cause: str) -> event_pb2.EventServiceSubscribeResponse:
        """Report a gap, because nothing else tells the subscriber that it has lost a topic."""
        self._is_continuing = True
        return self._reset_for_loss(cause)

    def _reset_for_loss(self, cause: str) -> event_pb2.EventServiceSubscribeResponse:
        self._reported_loss, self._reported_gaps = True, self._store.events.gaps.count
        response = super().reset_marker(f"{cause}; events may be lost")
        response.reset_cause = event_pb2.RESET_CAUSE_EVENTS_MAY_BE_LOST
        return response

    def current_marker(
        self, cause: str, token: str, sync: common_pb2.SyncState
    ) -> event_pb2.EventServiceSubscribeResponse:
        """Return CURRENT, which separates retained from new events."""
        response = super().current_marker("the subscription continues" if self._has_begun else cause, token, sync)
        response.before.extend(common.encode_last(self._before))
        response.position.extend(common.encode_position(self._position))
        self._position, self._has_begun = {}, True
        return response

    def last_responses(self, token: str) -> Iterable[event_pb2.EventServiceSubscribeResponse]:
        """The final position, so that a graceful restart of the node reports no loss."""
        if self._report_position:
            yield _position_response(common.encode_position(self._store.events.position()), token)


def _position_response(position: list[common_pb2.Dot], token: str) -> event_pb2.EventServiceSubscribeResponse:
    kind = event_pb2.SUBSCRIPTION_EVENT_KIND_POSITION
    return event_pb2.EventServiceSubscribeResponse(kind=kind, position=position, resume_token=token)


def _event_response(record: Record, token: str) -> event_pb2.EventServiceSubscribeResponse:
    return event_pb2.EventServiceSubscribeResponse(
        kind=event_pb2.SUBSCRIPTION_EVENT_KIND_EVENT, event=common.encode_event(record), resume_token=token
    )


def _logged_event_response(entry: LogEntry[Any], token: str) -> event_pb2.EventServiceSubscribeResponse:
    return _event_response(entry.item.record, token)


class LoggedChange(NamedTuple):
    """A member's change and its record, which is None if the member has been reaped."""

    change: MemberChange
    record: Record | None

    @property
    def key(self) -> str:
        return self.change.node_id


def _count_tag_bytes(record: Record) -> int:
    return sum(len(name) + len(text) for name, text in record.content.tags.items())


def _estimate_member(record: Record) -> int:
    return 2 * ITEM_BYTES + _count_tag_bytes(record)


class MemberEvents:
    """The log of member changes in one run of a node."""

    def __init__(self, engine: Engine, watchers: Watchers) -> None:
        self.log: WatchLog[LoggedChange] = WatchLog(MAX_MEMBER_LOG_ENTRIES, MAX_MEMBER_LOG_BYTES)
        self.feed = self.log.feeds.acquire(_MemberView.interest, 0)
        self.node_id = engine.store.origin.node_id
        self.run_id = watchers.run_id
        self.engine = engine
        self._watchers = watchers
        self._origins: dict[str, Origin] = {}  # of the members, as of their last change
        watchers.logs.append(self.log)

    def add(self, change: MemberChange, now: float) -> None:
        record = self.engine.store.members().get(change.node_id) if change.after is not None else None
        size = 2 * ENTRY_OVERHEAD_BYTES + (0 if record is None else _count_tag_bytes(record))
        self.log.add(LoggedChange(change, record), size, now, (self.feed,))
        self.log.trim(now, RETAINED_MEMBER_LOG_BYTES)
        self._report_event_gaps(change, record, now)

    def _report_event_gaps(self, change: MemberChange, record: Record | None, now: float) -> None:
        """A generation that is replaced or reaped without having left may have taken its last events with it."""
        gaps = self.engine.store.events.gaps
        if not {change.before, change.after}.isdisjoint((MemberState.SUSPECT, MemberState.DEAD)):
            gaps.record_disruption(now)
        previous = self._origins.pop(change.node_id, None)
        if record is not None:
            self._origins[change.node_id] = record.origin
        if previous and previous != self._origins.get(change.node_id) and change.before is not MemberState.LEFT:
            # A node that is starting may merely have missed the leave, and peers would take a crash for lost events.
            (gaps.record_crash if record and self.engine.ready else gaps.record_disappearance)(previous)

    def refresh(self, *, if_store_changed: bool = False) -> None:
        """Does nothing, since changes are logged when they happen."""

    @contextmanager
    def _admit(self, client: str) -> Iterator[Feed]:
        with self._watchers.admit(client):
            yield self.feed

    def watch(
        self, token: str, client: str = "", *, report_sync: bool = False
    ) -> AsyncGenerator[cluster_pb2.ClusterServiceWatchMembersResponse]:
        """Yield all members, or the changes after the token, and then new changes.

        Raises:
            LocalError: the token is malformed.
            LimitError: there are too many watchers, or this one is too slow.
            NotReadyError: the node is stopping.
        """
        return follow_log(self, _MemberView(self.engine), token, self._admit(client), report_sync=report_sync)


class _MemberView(_Markers[cluster_pb2.ClusterServiceWatchMembersResponse]):
    """The view of a watcher of members."""

    scope = "members"
    noun = "members"
    response = cluster_pb2.ClusterServiceWatchMembersResponse
    markers = (
        cluster_pb2.MEMBER_EVENT_KIND_RESET,
        cluster_pb2.MEMBER_EVENT_KIND_CURRENT,
        cluster_pb2.MEMBER_EVENT_KIND_SYNC,
    )
    interest = Interest(LoggedChange, ("",))

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def snapshot_chunks(self) -> Iterator[Iterable[cluster_pb2.ClusterServiceWatchMembersResponse]]:
        engine = self._engine
        while not try_reserve_room(sum(map(_estimate_member, engine.store.members().values()))):
            yield ()
        now = asyncio.get_running_loop().time()
        found = [members.encode_member(engine, record, now) for _, record in sorted(engine.store.members().items())]
        kind = cluster_pb2.MEMBER_EVENT_KIND_SNAPSHOT
        yield [
            cluster_pb2.ClusterServiceWatchMembersResponse(kind=kind, member=member, cause=member.cause)
            for member in found
        ]

    def change_responses(
        self,
        entries: list[LogEntry[LoggedChange]],
        token: Callable[[int], str],
        cache: ResponseCache,  # noqa: ARG002  a member's age differs between responses
    ) -> Iterable[cluster_pb2.ClusterServiceWatchMembersResponse]:
        return (self._encode_change(entry.item, entry.at, token(entry.number)) for entry in entries)

    def _encode_change(
        self, event: LoggedChange, at: float, token: str
    ) -> cluster_pb2.ClusterServiceWatchMembersResponse:
        change, record = event
        if record is None:
            member = cluster_pb2.Member(node_id=change.node_id)
        else:
            member = members.encode_member(self._engine, record, asyncio.get_running_loop().time())
        status = change.after or change.before  # a reaped member keeps its last status
        member.status = cluster_pb2.MemberStatus.Value(f"MEMBER_STATUS_{status}")
        if change.after is not change.before:
            word = "FORGOTTEN" if change.after is None else change.after
            member.cause = change.cause
        else:
            word = "UPDATED"
        return cluster_pb2.ClusterServiceWatchMembersResponse(
            kind=cluster_pb2.MemberEventKind.Value(f"MEMBER_EVENT_KIND_{word}"),
            member=member,
            cause=change.cause,
            resume_token=token,
            observe_time=encode_moment(at, self._engine.store.wall_offset),
        )
