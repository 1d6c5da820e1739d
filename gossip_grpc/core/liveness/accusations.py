"""Writes and withdraws this node's accusations, which correspond to SWIM's suspect messages."""

from dataclasses import dataclass

from gossip_grpc.core.broadcast import Broadcast
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.members.phi_accrual import MAX_PHI, PhiAccrualDetector
from gossip_grpc.core.model.records import Accusation, Kind, UnreachableReason
from gossip_grpc.core.replica.store import Store


@dataclass(slots=True)
class AccusationWriter:
    """Stores accusations and broadcasts them. Its callers decide whom to accuse."""

    _store: Store
    _broadcast: Broadcast
    _detector: PhiAccrualDetector
    _membership: Membership

    def accuse_member(self, name: str, now: float, reason: UnreachableReason = UnreachableReason.UNSPECIFIED) -> None:
        """Accuse a member's current incarnation."""
        self.publish_accusation(name, self._build_accusation(name, now)._replace(silence=reason), now)

    def withdraw_accusation(self, name: str, now: float) -> None:
        """Withdraw this node's accusation of a member."""
        self.publish_accusation(name, self._build_accusation(name, now)._replace(withdrawn=True), now)

    def request_removal(self, name: str, now: float) -> None:
        """Ask all nodes to forget a member."""
        self.publish_accusation(name, self._build_accusation(name, now)._replace(forget=True), now)

    def publish_accusation(self, name: str, content: Accusation, now: float) -> None:
        """Replace this node's accusation record for a member, which may already be reaped."""
        record = self._store.write(Kind.ACCUSATION, (name, self._store.origin.node_id), content, now)
        self._broadcast.push_records([record], None, now)

    def _build_accusation(self, name: str, now: float) -> Accusation:
        record = self._store.members()[name]
        phi = round(self._detector.phi(name, now), 3) if name in self._detector.peers else 0.0
        if (info := self._membership.member_info(name)) is not None and info.is_unverified:
            phi = MAX_PHI  # it has been silent since before this node started, for an unknown time
        return Accusation(record.origin.generation, member_of(record).incarnation, now + self._store.wall_offset, phi)
