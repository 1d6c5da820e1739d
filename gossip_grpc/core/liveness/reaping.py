"""Removes dead and departed members from the member list, after `reap_after` or at an operator's request.

Each node reaps by itself, `reap_after` after the member's last accusation or its leave. A wrong clock can make a death
look older, so a node that saw the member die also waits for half of `reap_after`, less `tombstone_retention`. The
member's dots stay covered, so a lagging node cannot bring it back. A node never reaps its own record, from which it
derives its next incarnation.

A reaped member may still be running. A node that covers its member record but no longer holds it sets `forgotten` in
its response, and the member then announces itself with a higher incarnation. A node that has missed the whole period
still lists a reaped member. It accuses that member, and its monitors add their own accusations, so that the member
becomes dead there too.

`members forget` writes a record like an accusation, for one generation and its incarnations so far.
"""

from collections.abc import Container
from dataclasses import dataclass

from gossip_grpc.core.crdt.members import accusation_of
from gossip_grpc.core.liveness.accusations import AccusationWriter
from gossip_grpc.core.members.membership import Membership, MemberState
from gossip_grpc.core.members.phi_accrual import DetectorSettings
from gossip_grpc.core.model.records import Accusation, Kind, Origin
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, NotFoundError, Reason

MIN_STALE_SUSPICION = 20.0
"""Minimum seconds until a suspicion is stale, so that a short `reap_after` does not bypass the monitors."""


@dataclass(slots=True)
class MemberReaper:
    """Reaps members, and helps nodes that were away to reap the members that died meanwhile."""

    _store: Store
    _membership: Membership
    _accusations: AccusationWriter
    _settings: DetectorSettings

    def second_reaped_accusations(self, now: float) -> None:
        """Second a neighbour's accusations of members that this node has already reaped.

        The neighbour was away when those members died. No other node monitors them now, and it needs a second accuser.
        """
        own = self._store.origin.node_id
        for name, accuser, accusation in self._membership.accusations_of_reaped():
            if own in self._membership.monitors.monitors_of(accuser):
                content = accusation._replace(at=now + self._store.wall_offset, phi=0.0)
                self._accusations.publish_accusation(name, content, now)

    def accuse_stale_suspects(self, now: float) -> None:
        """Accuse the members that have not refuted a suspicion for `reap_after`, and repeat that as often.

        Their monitors may have reaped them before their accusations arrived here. The monitors second only a new
        accusation, so such a member would otherwise stay suspect forever.
        """
        since = now - max(self._settings.reap_after, MIN_STALE_SUSPICION)
        for name in self._membership.suspects_since(since):
            own = self._membership.accusations(name).get(self._store.origin.node_id)
            if own is None or accusation_of(own).at - self._store.wall_offset < since:
                self._accusations.accuse_member(name, now)

    def forget_member(self, node_id: str, now: float) -> None:
        """Remove a dead or departed member from all nodes, without waiting for `reap_after`.

        Raises:
            LocalError: the member is unknown or alive.
        """
        record = self._store.members().get(node_id)
        if record is None:
            raise NotFoundError(f"there is no member {node_id!r}", reason=Reason.MEMBER_NOT_FOUND)
        status = self._membership.status(node_id)
        if status in (MemberState.ALIVE, MemberState.SUSPECT):
            raise LocalError(
                f"{node_id} is {status}; only members that are DEAD or LEFT can be forgotten",
                reason=Reason.MEMBER_ALIVE,
            )
        self._accusations.request_removal(node_id, now)

    def remove_reaped(self, origin: Origin, now: float) -> None:
        """Tell all nodes that an operator has removed a member which this node has already reaped."""
        # Incarnation 0 is below every member record, so the member is not affected if it is running after all.
        self._accusations.publish_accusation(
            origin.node_id, Accusation(origin.generation, 0, now + self._store.wall_offset, 0.0, forget=True), now
        )

    def reap_members(self, now: float, tombstone_retention: float) -> list[Origin]:
        """Drop the members that died or left more than `reap_after` ago. Returns the dead ones."""
        # A wrong wall clock can make a death look old. The member's node-bound values must not be purged before half of
        # `reap_after` has passed, because only then does a returning member restore them (lease_recovery.py).
        min_time_dead = self._settings.reap_after / 2 - tombstone_retention
        dead = []
        for node_id in self._membership.expired_members(now, self._settings.reap_after, min_time_dead):
            if self._membership.status(node_id) is MemberState.DEAD:
                dead.append(self._store.members()[node_id].origin)
            self.drop_member(node_id)
        for slot in self._membership.sweep_void_accusations(now, self._settings.reap_after):
            self._store.forget(Kind.ACCUSATION, slot)
        return dead

    def drop_reaped_by_peer(self, members: Container[str], coverage: Coverage) -> None:
        """Drop the unverified and cut-off members that a peer has reaped: it covers their records, but lacks them.

        They left or died while this node was away. No record shows that any more, and no monitor would accuse them.
        """
        for name in sorted({*self._membership.unverified_members(), *self._membership.cut_off_members()}):
            record = self._store.members().get(name)
            if record is not None and name not in members and coverage.covers(*record.dot):
                self.drop_member(name)

    def drop_member(self, node_id: str) -> None:
        """Drop a member locally. Its writes stay in the version vector, so a lagging peer cannot bring it back."""
        self._store.forget(Kind.MEMBER, node_id)
        for accuser, accusation in list(self._store.accusations(node_id).items()):
            if not accusation_of(accusation).forget:
                self._store.forget(Kind.ACCUSATION, (node_id, accuser))
