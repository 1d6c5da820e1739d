"""Decides when a leaving node has handed over its data and may stop. departure.py sends the pushes.

The node waits a few seconds at most, until two remaining peers have all its data. It also sends them its causal
context. Otherwise its last writes would never be settled, and would keep its origin listed.
"""

import random
from collections.abc import Iterable

from gossip_grpc.core.messages import (
    PushReply,
    PushRequest,
)
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.store import Store

LEAVE_TIMEOUT = 3.0
"""Seconds after which a leaving node stops, even without acknowledgements."""

VOTER_RETIREMENT_TIMEOUT = 30.0
"""The same after `leave --wait`, while the node is needed as a voter. A stop in mid-change costs the quorum."""

REQUIRED_LEAVE_ACKS = 2
"""Remaining peers that must hold all of a leaving node's data before it stops, or all peers if there are fewer."""

LEAVE_RETRY_INTERVAL = 0.3
"""Seconds between pushes of the leave record."""

MIN_LEAVE_DELAY = 0.001
"""Minimum seconds between calls of `Engine.leave`, so that clock rounding cannot cause a busy loop."""

LEAVE_FANOUT = 3
"""Number of peers that each attempt pushes the leave record to."""


class Handover:
    """Tracks a graceful leave until enough peers hold the leave record and all of this node's data.

    Args:
        record: the leave record, which is the node's last member record.
        held: the node's version vector when it began to leave.
        now: the time at which it began to leave.
        is_retiring_voter: whether an operator retires the node while it votes on conditional writes.

    Attributes:
        acks: the peers that hold both.
    """

    def __init__(self, record: Record, held: Coverage, now: float, *, is_retiring_voter: bool = False) -> None:
        self.acks: set[str] = set()
        self._record = record
        self._held = held
        self._ack_deadline = now + LEAVE_TIMEOUT
        self._deadline = now + VOTER_RETIREMENT_TIMEOUT if is_retiring_voter else self._ack_deadline
        self._next_retry = now + LEAVE_RETRY_INTERVAL
        self._settlements: dict[str, PushRequest] = {}  # unanswered, by peer

    def is_finished(self, peers: int, now: float, *, is_needed: bool = False) -> bool:
        """Whether the node may stop, given the number of reachable peers, and whether it `is_needed` as a voter."""
        is_handed_over = len(self.acks) >= min(REQUIRED_LEAVE_ACKS, peers) and not self._settlements
        return ((is_handed_over or now >= self._ack_deadline) and not is_needed) or now >= self._deadline

    def take_retry(self, now: float) -> bool:
        """Return whether a retry is due, and if so schedule the next one."""
        if now < self._next_retry:
            return False
        self._next_retry = now + LEAVE_RETRY_INTERVAL
        return True

    def next_delay(self, now: float) -> float:
        """Seconds until the next retry or the deadline."""
        return max(min(self._next_retry, self._deadline) - now, MIN_LEAVE_DELAY)

    def select_peers(self, peers: Iterable[str], rng: random.Random) -> list[str]:
        """Choose random peers that have not acknowledged yet."""
        waiting = [name for name in peers if name not in self.acks]
        return rng.sample(waiting, min(LEAVE_FANOUT, len(waiting)))

    def build_request(self, digest_hash: int) -> PushRequest:
        """Build the push of the leave record.

        It includes the digest hash. A peer with the same hash learns that this node's writes are causally stable, and
        may purge their tombstones.
        """
        return PushRequest(records=[self._record], digest_hash=digest_hash)

    def build_settlement(self, peer: str, reply: PushReply, store: Store) -> PushRequest | None:
        """Build a delta for a peer that has all of this node's data, but does not know that.

        Digest hashes rarely agree in a busy cluster. Without the delta's causal context, the peer would keep this
        node's last writes and its origin forever (model/tombstones.py).
        """
        theirs, record = reply.digest, self._record
        if peer not in self.acks or theirs is None or theirs.context.get(record.origin, 0) >= record.sequence:
            return None
        request = self._settlements[peer] = PushRequest(delta=store.delta(theirs))
        return request

    def end_settlement(self, request: object) -> None:
        """Stop waiting for a push that has succeeded or failed, if it is a settlement."""
        self._settlements = {peer: sent for peer, sent in self._settlements.items() if sent is not request}

    def on_push_reply(self, request: PushRequest, peer: str, reply: PushReply) -> bool:
        """Record a peer's acknowledgement. Returns True if the peer has the leave record but still lacks other data."""
        self.end_settlement(request)
        if all(record is not self._record for record in request.records):
            return False
        theirs = reply.digest
        if reply.agreed or (theirs is not None and theirs.coverage.includes(self._held)):
            self.acks.add(peer)
            return False
        return theirs is not None
