"""Receiving a delta chunk by chunk.

Each chunk is checked whole before anything of it is merged. Every record covers its own dot as it is merged, so a
delta that breaks off loses nothing and resumes where it stopped; only its end takes over the sender's coverage.
"""

from __future__ import annotations

from gossip_grpc.core.members.identity import check_writers
from gossip_grpc.core.state.causality import Coverage
from gossip_grpc.core.state.digests import Delta, Digest
from gossip_grpc.core.state.records import Record
from gossip_grpc.core.state.store import Store
from gossip_grpc.errors import Reason, RemoteError

MAX_EXAMPLE = 200
"""Characters of a key that are logged."""


def check_records(store: Store, records: list[Record]) -> None:
    """Refuse records of which one has a poisonous clock (see causality.py) or is a write of ours that we have not made.

    Raises:
        RemoteError: nothing was merged.

    Nor may anybody tell us of writes of this node in this life that it has not made: the next would be one of them.
    """
    if not records:
        return
    own = store.origin
    written = store.coverage.sequence(own)
    store.clock.check(max([record.clock for record in records]), store.unix_time)
    check_writers(store, {record.origin for record in records})
    if any([record.origin == own and record.sequence > written for record in records]):  # noqa: C419  twice as fast
        raise _not_ours("a record")


class InboundDelta:
    """One delta on its way in. `header` is a Delta whose records come separately, in chunks.

    Attributes:
        merged: records that were new here, or, in a repair, changed a slot.
        ignored: the others.
        dropped: records that a full delta has taken away at its end.
        missing: slots that were empty here and that a repair has filled.
        older: slots of which a repair has replaced the record.
        example: one of those slots.
    """

    def __init__(self, store: Store, header: Delta) -> None:
        store.clock.check(header.clock, store.unix_time)
        if header.base.run != store.run:
            # Made for a predecessor of this node, which covered other writes: committing would leave holes.
            raise RemoteError(
                "delta.header.base.run is not of this run of the node; compare digests again",
                reason=Reason.BROKEN_TRANSFER,
                field="delta.header.base.run",
            )
        self._check(store, header.snapshot)
        self.header = header
        self.merged = 0
        self.ignored = 0
        self.dropped = 0
        self.missing = self.older = 0
        self.example = ""
        self._store = store
        self._received = (header.held or Coverage()) if header.full else None
        self._dropping = iter(()) if self._received is None else store.drop_ahead(header, self._received)

    def extend(self, snapshot: Digest) -> None:
        """Take in more of the header's snapshot.

        Raises:
            RemoteError: it claims writes of this node that it has not made, or an impossible generation.
        """
        self._check(self._store, snapshot)
        known = self.header.snapshot
        known.coverage.replace(snapshot.coverage, snapshot.named)
        known.floor |= snapshot.floor
        known.context |= snapshot.context
        known.whole = True

    @staticmethod
    def _check(store: Store, snapshot: Digest) -> None:
        if snapshot.coverage.highest(store.origin) > store.coverage.sequence(store.origin):
            raise _not_ours("delta.header.snapshot", "delta.header.snapshot")
        check_writers(store, [origin for origin in snapshot.coverage.origins() if not store.coverage.highest(origin)])

    def merge(self, records: list[Record], now: float, *, superseded: bool = False) -> list[Record]:
        """Merge one chunk; returns the records that were new here.

        Args:
            records: the chunk's records.
            now: the time, from which the retention of tombstones counts.
            superseded: whether the chunk holds records that lost their slots at the sender.

        Raises:
            RemoteError: the chunk holds a poisonous clock, or its repair came too late; nothing of it was merged.
        """
        check_records(self._store, records)
        self._check_repair()
        if self._received is not None and self.header.held is None and not superseded:
            for record in records:
                self._received.add(record.origin, record.sequence)
        if superseded:
            fresh = self._store.merge_superseded(records, now)
        else:
            held = [self._store.get(record.kind, record.slot) for record in records] if self.header.repair else []
            fresh = self._store.merge(records, now, repair=self.header.repair)
            self._diagnose(records, held)
        self.merged += len(fresh)
        self.ignored += len(records) - len(fresh)
        return fresh

    def _diagnose(self, records: list[Record], held: list[Record | None]) -> None:
        """What the repair found: for whoever reads the log."""
        for record, old in zip(records, held, strict=bool(held)):
            if self._store.get(record.kind, record.slot) is not old:
                self.missing += old is None
                self.older += old is not None
                self.example = self.example or f"{record.kind.name} {record.slot}"[:MAX_EXAMPLE]

    @property
    def damage(self) -> str:
        """What was wrong here, in a word."""
        return "missing" if self.missing else "older" if self.older else "nothing"

    @property
    def cause(self) -> str:
        """What may have made both sides differ, as far as this node can tell from what the repair has changed here."""
        if not self.missing and not self.older:
            return "nothing was missing here"
        if self._store.floor:
            return "a write met a tombstone that was purged already, or something is corrupt"
        return "something is corrupt"

    def _check_repair(self) -> None:
        """A repair merges what is covered too, so it must not bring back what a purged tombstone had deleted.

        A tombstone that was here when the digest was made is no danger, for the peer covered it as well. One that came
        later and is purged already is: the peer may not have known it.
        """
        if self.header.repair and self._store.news_purged > self.header.base.made_at:
            raise RemoteError(
                "tombstones that came after the digests were compared for this repair are purged already; compare them "
                "again",
                reason=Reason.BROKEN_TRANSFER,
                field="delta.header.base",
            )

    def drop_piece(self) -> bool:
        """After the last chunk of a full delta, drop a piece of what the sender has purged; False once few are left."""
        dropped = next(self._dropping, None)
        self.dropped += dropped or 0
        return dropped is not None

    def complete(self) -> None:
        """End the delta after its last chunk: our coverage takes the maximum with the sender's."""
        self.dropped += self._store.complete(self.header, self._received)


def _not_ours(what: str, field: str = "") -> RemoteError:
    return RemoteError(f"{what} claims writes of this node that it has not made", field=field)
