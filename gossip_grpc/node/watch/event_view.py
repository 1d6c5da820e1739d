"""Builds the responses for subscribers of topics, which receive retained events only on request."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from itertools import chain, islice
from typing import Any

from gossip_grpc.core.crdt.events import EventBuffer, event_of
from gossip_grpc.core.model.changes import EventUpdate, Update
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, event_pb2
from gossip_grpc.node.response_budget import try_reserve_room
from gossip_grpc.node.watch.cursor import scope_checksum
from gossip_grpc.node.watch.feeds import Interest
from gossip_grpc.node.watch.key_log import event_size
from gossip_grpc.node.watch.log import LogEntry, ResponseCache
from gossip_grpc.node.watch.markers import CHUNK_BYTES, ITEM_BYTES, Markers
from gossip_grpc.node.watch.notices import GapNotice, Notice, PositionNotice
from gossip_grpc.node.wire import common

CHUNK_EVENTS = 1_000
"""Number of retained events that one chunk examines."""

MAX_INDEXED_EVENTS = 20_000
"""The most retained events that a subscriber looks up by topic. With more, sending them costs more than a scan."""

MAX_RETENTION_OVERRUNS = 3
"""How often retained events may expire ahead of a subscriber before it counts as slow.

This also happens to fast subscribers, because they start with the oldest events, and events that arrived together
expire together.
"""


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


class _Stage(Enum):
    """Where a subscriber's events come from. A replay sends the retained events; otherwise the log has the new ones."""

    STARTING = auto()
    FIRST_REPLAY = auto()
    LIVE = auto()
    LATER_REPLAY = auto()


_TRANSITIONS = {
    (_Stage.STARTING, "replay begins"): _Stage.FIRST_REPLAY,
    (_Stage.FIRST_REPLAY, "replay ends"): _Stage.STARTING,
    (_Stage.STARTING, "CURRENT is sent"): _Stage.LIVE,
    (_Stage.LIVE, "replay begins"): _Stage.LATER_REPLAY,  # after a RESET
    (_Stage.LATER_REPLAY, "replay ends"): _Stage.LIVE,
}
"""Any other input leaves the stage as it is."""

_REPLAYS = _Stage.FIRST_REPLAY, _Stage.LATER_REPLAY


class EventView(Markers[event_pb2.EventServiceSubscribeResponse]):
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
        self._wants_retained, self._wants_position, self._begins_now = retained, report_position, before is None
        self._stage = _Stage.STARTING
        self._before = before or {}
        self._position: dict[Origin, int] = {}  # for the next CURRENT
        self._can_lose_events = bool(before)  # a new subscriber has no position after which events could be missing
        self._gaps_at_last_report: int | None = None
        self.interest = self._topics.interest
        self.scope = _format_event_scope(patterns)
        if requested and set(requested) != set(patterns):
            self.narrowing = scope_checksum(_format_event_scope(requested))
        self.noun = "events that this node retains" if retained else "events from now on"

    def _advance(self, event: str) -> None:
        self._stage = _TRANSITIONS.get((self._stage, event), self._stage)

    def snapshot_chunks(self) -> Iterator[Iterable[event_pb2.EventServiceSubscribeResponse]]:
        """Yield the retained events in delivery order, if the subscriber has asked for them."""
        if self._wants_retained:
            self._advance("replay begins")
        if self._begins_now:  # decided only now that the node is ready, since events of its first sync are not new
            self._before = self._store.events.last_delivered()
        return self._retained_chunks()

    def _retained_chunks(self) -> Iterator[Iterable[event_pb2.EventServiceSubscribeResponse]]:
        """Yield the retained events from the oldest to the newest. Later events come from the log."""
        events = self._store.events
        skip_other_topics = self._topics.index_retained(events)
        following, overtaken = skip_other_topics(events.retained_numbers.start), 0
        if self._can_lose_events and self._has_unreported_loss():  # it may have occurred while the RESET was sent
            yield [self._reset_for_loss("events after this subscriber's position are no longer retained")]
        while self._stage in _REPLAYS:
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
            if following >= kept.stop:
                self._advance("replay ends")
            yield (_event_response(record, "") for record in found)
        if self._wants_position:  # a chunk is read only when the subscriber is caught up with the log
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
                if self._stage not in _REPLAYS and self._is_wanted(item.record):
                    yield cache.get_or_build(entry, token(entry.number), _logged_event_response)
            elif type(item) is GapNotice:
                yield self._reset_for_loss(item.cause)
            elif type(item) is PositionNotice and self._wants_position and (resume_token := token(entry.number)):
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
        return self._gaps_at_last_report != gaps.count and not gaps.can_continue(self._before)

    def reset_marker(self, cause: str) -> event_pb2.EventServiceSubscribeResponse:
        """Return RESET, which announces all retained events and says whether earlier ones may be lost."""
        self._can_lose_events = True
        if self._has_unreported_loss():
            return self._reset_for_loss(cause)
        response = super().reset_marker(cause)
        response.reset_cause = event_pb2.RESET_CAUSE_EVENTS_MAY_REPEAT
        return response

    def rescope_marker(self, cause: str) -> event_pb2.EventServiceSubscribeResponse:
        """Report a gap, because nothing else tells the subscriber that it has lost a topic."""
        self._can_lose_events = True
        return self._reset_for_loss(cause)

    def _reset_for_loss(self, cause: str) -> event_pb2.EventServiceSubscribeResponse:
        self._gaps_at_last_report = self._store.events.gaps.count
        response = super().reset_marker(f"{cause}; events may be lost")
        response.reset_cause = event_pb2.RESET_CAUSE_EVENTS_MAY_BE_LOST
        return response

    def current_marker(
        self, cause: str, token: str, sync: common_pb2.SyncState
    ) -> event_pb2.EventServiceSubscribeResponse:
        """Return CURRENT, which separates retained from new events."""
        is_first = self._stage is _Stage.STARTING
        response = super().current_marker(cause if is_first else "the subscription continues", token, sync)
        response.before.extend(common.encode_last(self._before))
        response.position.extend(common.encode_position(self._position))
        self._position = {}
        self._advance("CURRENT is sent")
        return response

    def last_responses(self, token: str) -> Iterable[event_pb2.EventServiceSubscribeResponse]:
        """The final position, so that a graceful restart of the node reports no loss."""
        if self._wants_position:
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
