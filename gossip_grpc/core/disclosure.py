"""The rule that a node reveals none of its writes to a peer before the write is on its disk.

A node that keeps its origin after a crash (node/lifecycle.py), as every node of 0.12 does, resumes above the sequences
that it may have used, and its first write covers the skipped ones. If one peer had received a skipped write, no digest
would show that the others lack it.

A node and the simulator both ask these functions what may leave, and do the waiting themselves.
"""

from collections.abc import Callable

from gossip_grpc.core.messages import Checkpoint, Heartbeat, PushRequest, Records, RelayedProbe
from gossip_grpc.core.model.archive import ARCHIVE_PREFIX
from gossip_grpc.core.model.changes import Area, DiskChanges
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import SYSTEM_KINDS, Kind, Origin, Record

HasSaved = Callable[[Record], bool]
"""Tells whether one of the node's own writes is on its disk."""


def may_reveal_record(record: Record, own: Origin, has_saved: HasSaved) -> bool:
    """Whether a record is on this node's disk, or is another node's and so does not depend on that disk."""
    is_own = record.origin.node_id == own.node_id and record.origin <= own  # a later origin is that of a chosen group
    return not is_own or has_saved(record)


def may_reveal_message(message: object, own: Origin, has_saved: HasSaved) -> bool:
    """Whether a link's message may leave while some of the node's writes are unsaved. Otherwise it must wait."""
    if isinstance(message, Records):
        return all(may_reveal_record(record, own, has_saved) for record in message.records)
    return isinstance(message, Heartbeat | Checkpoint | RelayedProbe | None)  # these are about the link


def find_saved_part(message: object, own: Origin, has_saved: HasSaved) -> list[Record]:
    """Return the records of a waiting message that may leave although the disk fails."""
    records = message.records if isinstance(message, Records) else ()
    return [record for record in records if may_reveal_record(record, own, has_saved)]


def may_reveal_request(request: object) -> bool:
    """Whether a call may start while some of the node's writes are unsaved. Only a push carries any."""
    return not isinstance(request, PushRequest) or request.is_urgent


def find_urgent_records(changes: DiskChanges) -> list[Record]:
    """Return the node's own writes that are exempt if the disk is late: those about membership and service instances.

    Otherwise a full disk would keep dead services healthy everywhere. Losing such a record in a crash is harmless,
    because the node writes its member record and its instances again when it starts.
    """
    return [
        record
        for record, area, *_ in changes.stored
        if _is_urgent(record) and area is Area.SLOT and record.origin == changes.origin
    ]


def _is_urgent(record: Record) -> bool:
    if record.kind is not Kind.REGISTER:
        return record.kind in SYSTEM_KINDS
    # After a crash, the seal of an archived batch would be covered as a lost write.
    return record.slot.startswith(RESERVED_PREFIX) and not record.slot.startswith(ARCHIVE_PREFIX)
