"""Keeps the site map (sites.py) current, and tells what it means for the local node. It decides no member's status."""

from collections.abc import Collection

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.sites import SiteMap, SiteRings, build_site_map
from gossip_grpc.core.members.status import NEVER
from gossip_grpc.core.model.records import Kind, Member, Origin, Record
from gossip_grpc.core.replica.store import Store


class Topology:
    """The sites of the cluster, as seen by the node that writes to `store`.

    Args:
        rings: the unaccused members. They take their monitors from the map.

    Attributes:
        sites: the site map. None unless the cluster has several sites.
        since: when the map appeared, on the monotonic clock.
        local_member: this node on the map. Until it has a member record, the one that it is going to write.
    """

    def __init__(self, store: Store, local_member: Member, rings: SiteRings) -> None:
        self.sites: SiteMap | None = None
        self.since = NEVER
        self.local_member = local_member
        self._store = store
        self._name = store.origin.node_id
        self._rings = rings
        self._wan_members: set[str] = set()  # so that a cluster without any never pays for a map

    def update_map(self, changed: Collection[str], now: float) -> bool:
        """Rebuild the map after the records or accusations of some members have changed. Returns whether it has."""
        records = self._store.members()
        for name in changed:
            if name in records and member_of(records[name]).has_wan_profile:
                self._wan_members.add(name)
            else:
                self._wan_members.discard(name)
        if not (self._wan_members or self.sites is not None or self.local_member.has_wan_profile):
            return False
        own = records.get(self._name)
        if own is not None and own.origin == self._store.origin:
            self.local_member = member_of(own)
        else:  # it is joining, or a rival has taken its id. As the youngest member, it displaces no gateway.
            origin = Origin(self._name, 2**64)
            records = {**records, self._name: Record(Kind.MEMBER, self._name, origin, 0, 0, self.local_member)}
        self.sites = self._rings.sites = build_site_map(self._name, records, self._rings)
        self.since = NEVER if self.sites is None else min(self.since, now)
        return True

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
