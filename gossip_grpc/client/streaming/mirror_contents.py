"""The contents of a mirror: the state from its watch, overlaid with its own client's writes. No IO.

A write is acknowledged before or after the watch delivers it. Until the watch has delivered that write or a later one
of the same key, reads return the written value. So neither a write nor a read waits for the network.

The changes of an atomic batch are collected until the last one has arrived, and then applied in one step.

Reads omit a key once its expiry time has passed on this machine's clock, because in an outage no node reports that.
"""

import threading
import time
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Any, NamedTuple

from gossip_grpc.client.calls import RequestStream
from gossip_grpc.client.operations.entry_columns import read_expiries, read_values, read_versions, read_writers
from gossip_grpc.client.operations.fields import read_dot, read_time, read_value
from gossip_grpc.client.results import Dot, KeyValueEvent, KeyValueEventKind, Origin, Session, Value
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.process.runtime.process import ProcessLocal

OVERLAY_TIMEOUT = 30.0
"""Seconds for which a healthy mirror shows a write that its watch does not deliver. That happens if the watch is at
another node, and the write loses a conflict there or is lost with its node."""

MAX_DELETIONS = 10_000
"""Deleted keys whose version is kept, for acknowledgements that arrive after a later deletion."""


class KeyVersion(NamedTuple):
    """The last event of a key."""

    dot: Dot | None
    clock: int
    version: int = 0


def _rank_of(write: KeyVersion | AcknowledgedWrite) -> tuple[int, int]:
    """Orders the writes of a key as the nodes do. Release 0.13.0 gives several writes the version of their root."""
    return write.version or write.clock, write.clock


type _FlatVersion = tuple[str, int, int, int, int]
"""A `KeyVersion` as node ID, generation, sequence, version and clock. The garbage collector skips a plain tuple."""


class SnapshotChunk(NamedTuple):
    """Consecutive SNAPSHOT events of a watch, reduced to what a mirror keeps of them."""

    values: dict[str, Value]
    versions: dict[str, _FlatVersion]
    expiries: dict[str, float]
    kind: KeyValueEventKind = KeyValueEventKind.SNAPSHOT
    token: str = ""


def read_snapshot_chunk(columns: kv_pb2.EntryColumns) -> SnapshotChunk:
    """Decode a chunk of a watch's snapshot."""
    keys = columns.keys[:]
    node_ids, generations = zip(*read_writers(columns), strict=True)
    versions = zip(node_ids, generations, columns.sequences[:], read_versions(columns), columns.clocks[:], strict=True)
    return SnapshotChunk(
        dict(zip(keys, read_values(columns), strict=True)),
        dict(zip(keys, versions, strict=True)),
        {key: at for key, at in zip(keys, read_expiries(columns), strict=True) if at is not None},
    )


class AcknowledgedWrite(NamedTuple):
    """An acknowledged put or delete. A delete has no value, and one that found nothing has no dot.

    `expires_at` is a Unix time, or None if the write has kept the key's expiry time.
    """

    key: str
    value: Value | None
    dot: Dot | None
    clock: int
    acknowledged_at: float
    expires_at: float | None = inf
    version: int = 0


def writes_of(request: object, response: Any) -> Iterator[AcknowledgedWrite]:
    """The writes of an acknowledged call. An upload must have one batch, since only then are its dots consecutive."""
    changes: list[tuple[str, Value | None, float | None]]
    if isinstance(request, kv_pb2.KeyValueServiceApplyRequest):
        yield from _writes_of_apply(request, response)
        return
    if isinstance(request, kv_pb2.KeyValueServicePutRequest):
        changes = [_read_put(request)]
    elif isinstance(request, kv_pb2.KeyValueServiceDeleteRequest):
        changes = [(request.key, None, inf)]
    elif isinstance(request, RequestStream):
        changes = [_read_put(entry) for batch in request.messages for entry in batch.entries]
    else:
        return
    session, now = Session.from_message(response.session), time.monotonic()
    is_earlier_write = isinstance(request, kv_pb2.KeyValueServiceDeleteRequest) and not response.found
    last = None if is_earlier_write else next(iter(session.dots + session.complete), None)
    for offset, (key, value, expires_at) in enumerate(changes, 1 - len(changes)):
        dot = last and Dot(last.origin, last.sequence + offset)
        yield AcknowledgedWrite(key, value, dot, session.clock, now, expires_at)


def _read_put(put: Any) -> tuple[str, Value, float | None]:
    if (ttl := read_time(put, "ttl")) is not None:
        return put.key, read_value(put.value), time.time() + ttl
    return put.key, read_value(put.value), None if getattr(put, "keep_expiry", False) else inf


def _writes_of_apply(request: kv_pb2.KeyValueServiceApplyRequest, response: Any) -> Iterator[AcknowledgedWrite]:
    if response.HasField("conflict"):
        return
    changes = [*map(_read_put, request.puts), *((key, None, inf) for key in request.deletes)]
    now = time.monotonic()
    for key, value, expires_at in changes:
        dot = read_dot(response.dots[key]) if key in response.dots else None
        version = response.versions.get(key) or response.root_clocks.get(key, 0)
        yield AcknowledgedWrite(key, value, dot, response.session.clock, now, expires_at, version)


class BatchCollector:
    """Holds back the changes of an atomic batch until its end. A RESET or a new watch needs a new collector."""

    def __init__(self) -> None:
        self._events: list[KeyValueEvent] = []

    def add_event(self, event: KeyValueEvent) -> list[KeyValueEvent]:
        """Return the whole batch if this event ends it, and otherwise an empty list."""
        self._events.append(event)
        if event.batch_continues:
            return []
        batch, self._events = self._events, []
        return batch


class Replica:
    """The keys as one node has sent them: a snapshot and the changes since.

    Attributes:
        expiries: the Unix times at which keys expire. `values` has such a key until the node reports that.
        is_complete: whether the whole snapshot has arrived.
    """

    def __init__(self) -> None:
        self.values: dict[str, Value] = {}
        self.expiries: dict[str, float] = {}
        self.started_at = time.monotonic()
        self.is_complete = False
        self._clock = 0  # the highest one applied
        self._synced_clock: int | None = None
        self._versions: dict[str, KeyVersion | _FlatVersion] = {}
        self._deletions: OrderedDict[str, KeyVersion] = OrderedDict()

    def apply(self, event: KeyValueEvent) -> bool:
        """Apply an event. Returns whether the key's value has changed."""
        value, expires_at = (None, None) if event.entry is None else (event.entry.value, event.entry.expires_at)
        return self._set_value(event.key, value, KeyVersion(event.dot, event.clock, event.version), expires_at)

    def copy_live_values(self) -> dict[str, Value]:
        """The values that have not expired."""
        values, now = self.values.copy(), time.time()
        for key, expires_at in self.expiries.copy().items():
            if expires_at <= now:
                values.pop(key, None)
        return values

    def add_chunk(self, chunk: SnapshotChunk) -> None:
        """Like `apply`, for a chunk of the snapshot. A node sends no change of a key before the key's chunk."""
        self.expiries.update(chunk.expiries)
        self.values.update(chunk.values)
        self._versions.update(chunk.versions)
        self._clock = max(self._clock, *[version[-1] for version in chunk.versions.values()])

    def adopt_new_writes(self, unsynced: Replica, keys: Iterable[str] | None = None) -> list[str]:
        """Copy the writes that a node has made or received since this replica was last in sync.

        A node that has never synced may have no data or an old disk, so nothing else is dropped or rolled back. But its
        site may be offline, and must see its own writes.

        Args:
            unsynced: the complete replica of such a node.
            keys: the keys that have changed there; None for all.

        Returns:
            The keys whose values have changed.
        """
        if (
            self._synced_clock is None
        ):  # values from a cache file have no clocks, so only later changes are surely newer
            self._synced_clock = unsynced._clock if self.values and not self._versions else self._clock
        changed = []
        for key in [*unsynced._versions, *unsynced._deletions] if keys is None else keys:
            version, held = unsynced._version_of(key), self._version_of(key)
            if version is None or (held and _rank_of(version) < _rank_of(held)):
                continue
            expires_at = unsynced.expiries.get(key)
            # A touch has the clock and the version of the value that it extends.
            is_touch = held and _rank_of(version) == _rank_of(held) and (expires_at or 0) > self.expiries.get(key, inf)
            is_new = is_touch or version.clock > self._synced_clock
            if is_new and self._set_value(key, unsynced.values.get(key), version, expires_at):
                changed.append(key)
        return changed

    def _version_of(self, key: str) -> KeyVersion | None:
        version = self._versions.get(key) or self._deletions.get(key)
        if version is None or isinstance(version, KeyVersion):
            return version
        node_id, generation, sequence, number, clock = version
        return KeyVersion(Dot(Origin(node_id, generation), sequence), clock, number)

    def _set_value(self, key: str, value: Value | None, version: KeyVersion, expires_at: float | None) -> bool:
        # A key that reads have hidden is a change when it is renewed.
        before = self.values.get(key) if value is None or self.expiries.get(key, inf) > time.time() else None
        self._clock = max(self._clock, version.clock)
        self._deletions.pop(key, None)
        if value is not None:
            self.values[key], self._versions[key] = value, version
            if expires_at is None:
                self.expiries.pop(key, None)
            else:
                self.expiries[key] = expires_at
            return before != value
        self.values.pop(key, None)
        self.expiries.pop(key, None)
        self._versions.pop(key, None)
        self._deletions[key] = version
        if len(self._deletions) > MAX_DELETIONS:
            self._deletions.popitem(last=False)
        return before is not None

    def has_write(self, write: AcknowledgedWrite) -> bool:
        """Whether this write, or a later one of its key, has been applied."""
        if write.dot is None and write.key not in self.values:
            return write.value is None
        version = self._version_of(write.key)
        if version is None:
            return False
        if write.dot and version.dot and version.dot.origin == write.dot.origin:
            return version.dot.sequence >= write.dot.sequence
        # After a delete that found nothing, the node's clock may be that of the value which it has seen expire.
        return _rank_of(version) > _rank_of(write) if write.dot is None else _rank_of(version) >= _rank_of(write)


class MirrorContents:
    """A replica, and the acknowledged writes that it does not include yet. Any thread may read it."""

    def __init__(self) -> None:
        self.replica = Replica()
        self._overlay: OrderedDict[str, AcknowledgedWrite] = OrderedDict()  # oldest first
        self._lock = ProcessLocal(threading.RLock)  # reentrant, because a signal handler may write
        self._is_changing = False

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Hide the steps of a change from other threads."""
        with self._lock.get():
            was_changing, self._is_changing = self._is_changing, True
            try:
                yield
            finally:
                self._is_changing = was_changing

    def get(self, key: str) -> Value | None:
        """The value of a key; None if it has none."""
        if self._is_changing:  # otherwise no earlier read can have seen a part of a batch, so the lock can be spared
            with self._lock.get():
                pass
        write, replica = self._overlay.get(key), self.replica
        expires_at = (write and write.expires_at) or replica.expiries.get(key)  # before the value, which goes first
        value = replica.values.get(key) if write is None else write.value
        return value if expires_at is None or time.time() < expires_at else None

    def copy(self) -> dict[str, Value]:
        """All keys with their values."""
        with self._lock.get():
            values, now = self.replica.copy_live_values(), time.time()
            for key, write in self._overlay.copy().items():
                if write.value is None or (write.expires_at or self.replica.expiries.get(key, inf)) <= now:
                    values.pop(key, None)
                else:
                    values[key] = write.value
        return values

    def copy_replica(self) -> tuple[dict[str, Value], dict[str, float]]:
        """The values and their expiry times, without the writes that the watch has not delivered."""
        with self._lock.get():
            return self.replica.values.copy(), self.replica.expiries.copy()

    def __len__(self) -> int:
        with self._lock.get():
            return len(self.copy() if self._overlay or self.replica.expiries else self.replica.values)

    def apply_batch(self, events: Iterable[KeyValueEvent]) -> list[str]:
        """Apply events to the replica. Returns the keys whose values have changed there."""
        changed = []
        with self._changing():
            for event in events:
                if self.replica.apply(event):
                    changed.append(event.key)
                self._drop_delivered_write(event.key)
        return changed

    def adopt_new_writes(self, unsynced: Replica, keys: list[str] | None = None) -> list[str]:
        """Apply `Replica.adopt_new_writes` to the replica."""
        with self._changing():
            changed = self.replica.adopt_new_writes(unsynced, keys)
            for key in list(self._overlay) if keys is None else keys:
                self._drop_delivered_write(key)
            return changed

    def _drop_delivered_write(self, key: str) -> None:
        if (write := self._overlay.get(key)) is not None and self.replica.has_write(write):
            del self._overlay[key]

    def replace_replica(self, replica: Replica) -> None:
        """Show a new snapshot. It was requested with the session, so it reflects the writes from before its start."""
        with self._changing():
            self.replica = replica
            self._overlay = OrderedDict(
                (key, write)
                for key, write in self._overlay.items()
                if write.acknowledged_at > replica.started_at and not replica.has_write(write)
            )

    def add_writes(self, writes: Iterable[AcknowledgedWrite]) -> None:
        """Show writes until the replica includes them."""
        with self._changing():
            for write in writes:
                earlier = self._overlay.get(write.key)
                if earlier is not None and _rank_of(earlier) > _rank_of(write):
                    continue  # concurrent calls may return in any order
                if self.replica.has_write(write):
                    self._overlay.pop(write.key, None)
                else:
                    self._overlay[write.key] = write
                    self._overlay.move_to_end(write.key)

    def expire_writes(self) -> None:
        """Stop showing writes that the watch should long have delivered."""
        if not self._overlay:
            return
        with self._changing():
            limit = time.monotonic() - OVERLAY_TIMEOUT
            while (oldest := next(iter(self._overlay.values()), None)) and oldest.acknowledged_at < limit:
                del self._overlay[oldest.key]
