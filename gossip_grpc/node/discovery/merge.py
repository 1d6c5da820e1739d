"""Merges the records that several nodes have of one instance. It knows neither the store nor the time.

The workers of one server may register at different nodes, and a worker that moves is briefly at two. So a record lists
its *holders*, the registrations for which it stands. A record is a *leftover* if other records speak for its holders:

| the record | is a leftover |
| --- | --- |
| has holders | once all of them are in newer records |
| has none, as in old stored data | once there is a newer record |
| is *unattended*: its node is down, or has restarted and awaits the holders | once an attended record takes over |

Of the other records, one that is not draining wins, as among the holders at one node.

An instance that moves keeps its health. If the new node had not heard of that health yet, its record awaits a first
check, and hides no healthy record until then.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from gossip_grpc.core.model.records import Record

UNNAMED_HOLDER = 0
"""Stands for holders that cannot be recognized at another node, such as a connection or a services file."""

TTL_HOLDER = 1
"""All renewals of an instance are one holder, wherever they arrive."""

MAX_LISTED_HOLDERS = 64
"""Holders in one record. Further ones count as unnamed."""


class NodeRecord(NamedTuple):
    """One node's record of an instance, with the properties that the merge needs."""

    record: Record
    holders: frozenset[int]
    is_draining: bool
    is_checked: bool
    is_attended: bool
    is_healthy: bool = False
    is_unverified: bool = False

    @property
    def version(self) -> tuple[int, str]:
        """The record's place in the order of writes, which is the same at all nodes."""
        return self.record.clock, self.record.origin.node_id


def identify_holder(name: str) -> int:
    """Return the ID under which records list a `Registration.holder`."""
    return xxh3_64_intdigest(name.encode()) if name else UNNAMED_HOLDER


def list_holders(holders: Collection[int]) -> list[int]:
    """Return the holders to store in a record."""
    ordered = sorted(holders)
    return ordered if len(ordered) <= MAX_LISTED_HOLDERS else [UNNAMED_HOLDER, *ordered[1:MAX_LISTED_HOLDERS]]


def merge_records(records: Collection[NodeRecord]) -> NodeRecord:
    """Return the record that defines an instance. Its health comes from a check, if any holder has one."""
    records = [one for one in records if not any(defers_to(one, other) for other in records)]
    return max(
        (one for one in records if not is_leftover(one, records)),
        key=lambda one: (not one.is_draining, one.is_attended, one.is_checked, one.version),
    )


def defers_to(one: NodeRecord, other: NodeRecord) -> bool:
    """Whether a record awaits its first check, while an older one has passed its own.

    An unverified record without a check was restored and awaits its holder, so any healthy record knows better.
    """
    has_passed_check = other.is_checked and other.version < one.version
    return one.is_unverified and other.is_healthy and (has_passed_check or not one.is_checked)


def is_leftover(one: NodeRecord, records: Collection[NodeRecord]) -> bool:
    """Whether other records speak for all holders of a record. That is never true of all records."""
    if not one.is_attended and any(other.is_attended and takes_over(other, one) for other in records):
        return True
    rivals = (other for other in records if other.is_attended or not one.is_attended)
    newer = [other for other in rivals if other.version > one.version]
    named = {holder for other in newer for holder in other.holders} - {UNNAMED_HOLDER}
    return bool(newer) and one.holders <= named


def takes_over(new: NodeRecord, lost: NodeRecord) -> bool:
    """Whether a record replaces an unattended one, whose holders may have stopped or may still be failing over.

    The only record that does not is that of other workers that drain, because it would hide a server that still runs.
    """
    return not (new.is_draining and are_others(new.holders, lost.holders))


def are_others(new: frozenset[int], lost: frozenset[int]) -> bool:
    """Whether holders are known to be others than those that were lost."""
    return bool(new and lost - {UNNAMED_HOLDER}) and new.isdisjoint(lost)
