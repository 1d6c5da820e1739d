"""Restores this node's node-bound values after a peer has reaped the node and purged them.

That happens in a partition longer than `reap_after` plus `tombstone_retention`. Only a repair of all records would
bring them back (sync/lease_check.py), and only while some node has them. So their writer writes them again:

- The writer still holds them. It asks the peers that may have reaped it for the highest sequence that they purged.
- A full sync has dropped them here too, because a missing record looks like a purged deletion. A sender normally names
  the members that it has reaped (replica/deltas.py), but 0.7.0 and older do not. So the values are restored if this
  node may have been reaped. Otherwise one node that returns from a long isolation would remove every service instance
  of the cluster.
"""

from collections.abc import Iterable
from itertools import islice, takewhile

from gossip_grpc.core.broadcast import Broadcast
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store

RECOVERY_PERIOD = 600.0
"""Maximum seconds between dropping a value and learning that this node may have been reaped, in either order."""

REWRITE_BATCH_SIZE = 2_000
"""The most leases rewritten in one gossip interval."""


class LeaseRecovery:
    """Decides which node-bound values to write again, and which peers to ask about them."""

    def __init__(self, store: Store, broadcast: Broadcast) -> None:
        self._store = store
        self._broadcast = broadcast
        self._peers_to_ask: dict[str, None] = {}
        self._reaped_at = float("-inf")
        self._purged_up_to = 0  # peers may have purged this generation's values up to this sequence
        self._rewritten_up_to = 0  # those values have been rewritten up to this sequence

    def on_new_generation(self) -> None:
        """Forget the sequences of the previous generation."""
        self._purged_up_to = self._rewritten_up_to = 0

    def on_reaped(self, peers: Iterable[str], now: float) -> None:
        """Record that these peers may have reaped this node."""
        self._reaped_at = now
        if self._store.leases.has_bound(self._store.origin.node_id):
            self._peers_to_ask.update(dict.fromkeys(peers))

    def next_peer_to_ask(self) -> str | None:
        """Take turns among the members that have not reported yet. An idle cluster would not call them for minutes."""
        name = next(iter(self._peers_to_ask), None)
        if name is not None:
            del self._peers_to_ask[name]
            if name in self._store.members():
                self._peers_to_ask[name] = None
        return name

    def record_report(self, peer: str, purged_up_to: int, *, is_final: bool) -> None:
        """Record the response of a peer that this node has synced with. It is final once the peer knows this node."""
        self._purged_up_to = max(self._purged_up_to, purged_up_to)
        if is_final:
            self._peers_to_ask.pop(peer, None)

    def rewrite_batch(self, now: float) -> None:
        """Write one batch of values again."""
        records = self._take_dropped(now) or self._find_purged(now)
        if records:
            self._broadcast.push_records(self._store.rewrite_leases(records, now), None, now)

    def _take_dropped(self, now: float) -> list[Record]:
        store, dropped = self._store, self._store.leases.dropped
        for slot in list(takewhile(lambda slot: now > dropped[slot][1] + RECOVERY_PERIOD, dropped)):
            del dropped[slot]
        if now > self._reaped_at + RECOVERY_PERIOD:
            return []
        batch = [dropped.pop(slot)[0] for slot in list(islice(dropped, REWRITE_BATCH_SIZE))]
        purged_up_to = store.floor.get(store.origin, 0)
        return [
            record
            for record in batch
            if record.origin == store.origin
            and record.sequence <= purged_up_to
            and store.get(record.kind, record.slot) is None
            and not store.leases.has_expired(record, now)
        ]

    def _find_purged(self, now: float) -> list[Record]:
        if self._purged_up_to <= self._rewritten_up_to:
            return []
        bound = self._store.leases.bound_to(self._store.origin, now, self._purged_up_to)[:REWRITE_BATCH_SIZE]
        if not bound:
            self._rewritten_up_to = self._purged_up_to
        return bound
