"""What watchers receive: the existing data in order of the keys, then changes.

Subscribers get retained events only if they ask for them. Watchers of members get all members, then each change.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from os.path import commonprefix
from typing import Any, Generic, NamedTuple, TypeVar, cast

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.limits import RESERVED
from gossip_grpc.core.members.membership import MemberChange
from gossip_grpc.core.state.changes import CounterUpdate, EventUpdate, RegisterUpdate, SetUpdate, Update, UpdateCause
from gossip_grpc.core.state.events import event_of
from gossip_grpc.core.state.records import Origin, Record, value_of, value_order
from gossip_grpc.core.state.sets import Place, element_at
from gossip_grpc.core.state.store import Store
from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2, counter_pb2, event_pb2, kv_pb2, set_pb2
from gossip_grpc.watch.log import Log, LogEntry, Watchers, follow, size_of
from gossip_grpc.wire import common, digests, members
from gossip_grpc.wire.common import encode_moment

PIECE = 200
"""Keys, or elements of a set, that one step reads."""

PIECE_BYTES = 64 << 10
"""Bytes of values that end a piece. While a piece is sent, its values stay in memory."""

LARGEST = digests.MAX_MESSAGE_BYTES - 64
"""Largest event in bytes, without its time. gRPC clients accept 4 MiB by default."""

EVENTS_PIECE = 1_000
"""Retained events that one step examines."""

MAX_OVERTAKEN = 3
"""How often a node may forget retained events ahead of a subscriber, until that counts as slow. Fast subscribers meet
this too: they begin with the oldest events, and a node forgets together what it got together."""

KEPT_MEMBERS = 10_000
"""Most changes in the log of members."""

LAST_RESERVED = f"{RESERVED}\U0010ffff"
"""The keys of clients come after it."""

_KINDS = {
    UpdateCause.EXPIRED: kv_pb2.KEY_VALUE_EVENT_KIND_EXPIRED,
    UpdateCause.HIDDEN: kv_pb2.KEY_VALUE_EVENT_KIND_HIDDEN,
    UpdateCause.SHOWN: kv_pb2.KEY_VALUE_EVENT_KIND_SHOWN,
}

_BEFORE: Place = (-1, b"")
"""The place before all elements of a set."""

U = TypeVar("U", RegisterUpdate, CounterUpdate, SetUpdate)
P = TypeVar("P", str, tuple[str, Place])
R = TypeVar("R")


class _Markers(Generic[R]):
    """Makes the two responses of a view that carry no data."""

    response: Callable[..., R]
    markers: tuple[int, int]  # the kinds of events for `reset` and `current`

    def reset(self, cause: str) -> R:
        """Tells the watcher to forget all that it has, since a snapshot follows."""
        return self.response(kind=self.markers[0], cause=cause)

    def current(self, cause: str, token: str) -> R:
        """The marker between existing and new data."""
        return self.response(kind=self.markers[1], cause=cause, resume_token=token)


class _Walk(_Markers[R], Generic[U, P, R]):
    """One watcher's position in the existing data."""

    call: str
    kind: type[U]

    def __init__(self, store: Store, prefix: str) -> None:
        self.scope = f"{self.call} {prefix}"
        self._store = store
        self.prefix = prefix
        self._reached: P | None = None  # the last place that has been sent; None for all

    def events(self, entries: list[LogEntry[Update]], token: Callable[[int], str]) -> Iterable[R]:
        """The watched changes of places that a piece has reached."""
        kind, prefix, reached = self.kind, self.prefix, self._reached
        found: list[Any] = [
            entry for entry in entries if type(entry.item) is kind and entry.item.key.startswith(prefix)
        ]
        if reached is not None:
            found = [entry for entry in found if self._place(entry.item) <= reached]
        return (self._dated(entry, token) for entry in found)

    def _dated(self, entry: LogEntry[Any], token: Callable[[int], str]) -> R:
        response: Any = self._event(entry.item, token(entry.number))
        response.observe_time.CopyFrom(encode_moment(entry.at, self._store.wall_offset))
        return cast("R", response)

    def _place(self, update: U) -> P:
        raise NotImplementedError

    def _event(self, update: U, token: str) -> R:
        raise NotImplementedError


class KeyValueView(_Walk[RegisterUpdate, str, kv_pb2.KeyValueServiceWatchResponse]):
    """The view of a watcher of registers."""

    call = "kv"
    noun = "entries"
    response = kv_pb2.KeyValueServiceWatchResponse
    markers = kv_pb2.KEY_VALUE_EVENT_KIND_RESET, kv_pb2.KEY_VALUE_EVENT_KIND_CURRENT
    kind = RegisterUpdate

    def pieces(self) -> Iterator[Iterable[kv_pb2.KeyValueServiceWatchResponse]]:
        self._reached = LAST_RESERVED
        while records := self._next():
            self._reached = str(records[-1].slot)
            yield map(_entry, records)
        self._reached = None

    def events(self, entries: list[LogEntry[Update]], token: Callable[[int], str]) -> Iterable[Any]:
        """Those of clients' keys."""
        return super().events([entry for entry in entries if entry.item.key > LAST_RESERVED], token)

    def _place(self, update: RegisterUpdate) -> str:
        return update.key

    def _next(self) -> list[Record]:
        records: list[Record] = []
        size = 0
        for key in self._store.registers.keys.after(self.prefix, self._reached):
            record = self._store.registers.get(key)
            if record is not None:
                records.append(record)
                size += len(value_of(record) or "")
                if len(records) == PIECE or size > PIECE_BYTES:
                    break
        return records

    def _event(self, update: RegisterUpdate, token: str) -> kv_pb2.KeyValueServiceWatchResponse:
        old = None if update.before is None else value_of(update.before)
        response = kv_pb2.KeyValueServiceWatchResponse(
            kind=_kind(update),
            key=update.key,
            entry=None if update.after is None else common.encode_entry(update.after),
            old_value=None if old is None else common.encode_value(old),
            dot=common.encode_dot(update.record),
            clock=update.record.clock,
            resume_token=token,
        )
        if response.ByteSize() > LARGEST:
            response.ClearField("old_value")
            response.old_value_omitted = True
        return response


class CounterView(_Walk[CounterUpdate, str, counter_pb2.CounterServiceWatchResponse]):
    """The view of a watcher of counters."""

    call = "counter"
    noun = "counters"
    response = counter_pb2.CounterServiceWatchResponse
    markers = counter_pb2.COUNTER_EVENT_KIND_RESET, counter_pb2.COUNTER_EVENT_KIND_CURRENT
    kind = CounterUpdate

    def pieces(self) -> Iterator[Iterable[counter_pb2.CounterServiceWatchResponse]]:
        store = self._store
        self._reached = ""
        while keys := list(islice(store.counters.keys.after(self.prefix, self._reached), PIECE)):
            self._reached = keys[-1]
            kind = counter_pb2.COUNTER_EVENT_KIND_SNAPSHOT
            yield [
                counter_pb2.CounterServiceWatchResponse(
                    kind=kind, counter=common.encode_counter(key, store.counters.value(key))
                )
                for key in keys
            ]
        self._reached = None

    def _place(self, update: CounterUpdate) -> str:
        return update.key

    def _event(self, update: CounterUpdate, token: str) -> counter_pb2.CounterServiceWatchResponse:
        return counter_pb2.CounterServiceWatchResponse(
            kind=counter_pb2.COUNTER_EVENT_KIND_CHANGED,
            counter=common.encode_counter(update.key, update.after),
            old_counter=common.encode_counter(update.key, update.before),
            dot=common.encode_dot(update.record),
            clock=update.record.clock,
            resume_token=token,
        )


class SetView(_Walk[SetUpdate, tuple[str, Place], set_pb2.SetServiceWatchResponse]):
    """The view of a watcher of sets."""

    call = "set"
    noun = "elements"
    response = set_pb2.SetServiceWatchResponse
    markers = set_pb2.SET_EVENT_KIND_RESET, set_pb2.SET_EVENT_KIND_CURRENT
    kind = SetUpdate

    def pieces(self) -> Iterator[Iterable[set_pb2.SetServiceWatchResponse]]:
        """The existing elements: set by set, text before bytes, each in order."""
        store = self._store
        self._reached = ("", _BEFORE)
        while self._reached is not None:
            key, last = self._reached
            places = self._next(key, last)
            if places:
                self._reached = (key, places[-1])
                yield (_element(key, place) for place in places)
                continue
            following = next(store.sets.keys.after(self.prefix, key), None)
            self._reached = None if following is None else (following, _BEFORE)  # all before it has been sent

    def _next(self, key: str, last: Place) -> list[Place]:
        places: list[Place] = []
        size = 0
        for place in self._store.sets.places(key, last):
            places.append(place)
            size += len(place[1])
            if len(places) == PIECE or size > PIECE_BYTES:
                break
        return places

    def _place(self, update: SetUpdate) -> tuple[str, Place]:
        return update.key, value_order(update.element)

    def _event(self, update: SetUpdate, token: str) -> set_pb2.SetServiceWatchResponse:
        return set_pb2.SetServiceWatchResponse(
            kind=set_pb2.SET_EVENT_KIND_ADDED if update.present else set_pb2.SET_EVENT_KIND_REMOVED,
            key=update.key,
            element=common.encode_value(update.element),
            dot=common.encode_dot(update.record),
            clock=update.record.clock,
            resume_token=token,
        )


def _entry(record: Record) -> kv_pb2.KeyValueServiceWatchResponse:
    return kv_pb2.KeyValueServiceWatchResponse(
        kind=kv_pb2.KEY_VALUE_EVENT_KIND_SNAPSHOT,
        key=str(record.slot),
        entry=common.encode_entry(record),
        dot=common.encode_dot(record),
        clock=record.clock,
    )


def _element(key: str, place: Place) -> set_pb2.SetServiceWatchResponse:
    kind = set_pb2.SET_EVENT_KIND_SNAPSHOT
    return set_pb2.SetServiceWatchResponse(kind=kind, key=key, element=common.encode_value(element_at(place)))


def _kind(update: RegisterUpdate) -> kv_pb2.KeyValueEventKind.ValueType:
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


class Topics:
    """A set of topics, and of prefixes of topics (`news/*`)."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self.patterns = sorted(set(patterns))
        self._whole = frozenset(pattern for pattern in self.patterns if not pattern.endswith("*"))
        self._beginnings = tuple(pattern[:-1] for pattern in self.patterns if pattern.endswith("*"))

    def __contains__(self, topic: str) -> bool:
        return topic in self._whole or topic.startswith(self._beginnings)


class EventView:
    """One subscriber's position in the retained events.

    Args:
        patterns: the topics, or prefixes that end in `*`.
        retained: whether to begin with the retained events. Must be true if the node cannot continue from a token.
        before: the last event of each origin when the subscription began without retained events; those are not part of
            it. None if it begins now.
    """

    kind = EventUpdate

    def __init__(
        self, store: Store, patterns: Sequence[str], *, retained: bool, before: Mapping[Origin, int] | None
    ) -> None:
        self._store = store
        self._topics = Topics(patterns)
        self._retained = retained
        self._reading = False  # pieces of retained events
        self._before = store.events.last() if before is None else before
        self.prefix = commonprefix([pattern.removesuffix("*") for pattern in patterns])  # noqa: RUF071  letters are meant
        self.scope = f"event {self._topics.patterns}"
        self.noun = "events that this node keeps" if retained else "events from now on"

    def pieces(self) -> Iterator[Iterable[event_pb2.EventServiceSubscribeResponse]]:
        """The retained events in the order of their delivery; none if the subscriber did not ask for them."""
        self._reading = self._retained
        return self._kept()

    def _kept(self) -> Iterator[Iterable[event_pb2.EventServiceSubscribeResponse]]:
        """The retained events, from the first one when it is read to the last. Later events are in the log."""
        following, overtaken = self._store.events.kept.start, 0
        while self._reading:
            kept = self._store.events.kept
            if following < kept.start:
                cause = "events were forgotten before this subscriber had read them"
                if (overtaken := overtaken + 1) > MAX_OVERTAKEN:
                    raise LimitError(f"{cause}; begin anew, and read faster", reason=Reason.SLOW_WATCHER)
                following = kept.start
                yield [self.reset(f"{cause}; all that are left follow")]
                continue
            found: list[Record] = []
            size = 0
            for number in range(following, min(following + EVENTS_PIECE, kept.stop)):
                following = number + 1
                record = self._store.events.told(number)
                if self._is_wanted(record):
                    found.append(record)
                    size += size_of(record)
                    if size > PIECE_BYTES:
                        break
            self._reading = following < kept.stop
            yield (_response(record, "") for record in found)

    def events(
        self, entries: list[LogEntry[Update]], token: Callable[[int], str]
    ) -> Iterable[event_pb2.EventServiceSubscribeResponse]:
        """The events of these topics. None while pieces are read, since the pieces will include them."""
        if self._reading:
            return
        for entry in entries:
            update = entry.item
            if type(update) is EventUpdate and self._is_wanted(update.record):
                yield _response(update.record, token(entry.number))

    def _is_wanted(self, record: Record) -> bool:
        return event_of(record).topic in self._topics and record.sequence > self._before.get(record.origin, 0)

    def reset(self, cause: str) -> event_pb2.EventServiceSubscribeResponse:
        """Tells the subscriber that all retained events follow."""
        return event_pb2.EventServiceSubscribeResponse(kind=event_pb2.SUBSCRIPTION_EVENT_KIND_RESET, cause=cause)

    def current(self, cause: str, token: str) -> event_pb2.EventServiceSubscribeResponse:
        """The marker between retained and new events."""
        kind = event_pb2.SUBSCRIPTION_EVENT_KIND_CURRENT
        return event_pb2.EventServiceSubscribeResponse(
            kind=kind, cause=cause, resume_token=token, before=common.encode_last(self._before)
        )


def _response(record: Record, token: str) -> event_pb2.EventServiceSubscribeResponse:
    return event_pb2.EventServiceSubscribeResponse(
        kind=event_pb2.SUBSCRIPTION_EVENT_KIND_EVENT, event=common.encode_event(record), resume_token=token
    )


class LoggedChange(NamedTuple):
    """A change of a member, and its record; None if the member is forgotten."""

    change: MemberChange
    record: Record | None

    @property
    def key(self) -> str:
        return self.change.node_id


class MemberEvents:
    """The changes of members in one run of a node."""

    def __init__(self, engine: Engine, watchers: Watchers) -> None:
        self.log: Log[LoggedChange] = Log(KEPT_MEMBERS)
        self.node_id = engine.store.origin.node_id
        self.life = watchers.life
        self._engine = engine
        self._watchers = watchers

    def add(self, change: MemberChange, now: float) -> None:
        record = self._engine.store.members().get(change.node_id) if change.after is not None else None
        self.log.add([(LoggedChange(change, record), 0)], now)

    def refresh(self) -> None:
        """Does nothing, since changes are logged when they happen."""

    def watch(
        self, token: str, client: str = ""
    ) -> AsyncGenerator[cluster_pb2.ClusterServiceWatchMembersResponse, None]:
        """All members, or the changes after the token; then new changes.

        Raises:
            LocalError: the token is malformed.
            LimitError: there are too many watchers, or this one is too slow.
            NotReadyError: the node stops.
        """
        return follow(self, _Members(self._engine), token, self._watchers.admit(client))


class _Members(_Markers[cluster_pb2.ClusterServiceWatchMembersResponse]):
    """The view of a watcher of members."""

    scope = "members"
    noun = "members"
    response = cluster_pb2.ClusterServiceWatchMembersResponse
    markers = cluster_pb2.MEMBER_EVENT_KIND_RESET, cluster_pb2.MEMBER_EVENT_KIND_CURRENT
    kind = LoggedChange
    prefix = ""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def pieces(self) -> Iterator[Iterable[cluster_pb2.ClusterServiceWatchMembersResponse]]:
        engine, now = self._engine, asyncio.get_running_loop().time()
        found = [members.encode(engine, record, now) for _, record in sorted(engine.store.members().items())]
        kind = cluster_pb2.MEMBER_EVENT_KIND_SNAPSHOT
        yield [
            cluster_pb2.ClusterServiceWatchMembersResponse(kind=kind, member=member, cause=member.cause)
            for member in found
        ]

    def events(
        self, entries: list[LogEntry[LoggedChange]], token: Callable[[int], str]
    ) -> Iterable[cluster_pb2.ClusterServiceWatchMembersResponse]:
        return (self._event(entry.item, entry.at, token(entry.number)) for entry in entries)

    def _event(self, event: LoggedChange, at: float, token: str) -> cluster_pb2.ClusterServiceWatchMembersResponse:
        change, record = event
        if record is None:
            member = cluster_pb2.Member(node_id=change.node_id)
        else:
            member = members.encode(self._engine, record, asyncio.get_running_loop().time())
        status = change.after or change.before  # the last status, if the member is forgotten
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
