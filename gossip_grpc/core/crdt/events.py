"""The event buffer: retains published events for a while, and delivers them to subscribers in order.

Each event is a record with its own slot, so a store accepts it once, by whichever path it arrives. The events of one
origin are delivered in publish order. Each names its predecessor (`Event.previous`), and waits until the predecessor
has been delivered, or is covered without a record because it expired elsewhere. A predecessor may have been lost with
its publisher, so an event waits at most `REORDER_TIMEOUT`. It waits longer only while its publisher is alive at another
site, because the predecessor may then be queued behind a bulk load.

Events with the same topic and `request_id` are retries of one publish call, and a store delivers only the first. It
retains the duplicates undelivered, for peers that have not received the first.

Events are dropped `retention` seconds after delivery, and sooner above `MAX_RETAINED_BYTES`. Their dots stay covered,
so none is delivered twice. event_gaps.py detects the events that a store has missed.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from heapq import heappop, heappush

from gossip_grpc.common.session_tokens import EventRange
from gossip_grpc.core.crdt.event_gaps import EventGaps
from gossip_grpc.core.crdt.received_events import ReceivedEvents, range_of
from gossip_grpc.core.model.changes import ChangeLog, EventUpdate
from gossip_grpc.core.model.records import Event, Origin, Record, value_bytes_of
from gossip_grpc.core.model.sorted_keys import SortedItems
from gossip_grpc.core.model.version_vector import Coverage

MAX_PUBLISHERS = 10_000
"""The most origins whose last delivered event is tracked. Older origins fall back on the less exact coverage."""

MAX_RETAINED_BYTES = 256 << 20
"""The most memory that the payloads of delivered events and their duplicates take. The oldest are dropped first."""

REORDER_TIMEOUT = 5.0
"""Seconds that an event waits for its predecessor, which may no longer exist on any node."""

MAX_REMOTE_WAIT, MAX_WAITING_BYTES = 300.0, 64 << 20
"""Limits of the longer wait for a publisher at another site: seconds, and the memory of all waiting events."""

_BYTES_PER_WAITING_EVENT = 1_000
"""Approximate memory of a waiting event, without its payload."""


class EventBuffer:
    """The events that one store retains: delivered ones in delivery order, and those waiting for a predecessor.

    Args:
        coverage: the store's coverage, which includes an event's dot before the event is added here.

    Attributes:
        gaps: the events that the store may have missed, or no longer holds.
        received: the events that the store has ever delivered, or taken for duplicates.
        is_live_remote: tells whether a publisher is alive at another site.
    """

    def __init__(self, coverage: Coverage, changes: ChangeLog) -> None:
        self.gaps = EventGaps(coverage)
        self.received = ReceivedEvents()
        self.is_live_remote: Callable[[Origin], bool] | None = None
        self._coverage = coverage
        self._changes = changes
        self._number = 0
        self._delivered: dict[int, tuple[float, Record]] = {}  # by delivery number, with the delivery time
        self._by_topic: SortedItems[tuple[str, int]] = SortedItems()  # the same events: topic and delivery number
        self._last_delivered: dict[Origin, int] = {}  # sequence of the last delivered event
        self._waiting: dict[Origin, dict[int, tuple[float, Record]]] = {}  # by the predecessor's sequence
        self._awaited: dict[Origin, list[int]] = {}  # min-heaps of awaited sequences; may have stale entries
        self._arrivals: deque[tuple[float, Origin, int, Record]] = deque()  # waiting events by arrival; may be stale
        self._size = 0
        self._delivered_bytes = self._duplicate_bytes = self._waiting_bytes = 0
        self._requests: dict[tuple[str, str], Record] = {}  # delivered events by topic and request_id
        self._duplicate_queue: deque[tuple[float, Record]] = deque()  # with the time each would have been delivered
        self._duplicates: dict[tuple[str, str], list[Record]] = {}  # the same records, by topic and request_id

    def __len__(self) -> int:
        return self._size

    def on_slot_change(self, _old: Record | None, new: Record | None, _cause: Record, now: float) -> None:
        """Deliver a new event, or queue it behind its predecessor; see `RecordIndex.on_slot_change` in slots.py."""
        if new is None:
            return  # `pop_expired` has already removed it
        origin, previous = new.origin, event_of(new).previous
        self._size += 1
        # Only a faulty peer sends two events with the same predecessor. The second one does not wait.
        if self._is_deliverable(origin, previous) or previous in self._waiting.get(origin, {}):
            self._deliver_chain(new, now)
            return
        self._waiting.setdefault(origin, {})[previous] = (now, new)
        self._waiting_bytes += _BYTES_PER_WAITING_EVENT + _payload_bytes(new)
        heappush(self._awaited.setdefault(origin, []), previous)
        self._arrivals.append((now, origin, previous, new))

    def deliver_due(self, now: float) -> None:
        """Deliver the waiting events that have timed out, or whose predecessors no longer need to be awaited."""
        while self.deadline() <= now:
            _, origin, previous, record = self._arrivals.popleft()
            if self._may_keep_waiting(origin, now - self._waiting[origin][previous][0]):
                self._arrivals.append((now, origin, previous, record))
                continue
            while (first := self._first_awaited(origin)) is not None and first <= previous:  # earlier events go first
                if self._last_delivered.get(origin, 0) < first and not self._coverage.covers(origin, first):
                    cause = f"an event of {origin.node_id} did not arrive within {REORDER_TIMEOUT:g} s of its successor"
                    self.gaps.record_gap(origin, first, cause)
                self._deliver_waiting(origin, first, now)
        for origin in sorted(self._waiting):
            while (first := self._first_awaited(origin)) is not None and self._is_deliverable(origin, first):
                self._deliver_waiting(origin, first, now)

    def _deliver_waiting(self, origin: Origin, previous: int, now: float) -> None:
        self._deliver_chain(self._stop_waiting(origin, previous), now)
        self._changes.add(origin)  # so that a disk saves `received`

    def _may_keep_waiting(self, origin: Origin, waited: float) -> bool:
        is_within_limits = waited < MAX_REMOTE_WAIT and self._waiting_bytes <= MAX_WAITING_BYTES
        return is_within_limits and self.is_live_remote is not None and self.is_live_remote(origin)

    def _stop_waiting(self, origin: Origin, previous: int) -> Record:
        _, record = self._waiting[origin].pop(previous)
        self._waiting_bytes -= _BYTES_PER_WAITING_EVENT + _payload_bytes(record)
        return record

    def deadline(self) -> float:
        """Return the latest time at which to call `deliver_due`; infinite if no event is waiting."""
        while self._arrivals:
            since, origin, previous, record = self._arrivals[0]
            if self._waiting.get(origin, {}).get(previous, (0.0, None))[1] is record:
                return since + REORDER_TIMEOUT
            self._arrivals.popleft()
        return float("inf")

    def last_delivered(self) -> dict[Origin, int]:
        """Return the sequence of each origin's last delivered event."""
        return dict(self._last_delivered)

    def has_missed(self, events: EventRange) -> bool:
        """Whether the store has passed the end of a range without receiving all of its events."""
        awaited = self._first_awaited(events.origin)
        is_pending = awaited is not None and awaited < events.last
        return self._coverage.covers(events.origin, events.last) and not (is_pending or self.received.includes(events))

    def forget_origin(self, origin: Origin) -> None:
        """Drop a retired origin from the position."""
        self._last_delivered.pop(origin, None)
        self.gaps.forget_origin(origin)

    def position(self) -> dict[Origin, int]:
        """For each origin, the sequence up to which every event has been delivered or is behind the horizon."""
        position = {origin: self._coverage.sequence(origin) for origin in self._coverage.origins()}
        for source in (self.gaps.horizon, self._last_delivered):
            for origin, sequence in source.items():
                position[origin] = max(position.get(origin, 0), sequence)
        for origin in self._waiting:  # a waiting event may be covered already
            position[origin] = self._last_delivered.get(origin, 0)
        return {origin: sequence for origin, sequence in position.items() if sequence}

    def save_horizon(self) -> str:
        """Return the horizon that the store will have once its events are gone, for `EventGaps.restore_horizon`."""
        held = [*self._delivered.values(), *self._duplicate_queue]
        held += [entry for waiting in self._waiting.values() for entry in waiting.values()]
        return self.gaps.encode_horizon([*self._last_delivered.items(), *(record.dot for _, record in held)])

    def duplicates_of(self, record: Record) -> Iterable[Record]:
        """The retained retries of a delivered event. Another node may have delivered one of them instead."""
        return self._duplicates.get(_request_key(record), ())

    @property
    def retained_numbers(self) -> range:
        """The delivery numbers of the delivered events that are still retained."""
        return range(self._number - len(self._delivered) + 1, self._number + 1)

    def get_delivered(self, number: int) -> Record:
        """Return the event with this delivery number, which must be in `retained_numbers`."""
        return self._delivered[number][1]

    def numbers_of_topic(self, name: str, *, is_prefix: bool) -> Iterator[int]:
        """Yield the delivery numbers of the retained events of a topic, or of all topics with a prefix, by topic."""
        for topic, number in self._by_topic.items((name, 0)):
            if not (topic.startswith(name) if is_prefix else topic == name):
                return
            yield number

    @property
    def is_over_budget(self) -> bool:
        """Whether the retained payloads exceed `MAX_RETAINED_BYTES`."""
        return self._delivered_bytes + self._duplicate_bytes > MAX_RETAINED_BYTES

    def pop_expired(self, now: float, retention: float) -> Iterator[Record]:
        """Remove and yield the events and duplicates that are `retention` seconds old or exceed the byte budget.

        Duplicates only get the part of the budget that delivered events leave.
        """
        for number in self.retained_numbers:
            since, record = self._delivered[number]
            if now - since < retention and self._delivered_bytes <= MAX_RETAINED_BYTES:
                break
            del self._delivered[number]
            self._by_topic.discard((event_of(record).topic, number))
            self._delivered_bytes -= _payload_bytes(record)
            self._requests.pop(_request_key(record), None)
            self._size -= 1
            self.gaps.advance_horizon(record.origin, record.sequence)
            yield record
        while self._duplicate_queue and (now - self._duplicate_queue[0][0] >= retention or self.is_over_budget):
            _, record = self._duplicate_queue.popleft()
            self._duplicate_bytes -= _payload_bytes(record)
            duplicates = self._duplicates[_request_key(record)]
            del duplicates[0]
            if not duplicates:
                del self._duplicates[_request_key(record)]
            self._size -= 1
            yield record

    def find_published(self, topic: str, request_id: str) -> Record | None:
        """Return the event published for a request, if it has been delivered and is still retained."""
        return self._requests.get((topic, request_id))

    def _is_deliverable(self, origin: Origin, previous: int) -> bool:
        """Whether an event need not wait: its predecessor was delivered, or is covered and will never arrive."""
        if self._last_delivered.get(origin, 0) >= previous:
            return True
        if self._coverage.sequence(origin) < previous:
            return False
        first = self._first_awaited(origin)
        return first is None or first >= previous or self._waiting[origin][first][1].sequence > previous

    def _first_awaited(self, origin: Origin) -> int | None:
        """Return the lowest sequence of this origin that an event is waiting for, or None."""
        waiting = self._waiting.get(origin)
        if not waiting:
            return None
        order = self._awaited[origin]
        while order[0] not in waiting:
            heappop(order)
        return order[0]

    def _deliver_chain(self, record: Record, now: float) -> None:
        """Deliver an event and the chain of successors that waited for it, skipping duplicates."""
        waiting = self._waiting.get(record.origin, {})
        chain = [record]
        while chain[-1].sequence in waiting:
            chain.append(self._stop_waiting(record.origin, chain[-1].sequence))
        for event in chain:
            self.received.add(*range_of(event))
            request = _request_key(event)
            if request in self._requests:
                self._duplicate_queue.append((now, event))
                self._duplicate_bytes += _payload_bytes(event)
                self._duplicates.setdefault(request, []).append(event)
                continue
            if request[1]:
                self._requests[request] = event
            self._number += 1
            self._delivered[self._number] = (now, event)
            self._by_topic.add((request[0], self._number))
            self._delivered_bytes += _payload_bytes(event)
            if self._changes.is_watched:
                self._changes.add(EventUpdate(event))
        last = max(self._last_delivered.pop(record.origin, 0), chain[-1].sequence)
        self._last_delivered[record.origin] = last
        if len(self._last_delivered) > MAX_PUBLISHERS:
            del self._last_delivered[next(iter(self._last_delivered))]
        if not waiting:
            self._waiting.pop(record.origin, None)
            self._awaited.pop(record.origin, None)


def _payload_bytes(record: Record) -> int:
    return value_bytes_of(record.kind, record.slot, record.content)


def _request_key(record: Record) -> tuple[str, str]:
    event = event_of(record)
    return event.topic, event.request_id


def event_of(record: Record) -> Event:
    """The content of an event's record."""
    event: Event = record.content
    return event
