"""The checkers' own ordering and description of records, independent of the core's."""

from typing import Any

from gossip_grpc.core.model.records import (
    Kind,
    Lease,
    Record,
    value_of,
)
from gossip_grpc.core.replica.store import Store

Slot = tuple[Kind, Any]


def is_leased_key(record: Record) -> bool:
    """Whether a record is a register that has a TTL or is bound to a node."""
    return record.kind is Kind.REGISTER and record.is_lease


def record_rank(record: Record) -> tuple[Any, ...]:
    """The conflict resolution rank of a record among those of its kind. The highest rank wins."""
    timestamp = (record.clock, record.origin.node_id, record.origin.generation)
    if record.kind is Kind.REGISTER:
        value = "" if record.is_lease else value_of(record)  # a released lease has lost its value
        root_clock, root_origin, version, renewal, *_ = record.lineage or (record.clock, record.origin, None, 0)
        lineage = (root_clock, root_origin, record.clock, version.origin if version else record.origin, renewal)
        return (*lineage, *timestamp, value is not None, isinstance(value, str), value or "")
    if record.kind is Kind.COUNTER_SHARE:
        return (record.sequence,)
    if record.kind is Kind.COUNTER_RESET:
        return tuple(record.content)
    return (*record.content[:2], *timestamp)


def is_purged(store: Store, tombstone: Record) -> bool:
    """Whether a tombstone was purged by this store, or by a store from which it did a full sync."""
    return (
        max(store.floor.get(tombstone.origin, 0), store.coverage.archive.sequence(tombstone.origin))
        >= tombstone.sequence
    )


def format_record(record: Record | None) -> str:
    """Describe a record for a violation message."""
    if record is None:
        return "nothing"
    slot: Any = record.slot
    if record.is_released:
        return f"{record.slot} expired"
    if record.kind is Kind.REGISTER:
        content = record.content
        if isinstance(content, Lease):
            end = f" until {content.expires_at / 1000:.3f}" if content.expires_at else ""
            return f"{record.slot} = {content.value!r}{end}{', node-bound' if content.node_bound else ''}"
        return f"{record.slot} deleted" if record.is_tombstone else f"{record.slot} = {content!r}"
    if record.kind is Kind.SET_ELEMENT:
        key, element, origin = slot
        return f"{element!r} {'removed from' if record.is_tombstone else 'added to'} {key} by {origin}"
    if record.kind is Kind.COUNTER_VOID:
        key, amount, (one, mark), (other, other_mark) = slot
        return f"that {amount} in {key} by {one} at {mark} and by {other} at {other_mark} are one"
    key, origin = slot
    verb = "share" if record.kind is Kind.COUNTER_SHARE else "reset"
    return f"{verb} {record.content} of {origin} in {key}"
