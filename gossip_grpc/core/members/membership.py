"""The member list: derives each member's status, and combines it with seeds.py and contacts.py into the peers.

Membership is replicated data. Each member writes its own member record, and is watched by up to three other members,
its *monitors* (rings.py). A monitor that cannot reach the member writes an *accusation* (SWIM's suspect message). Both
kinds of record replicate like any other. Reachability, in contrast, comes from this node's own calls and is never
gossiped. Every node derives each member's status from the records:

| status    | condition                                                                                          |
| --------- | -------------------------------------------------------------------------------------------------- |
| `LEFT`    | its member record says that it has left                                                            |
| `DEAD`    | two unaccused members accuse its current incarnation; or it has been suspect for                   |
|           | `suspicion_timeout`, and has any two accusers or only one monitor; or it was already `DEAD` in     |
|           | this incarnation and still has an accuser                                                          |
| `SUSPECT` | its current incarnation has an accuser; or it is *unverified*: known only from this node's disk    |
| `ALIVE`   | otherwise                                                                                          |

So one faulty monitor cannot get a healthy node declared dead. Nor can two monitors that were partitioned together and
accuse everyone: they are accused themselves, which gives their targets time to refute by raising their incarnation. An
accusation stays valid after its author has stopped being a monitor. The accusations that a node brings back from a
partition are *deferred*: they count only if their targets have not refuted them after `suspicion_timeout`, or
after up to `MAX_DEFERRAL` while this node is short of CPU.

A member that is *cut off* beyond a lost link (lost_routes.py) needs no accuser. It is `DEAD` if two members on this
side could confirm the loss, and otherwise `SUSPECT` for `suspicion_timeout` first.

A join or a status change costs time for the changed member and the current suspects, not for every member. The peer
list (peer_list.py) is updated for the changed nodes when it is next read, and rebuilt only for new seeds or a new zone.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from collections.abc import Set as AbstractSet
from itertools import chain, filterfalse

from gossip_grpc.core.crdt.members import accusation_of, member_of
from gossip_grpc.core.members.contacts import MAX_UNKNOWN_NODES, Contacts, Peer
from gossip_grpc.core.members.lost_routes import LostRoutes
from gossip_grpc.core.members.peer_list import PeerList
from gossip_grpc.core.members.seeds import Seeds
from gossip_grpc.core.members.sites import SiteMap, SiteRings, build_site_map
from gossip_grpc.core.members.status import (
    ALIVE_CAUSE,
    NEVER,
    RECOVERY_CAUSES,
    UNVERIFIED_CAUSE,
    VERIFIED_CAUSE,
    MemberChange,
    MemberInfo,
    MemberState,
    absence_seconds,
    departure_time,
    describe_cause,
    incarnation_id,
    last_accusation_time,
)
from gossip_grpc.core.model.changes import ChangeReader
from gossip_grpc.core.model.records import SYSTEM_KINDS, Accusation, Kind, Member, Origin, Record, UnreachableReason
from gossip_grpc.core.model.timeouts import WAN_TIMEOUTS
from gossip_grpc.core.replica.compatibility import has_wan_profile
from gossip_grpc.core.replica.store import Store

__all__ = ["ACCUSER_QUORUM", "UNVERIFIED_CAUSE", "VERIFIED_CAUSE", "MemberChange", "MemberState", "Membership", "Peer"]

MAX_INCARNATION = 2**62
"""A request to remove a member is ignored above this incarnation, because the member could not refute it."""

MAX_DEFERRAL = 60.0
"""Seconds for which a node that is behind defers accusations. Many returning members make their refutations slow."""

ACCUSER_QUORUM = 2
"""Accusers needed to declare a member dead: a majority of three monitors, or both of two."""


class Membership:
    """The member list and peers of the node that writes to `store` as `store.origin`.

    Args:
        member: the node's zone and profile, which place it on the site map until it has a member record.

    Attributes:
        sites: the site map, as of the last `refresh`. None unless the cluster has several sites.
        sites_since: when the map appeared, for example at the end of an upgrade.
    """

    def __init__(
        self, store: Store, address: str, suspicion_timeout: float = 3.0, member: Member | None = None
    ) -> None:
        self.monitors = SiteRings()
        self.sites: SiteMap | None = None
        self.sites_since = NEVER
        self._local_member = member or Member(0, address)
        self._wan_members: set[str] = set()
        self._aliases: dict[str, str] = {}
        self._store = store
        self._name = store.origin.node_id
        self._records = store.members()
        store.changes.register_reader(ChangeReader.MEMBERSHIP)
        self._dirty = {*self._records, *store.accused_ids()}  # members with changes that `refresh` has not processed
        self._suspicion_timeout = suspicion_timeout
        self._infos: dict[str, MemberInfo] = {}
        self._accused: set[str] = set()
        self._suspects: set[str] = set()  # accused or cut off, but neither dead nor left
        self._lost_routes = LostRoutes(lambda name: self.status(name) is MemberState.DEAD, self._find_earlier_loss)
        self._deferred: dict[str, tuple[float, float]] = {}  # since and until when accusations are deferred
        self._gone: set[str] = set()  # dead or left
        self._left: set[str] = set()  # excludes this node
        self._unverified: dict[str, Record] = {}  # records as loaded from disk; all are on the rings
        self._deadline = NEVER
        self._void: dict[tuple[str, str], tuple[float, Record]] = {}
        """Accusations that have no effect, such as refuted ones, by (target, accuser). Unrelated to counter voids.

        Each has the time at which it was first found to have no effect.
        """
        self._has_joined = False
        self._absences: dict[str, float] = {}
        self.own_address = address
        """This node's advertised peer address."""
        self._seeds = Seeds()
        self._peer_list: PeerList | None = None
        self._stale_peers: set[str] = set()  # nodes whose entry in the peer list may be outdated
        self._contacts = Contacts(self._records, self._stale_peers.add, self._invalidate_reachable)
        self._unreachable = self._contacts.unreachable

    @property
    def node_id(self) -> str:
        """This node's id."""
        return self._store.origin.node_id

    def on_new_generation(self) -> None:
        """Recheck the seeds after a generation change: one that responded under this id may have been another node."""
        self._seeds.own_aliases.clear()

    def set_seeds(self, addresses: Iterable[str], *, remembered: Iterable[str] = (), unresolved: bool = False) -> None:
        """Replace the seed addresses (see `Seeds.replace_addresses`)."""
        if self._seeds.replace_addresses(addresses, remembered, unresolved=unresolved):
            self._peer_list = None

    def has_moved(self) -> bool:
        """Whether this node's stored member record has another address and has not left, so the disk may be a clone."""
        own = self.own_member()
        return own is not None and not own.left and own.peer_address != self.own_address

    def mark_unverified(self) -> None:
        """Treat the members that were loaded from the disk as SUSPECT until they are confirmed."""
        self._unverified = {name: record for name, record in self._records.items() if name != self._name}

    def unverified_members(self) -> list[str]:
        """The members that are SUSPECT only because they have not been confirmed yet."""
        return list(self._unverified)

    def mark_verified(self, origin: Origin) -> None:
        """Verify a member known from the disk, which has shown that it is running."""
        record = self._unverified.get(origin.node_id)
        if record is not None and record.origin == origin:
            del self._unverified[origin.node_id]
            self._dirty.add(origin.node_id)

    def mark_all_verified(self) -> None:
        """Verify all members after a sync with a ready peer, which makes the records as current as that peer's."""
        self._dirty.update(self._unverified)
        self._unverified.clear()

    def record_contact(self, origin: Origin, address: str, called: str | None = None) -> None:
        """Record a message from a node, or its response to a call to the address `called`."""
        name = origin.node_id
        if name == self._name:
            if called is not None and origin == self._store.origin:
                self._seeds.own_aliases.add(called)
            return
        if called is not None and self.is_remote(name) and called in self._seeds.addresses:
            self._seeds.responders[called] = name
        if self._unverified:
            self.mark_verified(origin)
        self._contacts.record_contact(origin, address)

    def record_failure(self, peer: Peer) -> None:
        """Record a call that got no response."""
        self._contacts.record_failure(peer)

    def is_reachable(self, node_id: str) -> bool:
        """False once `UNREACHABLE_AFTER_FAILURES` calls in a row have failed, until the node is heard from again."""
        return node_id not in self._unreachable

    @property
    def has_sites(self) -> bool:
        """Whether the cluster has several sites."""
        return self.sites is not None

    def is_remote(self, node_id: str) -> bool:
        """Whether a member is at another site."""
        return self.sites is not None and self.sites.is_remote(node_id)

    def can_dial(self, node_id: str) -> bool:
        """False for a member of another site, unless this node has a bridge to it."""
        return self.sites is None or self.sites.can_dial(self._name, node_id)

    def may_have_path(self, node_id: str) -> bool:
        """False for a member of a site to which no member of this site dials a bridge."""
        return self.sites is None or self.sites.site_of(node_id) in self.sites.dialled_sites

    def shares_network(self, node_id: str) -> bool:
        """Whether a private address means the same machine to a member as to this node."""
        return self.sites is None or self.sites.site_of(node_id) in self.sites.routed_sites

    def set_alias(self, node_id: str, address: str | None) -> None:
        """Dial a member of another site at an address that it does not advertise, or with None stop doing so."""
        if self._aliases.get(node_id) != address:
            self._aliases.pop(node_id) if address is None else self._aliases.update({node_id: address})
            self._dirty.add(node_id)

    def address(self, node_id: str) -> str | None:
        """A node's alias, or its address from its member record or from a direct contact with a newer generation."""
        if node_id in self._aliases and self.is_remote(node_id):
            return self._aliases[node_id]
        if (address := self._contacts.newer_address(node_id)) is not None:
            return address
        record = self._records.get(node_id)
        return member_of(record).peer_address if record else None

    def peers(self) -> tuple[str, ...]:
        """The sorted ids of all other members that are not dead and have not left, and of direct contacts.

        Returns the same tuple object until the list changes.
        """
        return self._current_peers().all_peers()

    def reachable_peers(self) -> tuple[str, ...]:
        """The `peers` that this node can dial, and that respond. The same tuple object until the list changes."""
        return self._current_peers().reachable_peers(self._unreachable, None if self.sites is None else self.can_dial)

    def unaccused_peers(self) -> tuple[str, ...]:
        """The subset of `peers` that is on the monitor rings."""
        candidates = chain(self._suspects, self._contacts, self.poll_changes())  # all other peers are on the rings
        return self._current_peers().peers_except([name for name in candidates if name not in self.monitors])

    def unreachable_peers(self) -> list[str]:
        """The candidates for a reconnection attempt at this site: dead members, and `peers` whose calls failed."""
        dead = [name for name in self._accused if self.status(name) is MemberState.DEAD]
        peers = self._current_peers()
        return sorted(filterfalse(self.is_remote, {*dead, *(name for name in self._unreachable if name in peers)}))

    def unreachable_nodes(self) -> AbstractSet[str]:
        """All nodes whose recent calls failed, including those that are not peers. Do not modify the result."""
        return self._unreachable

    def neighbours(self) -> tuple[Peer, ...]:
        """The peers that this node opens links to. Other nodes may open further links to it.

        They are its monitors and, if there are several zones, one peer in its own zone, so that a write can spread
        within each zone. Of other sites, they are the ends of its bridges.
        """
        near = self._current_peers().next_in_zone()
        names = dict.fromkeys(filterfalse(self.is_remote, self.monitors.monitors_of(self.node_id)))
        if self.sites is not None:
            names |= dict.fromkeys(filter(self.sites.is_present, self._local_member.bridges))
        if near is not None and near in self.monitors:
            names[near] = None
        return tuple(map(self.peer, names))

    def peer(self, node_id: str) -> Peer:
        """The call target for one of `peers`."""
        address = self.address(node_id)
        if address is None:
            raise KeyError(node_id)
        return Peer(address, node_id)

    @property
    def has_seeds(self) -> bool:
        """Whether any seed address is known, including this node's own."""
        return bool(self._seeds.addresses)

    @property
    def has_resolved_seeds(self) -> bool:
        """Whether the name of every configured seed has an address."""
        return self._seeds.is_resolved

    def seeds(self) -> list[str]:
        """The seed addresses, without those that point to this node."""
        return self._seeds.other_addresses(self.own_address)

    def expects_peers(self) -> bool:
        """Whether a configured seed is, or may turn out to be, another node."""
        return self._seeds.expects_peers(self.own_address)

    def unreached_seeds(self, *, is_joining: bool = False) -> list[str]:
        """The seeds that are not the address of a reachable peer. A joining node has no bridges to rely on yet."""
        seed_peers = self._current_peers().seed_peers
        if has_wan_profile(
            self._local_member
        ):  # a seed may be unable to call back, so keep on until its record is here
            seed_peers = {name: address for name, address in seed_peers.items() if name in self._records}
        reached = {address for name, address in seed_peers.items() if name not in self._unreachable}
        if self.sites is not None:
            responders = (item for item in self._seeds.responders.items() if not self._is_doubted(item[1]))
            reached.update(seed for seed, name in responders if self.sites.is_present(name))
            if is_joining:
                reached -= self.sites.remote_addresses | self._seeds.responders.keys()
            # The members that the disk remembers at other sites are left to sites/bridge_finder.py.
            reached.update(filterfalse(self._seeds.is_configured, self.sites.remote_addresses))
        return [seed for seed in self.seeds() if seed not in reached]

    def poll_changes(self) -> set[str]:
        """The members whose record or accusations have changed since `refresh`. Do not modify the result."""
        for change in self._store.changes.read(ChangeReader.MEMBERSHIP):
            if type(change) is Record and change.kind in SYSTEM_KINDS:
                self._dirty.add(change.slot if change.kind is Kind.MEMBER else change.slot[0])
                if change.kind is Kind.MEMBER:
                    self._stale_peers.add(change.slot)
                elif self._store.accusations(self._name).get(change.slot[1]) is change:
                    # After a partition, the other side's accusations arrive with this one, even if it is withdrawn.
                    self._lost_routes.trust_map(until=self._store.now + self._suspicion_timeout)
        return self._dirty

    # Status

    def member_info(self, node_id: str) -> MemberInfo | None:
        """A member's derived state, as of the last `refresh`."""
        return self._infos.get(node_id)

    def status(self, node_id: str) -> MemberState:
        """A member's status, as of the last `refresh`. An unknown member counts as ALIVE."""
        info = self._infos.get(node_id)
        return MemberState.ALIVE if info is None else info.status

    def count_peers(self) -> tuple[int, int]:
        """How many other members are reachable, and how many have not left, as of the last `refresh`."""
        alive = len(self.monitors) - (self._name in self.monitors) - len(self._unverified)
        if cut_off := self._lost_routes.cut_off:
            alive -= len(cut_off - self._accused)
        return alive, len(self._infos) - (self._name in self._infos) - len(self._left)

    def unreached_members(self) -> set[str]:
        """The members that have not left, and that `count_peers` does not count as reachable."""
        return self._accused.union(self._unverified, self._lost_routes.cut_off) - self._left

    def cut_off_members(self) -> AbstractSet[str]:
        """The members beyond a lost link, whose status is derived from the site map. Do not modify the result."""
        return self._lost_routes.cut_off

    def is_removed(self, node_id: str) -> bool:
        """Whether an operator has asked all nodes to forget a member."""
        return any(accusation_of(record).forget for record in self._store.accusations(node_id).values())

    def accusations(self, node_id: str) -> dict[str, Record]:
        """The valid accusations of a member's current incarnation, by accuser."""
        record = self._records.get(node_id)
        accusations = self._store.accusations(node_id)
        if record is None or not accusations:
            return {}
        current = incarnation_id(record)
        valid = {}
        for accuser, accusation in accusations.items():
            content = accusation_of(accusation)
            if not content.withdrawn and not content.forget and (content.generation, content.incarnation) == current:
                valid[accuser] = accusation
        return valid

    def accusations_of_reaped(self) -> list[tuple[str, str, Accusation]]:
        """Return (target, accuser, content) for new accusations of members that this node has already reaped.

        An accusation is left out if this node already accuses that incarnation or a later one. A node has only one
        accusation per member, so it would otherwise alternate between two incarnations forever.
        """
        found = []
        for name in sorted(name for name in self.poll_changes() if name not in self._records):
            accusations = self._store.accusations(name)
            own = accusations.get(self._name)
            for accuser, accusation in accusations.items():
                content = accusation_of(accusation)
                repeated = own is not None and accusation_of(own)[:2] >= content[:2]
                # Seconding an old accusation after our own has expired would keep accusations circulating forever.
                is_old = self._void.get((name, accuser), (0.0, None))[1] is accusation
                is_new = not (content.withdrawn or content.forget or repeated or is_old)
                if is_new and self.is_reaped(Origin(name, content.generation)):
                    found.append((name, accuser, content))
        return sorted(found, key=lambda one: (one[0], one[2][:2]))  # the latest incarnation is seconded last

    def accused_by(self, accuser: str) -> list[str]:
        """The members whose current incarnation a node accuses."""
        return sorted(name for name in self._accused if accuser in self.accusations(name))

    def suspects_since(self, time: float) -> list[str]:
        """The members that have been suspect since before a monotonic time."""
        return sorted(name for name in self._suspects if self._infos[name].suspected_at < time)

    def accused_incarnation(self) -> int | None:
        """The highest incarnation of this node's generation that is accused or marked for removal. None if none is."""
        own = self.own_member()
        if own is None:
            return None
        accused = [own.incarnation] if self.accusations(self.node_id) else []
        return max([*accused, *self._removed_incarnations(self.node_id)], default=None)

    def monitored_members(self) -> list[str]:
        """The members that this node monitors, including suspects but not dead members."""
        own = self.node_id
        names = self.monitors.monitored_by(own) if own in self.monitors else []
        suspects = [name for name in sorted(self._suspects) if own in self.monitors.monitors_of(name)]
        return [*names, *suspects]

    def members_to_forget(self) -> list[str]:
        """The changed members whose current incarnation an operator has asked to remove."""
        return [
            name
            for name in sorted(self.poll_changes())
            if name in self._records and name != self.node_id and self._removed_incarnations(name)
        ]

    def _removed_incarnations(self, node_id: str) -> list[int]:
        """The incarnations named by the removal requests that still apply to a member."""
        record = self._records[node_id]
        return [
            request.incarnation
            for request in map(accusation_of, self._store.accusations(node_id).values())
            if request.forget
            and request.generation == record.origin.generation
            and member_of(record).incarnation <= request.incarnation <= MAX_INCARNATION
        ]

    def expired_members(self, now: float, reap_after: float, min_time_dead: float = 0.0) -> list[str]:
        """The members that died or left more than `reap_after` ago.

        A member that this node saw die must also have been dead for `min_time_dead` on the monotonic clock.

        Never includes this node. Its record may say that it left before a restart, but is still needed to compute its
        next incarnation.
        """
        gone = {name: self._infos[name] for name in self._gone if name != self._name}
        return sorted(
            name
            for name, info in gone.items()
            if info.gone_at is not None
            and now - info.gone_at > reap_after
            and (info.status is MemberState.LEFT or now - info.since >= min_time_dead)
        )

    def sweep_void_accusations(self, now: float, reap_after: float) -> list[tuple[str, str]]:
        """Return the accusations to drop, as (target, accuser): those without effect for longer than `reap_after`.

        The oldest accusations of unknown nodes beyond `MAX_UNKNOWN_NODES` are also dropped. Accusations that a node
        finds at startup age from when they were written, or nodes that restart daily would pass them on forever.
        """
        is_first, self._has_joined = not self._has_joined, self.own_member() is not None
        void: dict[tuple[str, str], tuple[float, Record]] = {}
        for name in self._store.accused_ids():
            valid = self.accusations(name)
            for accuser, accusation in self._store.accusations(name).items():
                if accuser not in valid:
                    made = accusation_of(accusation).at - self._store.wall_offset
                    since, seen = self._void.get((name, accuser), (min(made, now) if is_first else now, accusation))
                    void[name, accuser] = since if seen is accusation else now, accusation
        self._void = void
        unknown = [slot for slot in void if slot[0] not in self._records]
        surplus = sorted(unknown, key=lambda slot: void[slot][0])[: max(len(unknown) - MAX_UNKNOWN_NODES, 0)]
        expired = (slot for slot, (since, _) in void.items() if now - since > reap_after)
        return list(dict.fromkeys([*surplus, *expired]))

    def take_absences(self) -> dict[str, float]:
        """Return the members that came back to life since the last call, each with its downtime in seconds."""
        absences, self._absences = self._absences, {}
        return absences

    def deadline(self) -> float:
        """The earliest time at which a suspicion or the wait for a route times out."""
        return min(self._deadline, self._lost_routes.deadline)

    def discount_local_pause(self, seconds: float) -> None:
        """Extend the suspicion timers by a local pause, during which no refutation could be received."""
        for name in self._accused | self._lost_routes.cut_off:
            self._infos[name].suspected_at += seconds
        self._lost_routes.discount_local_pause(seconds)
        self._deferred = {name: (since, until + seconds) for name, (since, until) in self._deferred.items()}
        self._deadline += seconds

    def refresh(
        self, now: float, wall_offset: float = 0.0, *, is_behind: bool = False, route_timeout: float = NEVER
    ) -> list[MemberChange]:
        """Recompute the status of changed members and of all suspects, and return the changes.

        Args:
            now: the time on the monotonic clock.
            wall_offset: Unix time minus `now`.
            is_behind: whether this node has recently been short of CPU.
            route_timeout: seconds in which a new bridge may replace the lost ones, before members are cut off.
        """
        changed, self._dirty = self.poll_changes(), set()
        changed.update(name for name, (_, until) in self._deferred.items() if until <= now)
        members = self._records
        changes: list[MemberChange] = []
        for name in sorted(changed):
            record = members.get(name)
            if record is None:
                self._remove_member(name, changes)
                continue
            (self._wan_members.add if has_wan_profile(member_of(record)) else self._wan_members.discard)(name)
            accused = name != self._name and self._admit_accusations(name, now, is_behind=is_behind)
            if name in self._accused and not accused:
                self._infos[name].cleared_at = now
            (self._accused.add if accused else self._accused.discard)(name)
            (self._left.add if name != self._name and member_of(record).left else self._left.discard)(name)
            on_the_rings = not accused and not member_of(record).left
            (self.monitors.add if on_the_rings else self.monitors.remove)(name)
            if not on_the_rings or self._unverified.get(name) is not record:
                self._unverified.pop(name, None)
        if changed and (self._wan_members or self.sites is not None or has_wan_profile(self._local_member)):
            self._rebuild_site_map(now)
        changed |= self._update_lost_routes(changed, now, route_timeout)
        # A second pass, because a status depends on the updated rings and on which accusers are accused themselves.
        for name in sorted((changed & members.keys()) | self._suspects):
            self._update_status(name, members[name], now, wall_offset, changes)
            is_suspect = self._is_doubted(name) and self.status(name) is MemberState.SUSPECT
            (self._suspects.add if is_suspect else self._suspects.discard)(name)
        self._deadline = min(
            chain(map(self._suspicion_deadline, self._suspects), (until for _, until in self._deferred.values())),
            default=NEVER,
        )
        self._stale_peers.update(
            change.node_id for change in changes if MemberState.DEAD in (change.before, change.after)
        )
        return changes

    def _rebuild_site_map(self, now: float) -> None:
        records = self._records
        if (own := self.own_member()) is not None:
            self._local_member = own
        else:  # it is joining, or a rival has taken its id. As the youngest member, it displaces no gateway.
            origin = Origin(self._name, 2**64)
            records = {**records, self._name: Record(Kind.MEMBER, self._name, origin, 0, 0, self._local_member)}
        self.sites = self.monitors.sites = build_site_map(self._name, records, self.monitors)
        self.sites_since = NEVER if self.sites is None else min(self.sites_since, now)
        self._invalidate_reachable()

    def _update_lost_routes(self, changed: set[str], now: float, timeout: float) -> set[str]:
        """Return the members that have been cut off, or no longer are."""
        due = max(now + timeout, self.sites_since + WAN_TIMEOUTS.connect)  # the first bridges need time to connect
        flipped = self._lost_routes.update(self.sites, changed, now, due)
        for name in flipped:
            if name in self._lost_routes.cut_off:
                self._unverified.pop(name, None)
            elif name in self._infos:
                self._infos[name].cleared_at = now
        return flipped

    def _find_earlier_loss(self, sites: SiteMap, name: str) -> float | None:
        """When the bridges to a member were accused, unless this node has seen the member since it started."""
        if name in self._infos and name not in self._unverified:
            return None
        ends = sites.find_lost_ends(sites.site_of(name))
        accusations = (one for end in ends for one in self.accusations(end).values())
        return last_accusation_time(accusations, self._store.now, self._store.wall_offset)

    def _is_doubted(self, name: str) -> bool:
        """Whether a member is accused or cut off."""
        return name in self._accused or name in self._lost_routes.cut_off

    def _admit_accusations(self, name: str, now: float, *, is_behind: bool) -> bool:
        """Whether a member counts as accused. Defers accusations whose authors all are, or just were, accused too.

        When a partition heals, the other side's old accusations arrive before their targets can refute them. A
        partition causes no refused connections, so accusations that report one count immediately.
        """
        accusations = self.accusations(name)
        since, until = self._deferred.pop(name, (now, now + self._suspicion_timeout))
        is_alive = name in self._infos and self.status(name) is MemberState.ALIVE
        is_refused = any(accusation_of(one).silence is UnreachableReason.REFUSED for one in accusations.values())
        if not accusations or not is_alive or is_refused:
            return bool(accusations)
        if now < until and all(self._was_recently_accused(accuser, now) for accuser in accusations):
            self._deferred[name] = since, until
        elif (
            is_behind
            and now < since + MAX_DEFERRAL
            and all(self._is_from_absence(one, now) for one in accusations.values())
        ):
            self._deferred[name] = since, now + self._suspicion_timeout
        return name not in self._deferred

    def _is_from_absence(self, accusation: Record, now: float) -> bool:
        """Whether an accusation's author is accused, or wrote it before a recent refutation."""
        author = accusation.origin.node_id
        info = self._infos.get(author)
        return self._is_doubted(author) or (
            info is not None
            and now < info.cleared_at + MAX_DEFERRAL
            and accusation.clock < self._records.get(author, info.record).clock
        )

    def _was_recently_accused(self, name: str, now: float) -> bool:
        info = self._infos.get(name)
        return self._is_doubted(name) or (info is not None and now < info.cleared_at + self._suspicion_timeout)

    def _update_status(
        self, name: str, record: Record, now: float, wall_offset: float, changes: list[MemberChange]
    ) -> None:
        accusations = self.accusations(name) if name in self._accused else {}
        info = self._infos.get(name)
        is_doubted = self._is_doubted(name)
        if not is_doubted and not member_of(record).left and (absence := absence_seconds(info, record, now)):
            self._absences[name] = absence
        if info is None and not is_doubted and not member_of(record).left and name not in self._unverified:
            # Fast path: at startup this runs for nearly every member.
            self._infos[name] = MemberInfo(MemberState.ALIVE, now, record, ALIVE_CAUSE)
            changes.append(MemberChange(name, None, MemberState.ALIVE, True, ALIVE_CAUSE))
            return
        before = info.status if info is not None else None
        known = info if info is not None and incarnation_id(info.record) == incarnation_id(record) else None
        suspected_at = NEVER
        if is_doubted:
            suspected_at = now if known is None else min(known.suspected_at, now)
        was_dead = before is MemberState.DEAD and (known is not None or name in self._lost_routes.cut_off)
        status = self._derive_status(name, record, accusations, suspected_at, now, was_dead=was_dead)
        cause = (
            UNVERIFIED_CAUSE
            if name in self._unverified
            else describe_cause(status, member_of(record).peer_address, accusations)
        )
        if info is None:
            info = self._infos[name] = MemberInfo(status, now, record, cause, suspected_at)
            changes.append(MemberChange(name, None, status, True, cause))
        else:
            # Ignore clocks and dots, because a restart from disk rewrites the same content.
            has_restarted = info.record.origin != record.origin
            updated = has_restarted or info.record.content != record.content
            info.record, info.suspected_at, info.status = record, suspected_at, status
            if has_restarted and status is MemberState.ALIVE:
                cause = f"restarted at {member_of(record).peer_address}"
            elif before in (MemberState.SUSPECT, MemberState.DEAD) and status is MemberState.ALIVE:
                cause = "the accusations were withdrawn" if not updated else "refuted the accusations"
                cause = RECOVERY_CAUSES.get(info.cause, cause)
            if status is not before or has_restarted:
                info.since = now
            if status is not before or has_restarted or is_doubted:
                info.cause = cause  # there may be more accusers by now
            if status is not before or updated:
                is_update_only = status is before and not has_restarted
                changes.append(
                    MemberChange(
                        name, before, status, updated, "updated its member record" if is_update_only else cause
                    )
                )
        if status is not before or known is None:
            gone_at = departure_time(status, record, accusations, now, wall_offset)
            self._record_departure(name, info, gone_at, is_new=before is None)

    def _record_departure(self, name: str, info: MemberInfo, gone_at: float | None, *, is_new: bool) -> None:
        if gone_at is None and info.status is MemberState.DEAD:  # it has no accuser
            gone_at = self._lost_routes.get_loss_time(name)
        info.gone_at = gone_at
        (self._gone.discard if gone_at is None else self._gone.add)(name)
        if is_new and gone_at is not None:
            info.since = gone_at  # it was gone before this node joined, so it is not a recent change

    def _derive_status(
        self,
        name: str,
        record: Record,
        accusers: Collection[str],
        suspected_at: float,
        now: float,
        *,
        was_dead: bool,
    ) -> MemberState:
        if member_of(record).left:
            return MemberState.LEFT
        if not self._is_doubted(name):
            return MemberState.SUSPECT if name in self._unverified else MemberState.ALIVE
        witnesses = sum(not self._is_doubted(accuser) for accuser in accusers)
        if self.sites is not None and name in self._lost_routes.cut_off:
            witnesses = max(witnesses, self.sites.count_witnesses())
        if was_dead or witnesses >= ACCUSER_QUORUM:
            return MemberState.DEAD
        dies = self._is_dead_after_timeout(name, accusers) and now >= suspected_at + self._suspicion_timeout
        return MemberState.DEAD if dies else MemberState.SUSPECT

    def _is_dead_after_timeout(self, name: str, accusers: Collection[str]) -> bool:
        """Whether a suspect is declared dead when `suspicion_timeout` expires."""
        if len(accusers) >= ACCUSER_QUORUM or name in self._lost_routes.cut_off:
            return True
        # Dead members are not probed. So a sole monitor first adds its own accusation, which a returning member needs.
        monitors = self.monitors.monitors_of(name)
        return len(monitors) < ACCUSER_QUORUM and (self._name in accusers or self._name not in monitors)

    def _suspicion_deadline(self, name: str) -> float:
        """When a suspicion times out. Infinite if a timeout would change nothing."""
        due = self._infos[name].suspected_at + self._suspicion_timeout
        has_effect = self._is_dead_after_timeout(name, self.accusations(name))
        return due if has_effect else NEVER

    def _remove_member(self, name: str, changes: list[MemberChange]) -> None:
        info = self._infos.pop(name, None)
        if info is None:
            return  # an accusation of an unknown or already reaped member
        self.monitors.remove(name)
        self._accused.discard(name)
        self._suspects.discard(name)
        self._deferred.pop(name, None)
        self._gone.discard(name)
        self._left.discard(name)
        self._unverified.pop(name, None)
        self._wan_members.discard(name)
        self._aliases.pop(name, None)
        self._contacts.remove_node(name)
        changes.append(MemberChange(name, info.status, None, False, "removed from the member list"))

    def is_reaped(self, origin: Origin) -> bool:
        """Whether this node has reaped a generation: it has seen that generation's writes, but has no member record."""
        return origin.node_id not in self._records and self._store.coverage.sequence(origin) > 0

    def next_incarnation(self) -> int:
        """The incarnation for this node's next member record."""
        record = self._records.get(self.node_id)
        if record is None or record.origin != self._store.origin:
            return 1
        return member_of(record).incarnation + 1

    def own_member(self) -> Member | None:
        """The content of this node's member record, or None if the current generation has not written one."""
        record = self._records.get(self.node_id)
        return member_of(record) if record and record.origin == self._store.origin else None

    def _current_peers(self) -> PeerList:
        """Bring the peer list up to date, and return it."""
        self.poll_changes()
        own = self._records.get(self._name)
        zone = member_of(own).zone if own else ""
        if self._peer_list is None or self._peer_list.zone != zone:
            self._peer_list = PeerList(self._name, zone, self._seeds.addresses)
            self._stale_peers.update(self._records, self._contacts)
        if self._stale_peers:
            for name in sorted(self._stale_peers - {self._name}):  # sorted, so that a bulk load only appends
                self._index_peer(self._peer_list, name)
            self._stale_peers.clear()
        return self._peer_list

    def _index_peer(self, peers: PeerList, name: str) -> None:
        """A node is a peer if it is a member that is not dead and has not left, or a newer generation has called."""
        record = self._records.get(name)
        address, zone = None, ""
        if record is not None and not member_of(record).left and self.status(name) is not MemberState.DEAD:
            address, zone = member_of(record).peer_address, member_of(record).zone
        if (newer := self._contacts.newer_address(name)) is not None:
            address = newer
        peers.update_peer(name, address, is_same_zone=zone == peers.zone)

    def _invalidate_reachable(self) -> None:
        """Discard the cached list of reachable peers."""
        if self._peer_list is not None:
            self._peer_list.invalidate_reachable()
