"""Gives touches and conditional writes the rank of the write that they build on, so that they undo no other write.

A *derived* write is a touch, or a conditional put or delete of a key whose version it names. Every other write is
*fresh*. A derived write carries the timestamp of its fresh ancestor, its *root*, and the writes of a key rank by:

| write       | 1. root                            | 2. version          | 3. renewal      |
| ----------- | ---------------------------------- | ------------------- | --------------- |
| fresh       | its own timestamp                  | its own timestamp   | 0               |
| conditional | its parent's, at most an hour old  | its own timestamp   | 0               |
| touch       | its parent's                       | its parent's        | its expiry time |

> A derived write never changes which fresh write wins, and a touch never changes which value wins.

Without the hour, a put from a site that was offline for a week would erase a week of conditional writes. A touch keeps
its parent's clock, and carries the value, so that a node where the key has expired meanwhile can show it again.

**Versions.** Clients order a key's values by `version_of`. A fresh write has its clock, a touch its parent's
number, and a conditional write the next odd number after its parent's, and after its root. So the number stays near
the root, and rises when a later plain write wins. It can fall only if that write is fewer ticks after the root than
twice the number of conditional writes since. No integer can avoid that: any number of conditional writes may have to
fit between two plain ones, whose nodes know nothing of them. Concurrent writes get different numbers, because the
clocks of plain writes are even and differ by lane (model/lamport.py), and those of conditional writes are odd. A member
of release 0.13.0 would drop the number, so a conditional write has its clock instead until the cluster's feature level
has risen.

**Purged deletes.** A touch may arrive after the delete that beats it was purged. Its node then covers the touched
version, but holds neither that nor a successor. Such a touch is an *orphan*: it is not shown, and the node writes a
tombstone that outranks all touches of that version and nothing else. A version that has merely expired would look the
same, so expired keys are kept while a member is away, for as long as they have room (cleanup/eviction.py).

A touch that loses to a delete which is still there gets that tombstone too. The node that has touched may never see the
delete: it can adopt the coverage of a peer that has purged it, and lacks the touch. Only a write that is made after the
touch is certain to remove it there (I2 in model/tombstones.py). A put gets none: the tombstone would travel apart from
the batch that has won, and so split the put's own batch.
"""

from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.records import FINAL_RENEWAL, Kind, Lineage, Origin, Record, version_of
from gossip_grpc.core.replica.feature_level import CURRENT_LEVEL, cluster_level
from gossip_grpc.core.replica.store import Store

MAX_ROOT_AGE = 3_600 * TICKS_PER_SECOND
"""A conditional write yields to the unseen plain writes that are up to this many ticks older than itself."""


def derive_touch(parent: Record, expires_at: int) -> Lineage:
    """Return the lineage of a touch that extends a record until a time, in Unix milliseconds."""
    root_clock, root_origin, version, _, flags, ordinal, _ = parent.lineage or Lineage(parent.clock, parent.origin)
    return Lineage(root_clock, root_origin, version or parent.dot, expires_at, flags, ordinal)


def derive_conditional(store: Store, key: str, clock: int, now: float) -> Lineage | None:
    """Return the lineage of a conditional write that names a key's current version; None if the write is fresh."""
    parent = store.registers.read(key, now)
    if parent is None:
        return None
    if (lease := parent.lease) is not None and lease.node_bound:
        return None  # its node writes it again after a restart, with a timestamp above its root
    root_clock, root_origin, *_ = parent.lineage or Lineage(parent.clock, parent.origin)
    root_clock = max(root_clock, clock - MAX_ROOT_AGE)
    ordinal = min((max(version_of(parent), root_clock) + 1) | 1, clock) if cluster_level(store) >= CURRENT_LEVEL else 0
    return Lineage(root_clock, root_origin, ordinal=ordinal)


def add_flags(lineage: Lineage | None, clock: int, origin: Origin, flags: int) -> Lineage | None:
    """Return the lineage of a write with flags. A fresh write becomes its own root, which leaves its rank as it is."""
    return (lineage or Lineage(clock, origin))._replace(flags=flags) if flags else lineage


def add_called_node(lineage: Lineage | None, clock: int, origin: Origin, writer: str) -> Lineage | None:
    """Like `add_flags`, for the node that has forwarded a conditional write."""
    return (lineage or Lineage(clock, origin))._replace(writer=writer) if writer else lineage


def end_orphans(store: Store, now: float) -> list[Record]:
    """Write a tombstone for each version whose touch has arrived after its delete."""
    ends = []
    while store.orphans:
        key, orphan = store.orphans.popitem()
        lineage = derive_touch(orphan, FINAL_RENEWAL)
        ends.append(store.write(Kind.REGISTER, key, None, now, clock=orphan.clock, lineage=lineage))
    return ends
