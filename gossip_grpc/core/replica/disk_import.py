"""Restores a store's state from the rows of a disk, for `Store.load`. disk_export.py does the reverse.

Rows may come in any order. Records depend on each other, so they are inserted in phases.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import groupby
from operator import attrgetter
from typing import cast

from gossip_grpc.core.crdt.counter.share_batches import (
    is_window_share,
)
from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.crdt.lww_register import is_expiring_value, is_plain
from gossip_grpc.core.model.changes import Area, OriginState, StoredRecord
from gossip_grpc.core.model.records import Dot, Kind, Origin, Record
from gossip_grpc.core.model.tombstones import SupersededRecords
from gossip_grpc.core.model.version_vector import Coverage

LOAD_BATCH_SIZE = 2_000
"""The plain values that are inserted at a time. The process would keep the temporary memory of a larger batch."""

_sequence = attrgetter("sequence")


def restore_coverage(origins: Mapping[Origin, OriginState]) -> Coverage:
    """Build the coverage that the stored origin states describe."""
    return Coverage(
        {origin: state.sequence for origin, state in origins.items() if state.sequence},
        {origin: list(state.above) for origin, state in origins.items() if state.above},
        {origin: list(state.lost) for origin, state in origins.items() if state.lost},
    )


class DiskImport:
    """The stored records of one disk, sorted into the phases in which a store must receive them.

    Args:
        stored: all stored records, with `since` and `timer_end` converted to the current monotonic clock.
        plain_values: further plain values, grouped by origin.
        now: the monotonic time.

    Attributes:
        time_left: the seconds left on the stored expiry timers.
        window_shares: the current shares of windows, which `insert_records` leaves out.
        replaced_shares: their older versions, which a disk deletes only from time to time.
    """

    def __init__(self, stored: Iterable[StoredRecord], plain_values: Iterable[Record], now: float) -> None:
        self.time_left: dict[Dot, float] = {}
        self._now = now
        self._plain_values = {origin: list(records) for origin, records in groupby(plain_values, attrgetter("origin"))}
        self._expiring_values: dict[Origin, list[StoredRecord]] = defaultdict(list)
        self._leases: list[StoredRecord] = []
        self._others: list[StoredRecord] = []
        self._retention_starts: list[tuple[Record, float]] = []
        self.replaced_shares: list[Record] = []
        shares: dict[object, Record] = {}
        in_slot = Area.SLOT
        for entry in stored:
            record, area, since, timer_end = entry
            if timer_end is not None:
                if area is in_slot and since is None and record.lineage is None and is_expiring_value(record):
                    self._expiring_values[record.origin].append(entry)
                    continue
                self.time_left[record.dot] = timer_end - now
            if since is not None:
                self._retention_starts.append((record, since))
            if is_window_share(record):
                if (other := shares.setdefault(record.slot, record)) is not record:
                    older, shares[record.slot] = sorted((other, record), key=_sequence)
                    self.replaced_shares.append(older)
            elif area is Area.SLOT and record.is_lease:
                self._leases.append(entry)
            elif area is Area.SLOT and is_plain(record) and record.lineage is None:
                self._plain_values.setdefault(record.origin, []).append(record)
            else:
                self._others.append(entry)
        # Longest `keep` first, or a key would pass through a timer that it had already left.
        self.window_shares = sorted(shares.values(), key=lambda share: -share.content.keep)

    def insert_records(
        self,
        superseded: SupersededRecords,
        *,
        insert: Callable[[Record], None],
        insert_bulk: Callable[[Origin, list[Record]], None],
        insert_expiring: Callable[[list[Record], list[float]], None],
        insert_ended_lease: Callable[[Record], None],
    ) -> list[Record]:
        """Insert all records into an empty store. Returns the leases that have ended since they were stored.

        Args:
            superseded: the store's superseded records and tombstones.
            insert: puts a record into its slot.
            insert_bulk: puts one origin's plain values, in sequence order, into their slots.
            insert_expiring: does the same for values with a TTL, given the ends of their timers.
            insert_ended_lease: puts a lease into its slot as ended, whatever the wall clock says.
        """
        tombstones = superseded.tombstones
        for record, area, since, _ in self._others:
            if record.deletes:
                tombstones.keep(record, self._now if since is None else since)
            if area is Area.SLOT:
                insert(record)
            else:
                superseded.put(record)
        for origin, records in self._plain_values.items():
            records.sort(key=_sequence)
            for first in range(0, len(records), LOAD_BATCH_SIZE):
                insert_bulk(origin, records[first : first + LOAD_BATCH_SIZE])
        for entries in self._expiring_values.values():
            entries.sort(key=attrgetter("record.sequence"))
            insert_expiring([entry[0] for entry in entries], cast("list[float]", [entry[3] for entry in entries]))
        for record, _, since, _ in self._leases:  # after the member records, which node-bound leases depend on
            if since is not None and record.kind is Kind.REGISTER and not lease_of(record).lifetime:
                # It has no timer, so if the wall clock is behind, only the disk knows that it ended.
                insert_ended_lease(record)
            else:
                insert(record)
        # Last, because a counter's records gain and lose tombstone status while they are inserted.
        for record, since in self._retention_starts:
            if tombstones.get(record.dot, (record, since))[1] != since:
                tombstones.drop(record.dot)
                tombstones.keep(record, since)
        return [entry.record for entry in self._leases if entry.since is None and entry.record.dot in tombstones]
