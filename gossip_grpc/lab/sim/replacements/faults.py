"""Planted faults in the deferral of a delta's writes. ../faults.py explains planting."""

from gossip_grpc.core.model.records import Record
from gossip_grpc.core.sync.deferral import Deferral
from gossip_grpc.lab.planting import Patch


def nothing_deferred() -> list[Patch]:
    """A returning member merges all new data before it drops the old."""

    def select_records(self: Deferral, records: list[Record]) -> list[Record]:
        return records

    return [(Deferral, "select_records", select_records)]


def replaced_value_dropped() -> list[Patch]:
    """A member that makes room for a sync also drops the keys whose new values it has deferred."""

    def can_drop(self: Deferral, record: Record) -> bool:
        return not record.is_tombstone

    return [(Deferral, "can_drop", can_drop)]


PLANTS = (nothing_deferred, replaced_value_dropped)
