"""Checks that the conditional writes of a site form one sequence.

The checker knows which batches any node has ever shown, and replays them in the order of their clocks.

| check    | invariant                                                                              |
| -------- | -------------------------------------------------------------------------------------- |
| `serial` | an acknowledged batch is in the sequence, and a rejected one is not                    |
| `serial` | each batch's conditions hold at its place, and no key is free before its TTL has ended |
| `serial` | no call misses a batch that was acknowledged before the call began                     |
| `serial` | the nodes end with the result of the sequence, so no batch is applied in part          |
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import inf

from gossip_grpc.core.conditions.changes import Change, Conflict
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import Reason
from gossip_grpc.lab.sim.history import ACKNOWLEDGED

PENDING = "pending"
"""The outcome of a call that has had no response."""

MAY_HAVE_EFFECT = (ACKNOWLEDGED, Reason.OUTCOME_UNKNOWN, PENDING)

TTL_TOLERANCE = 0.002
"""Seconds by which a TTL may end early, because expiry times are whole milliseconds."""


@dataclass(eq=False)
class RecordedCall:
    """One call, as its client saw it. `read` has the entries that its conditions name, or its result."""

    label: str
    change: Change
    read: dict[str, Record | None]
    called_at: float
    returned_at: float = inf
    outcome: str = PENDING
    conflict: Conflict | None = None
    shown: list[Batch] = field(default_factory=list)


@dataclass(eq=False)
class Batch:
    """The records that a deciding member has made of a call."""

    call: RecordedCall
    records: list[Record]
    decided_at: float


@dataclass(frozen=True)
class _Version:
    record: Record
    call: RecordedCall
    ends_at: float  # from when the key may be absent


def find_serial_violations(calls: Sequence[RecordedCall], store: Store, now: float) -> Iterator[str]:
    """Compare the calls with each other, and with the store of a node that has converged."""
    versions: dict[str, list[_Version]] = {}
    for batch in sorted((batch for call in calls for batch in call.shown), key=lambda batch: batch.records[0].clock):
        for key, entry in batch.call.read.items():
            if not _matches(versions.get(key, []), entry, batch.decided_at):
                yield f"{batch.call.label} has taken effect although its condition on {key} does not hold"
        for record in batch.records:
            earlier = versions.setdefault(record.slot, [])
            earlier.append(_Version(record, batch.call, _find_end(batch, record, earlier)))
    for call in calls:
        needed = call.outcome == ACKNOWLEDGED and bool(call.change.puts)
        if not needed <= len(call.shown) <= (call.outcome in MAY_HAVE_EFFECT):
            yield f"{call.label} has the outcome {call.outcome}, and {len(call.shown)} effects"
        proven = call.read if call.outcome == ACKNOWLEDGED else {}
        for key, entry in proven.items() if call.conflict is None else [call.conflict[:2]]:
            if not _was_current(versions.get(key, []), entry, call):
                yield f"{call.label} has the outcome {call.outcome}, by a value of {key} that was not current"
    for key, written in versions.items():
        if not _matches(written, store.registers.get(key), now):
            yield f"{key} does not have the value of its last write, {written[-1].call.label}"


def _find_end(batch: Batch, record: Record, earlier: list[_Version]) -> float:
    if not record.is_lease:
        return -inf if record.is_tombstone else inf
    if record.slot in batch.call.change.keeps_expiry and earlier:
        return earlier[-1].ends_at
    return batch.decided_at + next(put.ttl for put in batch.call.change.puts if put.key == record.slot) / 1000


def _matches(versions: list[_Version], entry: Record | None, time: float) -> bool:
    if entry is None:
        return not versions or versions[-1].ends_at <= time + TTL_TOLERANCE
    return bool(versions) and versions[-1].record.dot == entry.dot


def _was_current(versions: list[_Version], entry: Record | None, call: RecordedCall) -> bool:
    """Whether a key had an entry at some point after the writes that were acknowledged before a call."""
    acknowledged = (
        count
        for count, version in enumerate(versions, 1)
        if version.call.outcome == ACKNOWLEDGED and version.call.returned_at < call.called_at
    )
    counts = range(max(acknowledged, default=0), len(versions) + 1)
    return any(_matches(versions[:count], entry, call.returned_at) for count in counts)
