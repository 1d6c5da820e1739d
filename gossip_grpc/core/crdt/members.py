"""The index of member records and accusations.

This module only looks records up. core/members/ derives from them which members are alive.
"""

from collections.abc import Callable, Iterator

from gossip_grpc.core.crdt.leases import Leases
from gossip_grpc.core.model.records import Accusation, Kind, Member, Record


class MemberIndex:
    """The index of one store's member records and accusations.

    Args:
        leases: notified when a member's generation changes, because node-bound leases depend on it.
        on_member_record: called with the old and the new record of a member.
    """

    def __init__(self, leases: Leases, on_member_record: Callable[[Record | None, Record | None], None]) -> None:
        self._on_member_record = on_member_record
        self._leases = leases
        self._accusations: dict[str, dict[str, Record]] = {}

    def accusations(self, node_id: str) -> dict[str, Record]:
        """Return the accusations against a member by accuser, including obsolete ones. Do not modify the result."""
        return self._accusations.get(node_id, {})

    def accused_ids(self) -> Iterator[str]:
        """Iterate over the IDs of all accused nodes, including those whose accusations are obsolete."""
        return iter(self._accusations)

    def on_slot_change(self, old: Record | None, new: Record | None, cause: Record, now: float) -> None:
        """Index an accusation, or report a new generation to the leases; see `RecordIndex` in store.py."""
        if cause.kind is Kind.MEMBER:
            self._on_member_record(old, new)
            old_origin, new_origin = (None if record is None else record.origin for record in (old, new))
            if new_origin != old_origin:
                self._leases.on_generation_change(cause.slot, old_origin, new_origin, now)
            if self._leases.on_member_change is not None:
                self._leases.on_member_change(cause.slot, now, False)
            return
        target, accuser = cause.slot
        if new is not None:
            self._accusations.setdefault(target, {})[accuser] = new
            return
        del self._accusations[target][accuser]
        if not self._accusations[target]:
            del self._accusations[target]


def member_of(record: Record) -> Member:
    """The content of a member record."""
    member: Member = record.content
    return member


def accusation_of(record: Record) -> Accusation:
    """The content of an accusation."""
    accusation: Accusation = record.content
    return accusation
