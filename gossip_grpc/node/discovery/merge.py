"""Merges the records that several nodes have of one instance. It knows neither the store nor the time.

The workers of one server may register at different nodes, and a worker that moves is briefly at two. So a record lists
its *holders*, the registrations for which it stands, each with a *stamp*: the clock of the client's call. A record is a
*leftover* if all its holders have called at other nodes since. Of the other records, one that is not draining wins, as
among the holders at one node.

An instance that moves keeps its health. If the new node had not heard of that health yet, its record awaits a first
check, and hides no healthy record until then.
"""

from collections.abc import Collection, Mapping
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
    """One node's record of an instance, with the properties that the merge needs.

    Attributes:
        stamps: by holder, without those that are fenced. Never empty.
        is_attended: False if its node is down, or has restarted and awaits the holders.
    """

    record: Record
    stamps: Mapping[int, int]
    is_draining: bool
    is_checked: bool
    is_attended: bool
    is_healthy: bool = False
    is_unverified: bool = False

    @property
    def version(self) -> tuple[int, str]:
        """The place of the record's last call in the order of calls, which is the same at all nodes."""
        return max(self.stamps.values()), self.record.origin.node_id

    def supersedes(self, other: NodeRecord, holder: int) -> bool:
        """Whether a holder of another record has called at this record's node since."""
        # Unnamed holders at live nodes may be different ones. And a call at a live node is still open.
        if other.is_attended and holder != TTL_HOLDER and (holder == UNNAMED_HOLDER or not self.is_attended):
            return False
        own = self.stamps.get(holder, 0), self.record.origin.node_id
        return own > (other.stamps[holder], other.record.origin.node_id)


def identify_holder(name: str) -> int:
    """Return the ID under which records list a `Registration.holder`."""
    return xxh3_64_intdigest(name.encode()) if name else UNNAMED_HOLDER


def list_holders(holders: Collection[int]) -> list[int]:
    """Return the holders to store in a record."""
    ordered = sorted(holders)
    return ordered if len(ordered) <= MAX_LISTED_HOLDERS else [UNNAMED_HOLDER, *ordered[1:MAX_LISTED_HOLDERS]]


def merge_records(records: Collection[NodeRecord]) -> NodeRecord:
    """Return the record that defines an instance. Its health comes from a check, if any holder has one."""
    records = [one for one in records if not (one.is_unverified and any(defers_to(one, other) for other in records))]
    ranked = sorted(records, key=lambda one: (not one.is_draining, one.is_attended, one.is_checked, one.version))
    while is_leftover(best := ranked.pop(), records):
        pass
    return best


def defers_to(one: NodeRecord, other: NodeRecord) -> bool:
    """Whether a record awaits its first check, while another one has passed its own.

    An unverified record without a check was restored and awaits its holder, so any healthy record knows better.
    """
    return one.is_unverified and other.is_healthy and (other.is_checked or not one.is_checked)


def is_leftover(one: NodeRecord, records: Collection[NodeRecord]) -> bool:
    """Whether other records speak for all holders of a record. That is never true of all records."""
    others = [other for other in records if other is not one]
    return all(any(other.supersedes(one, holder) for other in others) for holder in one.stamps)
