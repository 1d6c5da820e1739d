"""Log entries for all subscribers, whatever their topics: gaps in the events, and advances of their position.

A subscriber that fails over sends its position to the next node, which compares it with the events that it no longer
holds (core/crdt/event_gaps.py). Events of other topics expire too, so an idle subscriber's position has to advance with
them. Otherwise every failover would report that events may be lost.
"""

from collections.abc import Callable
from typing import NamedTuple

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.liveness.sync_state import SyncStatus
from gossip_grpc.core.model.records import Origin
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.node.wire.common import encode_position

POSITION_INTERVAL = 5.0
"""Minimum seconds between two position reports. An idle cluster sends none."""

STALL_THRESHOLD = 5.0
"""Seconds without any input after which the node assumes that it was frozen."""


class GapNotice(NamedTuple):
    """The node may have missed events."""

    cause: str
    key: str = ""


class PositionNotice(NamedTuple):
    """The origins whose position has advanced."""

    position: list[common_pb2.Dot]
    key: str = ""


Notice = GapNotice | PositionNotice


class EventNotices:
    """Derives the notices from one node's store.

    Attributes:
        gaps: how often subscribers were told of a gap, or would have been. The first sync does not count.
        on_gap: called with the cause of each such gap.
        tracks_positions: whether a subscriber has asked for positions.
    """

    def __init__(self, engine: Engine) -> None:
        self.gaps = 0
        self.on_gap: Callable[[str], None] | None = None
        self.tracks_positions = False
        self._engine = engine
        self._store = store = engine.store
        gaps = store.events.gaps
        if not gaps.is_restored and store.reserved_sequence > gaps.horizon.get(store.origin, 0):  # an unclean shutdown
            store.events.gaps.record_crash(store.origin)
        self._seen_gaps = store.events.gaps.count
        self._was_syncing = engine.sync_state.status is SyncStatus.SYNCING
        self._last_input = store.now
        self._position: dict[Origin, int] = {}
        self._position_version: int | None = None
        self._position_due = store.now + POSITION_INTERVAL

    def take_gap(self) -> GapNotice | None:
        """The gap since the last call, if any. Call it after every input of the engine."""
        gaps, now, status = self._store.events.gaps, self._store.now, self._engine.sync_state.status
        if status is not SyncStatus.IN_SYNC or now - self._last_input > STALL_THRESHOLD:
            gaps.record_disruption(now)
        self._last_input = now
        was_syncing, self._was_syncing = self._was_syncing, status is SyncStatus.SYNCING
        seen, self._seen_gaps = self._seen_gaps, gaps.count
        if seen == gaps.count or was_syncing:  # no subscription has begun before the node is ready
            return None
        self.gaps += 1
        if self.on_gap is not None:
            self.on_gap(gaps.cause)
        return GapNotice(gaps.cause)

    def take_progress(self) -> PositionNotice | None:
        """The advance of the position, if a report is due. All delivered events must be in the log."""
        store = self._store
        if not self.tracks_positions or store.now < self._position_due or store.version == self._position_version:
            return None
        self._position_due, self._position_version = store.now + POSITION_INTERVAL, store.version
        before, self._position = self._position, store.events.position()
        advanced = dict(self._position.items() - before.items())
        return PositionNotice(encode_position(advanced)) if advanced else None
