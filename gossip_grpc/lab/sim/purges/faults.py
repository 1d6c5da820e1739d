"""Planted faults in the rules for early purges. ../faults.py explains planting."""

from gossip_grpc.core.crdt.counter.purge import CounterPurge
from gossip_grpc.core.model.records import Dot, Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync import inbound
from gossip_grpc.lab.planting import Patch


def absence_needs_no_token() -> list[Patch]:
    """A read that finds no record adds nothing to its session, although the key's tombstone may have been purged."""

    def list_purged_writes(self: Store) -> tuple[Dot, ...]:
        return ()

    return [(Store, "list_purged_writes", list_purged_writes)]


def counter_evicted_unconfirmed() -> list[Patch]:
    """A deleted counter is evicted although a node that has missed the delete can still add to its share."""

    def check_confirmed(self: CounterPurge, bundle: list[Record]) -> bool:
        return True

    return [(CounterPurge, "check_confirmed", check_confirmed)]


def late_touch_not_ended() -> list[Patch]:
    """A node ignores a touch that arrives after the key's delete was purged, but tells no other node."""

    def end_orphans(store: Store, now: float) -> list[Record]:
        return []

    return [(inbound, "end_orphans", end_orphans)]


PLANTS = (absence_needs_no_token, counter_evicted_unconfirmed, late_touch_not_ended)
