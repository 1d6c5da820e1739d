"""Describes the other sites for an operator, from one node's point of view."""

from collections import Counter
from typing import NamedTuple

from gossip_grpc.core.liveness.backlog import Backlog
from gossip_grpc.core.members.membership import Membership
from gossip_grpc.core.members.sites import SiteMap
from gossip_grpc.core.sites.bridge_links import BridgeLinks


class SiteStatus(NamedTuple):
    """The state of another site. `ZoneStatus` in proto/gossip/v1/cluster.proto documents the fields."""

    zone: str
    is_reached: bool
    via: str | None
    gateway: str
    round_trip: float | None
    bytes_sent: int
    bytes_received: int
    missing_writes: int


class SiteReport:
    """Counts the traffic with other sites, and combines it with the site map."""

    def __init__(self, membership: Membership, bridges: BridgeLinks, backlog: Backlog) -> None:
        self._membership = membership
        self._bridges = bridges
        self._backlog = backlog
        self._sent: Counter[str] = Counter()
        self._received: Counter[str] = Counter()

    def record_traffic(self, name: str, *, sent: int = 0, received: int = 0) -> None:
        """Count the bytes of messages to and from a node, if it is at another site."""
        sites = self._membership.sites
        if sites is not None and sites.is_remote(name):
            self._sent[sites.site_of(name)] += sent
            self._received[sites.site_of(name)] += received

    def drop_past_sites(self, sites: SiteMap) -> None:
        """Forget the traffic of sites without members."""
        for site in self._sent.keys() - sites.members.keys():
            del self._sent[site], self._received[site]

    def describe_sites(self) -> list[SiteStatus]:
        """The state of each other site, by name. Empty if the cluster has only one."""
        sites = self._membership.sites
        if sites is None:
            return []
        return [self._describe_site(sites, site) for site in sorted(sites.members.keys() - {sites.own_site})]

    def _describe_site(self, sites: SiteMap, site: str) -> SiteStatus:
        is_reached = site in sites.connected
        next_site = sites.find_next_site(site) if is_reached else site
        bridges = sites.find_bridges(next_site)
        links = (link for name, link in self._bridges.open.items() if sites.site_of(name) == site)
        return SiteStatus(
            zone=site,
            is_reached=is_reached,
            via=None if next_site == site else next_site,
            gateway="" if bridges is None else min(bridges.primary, key=sites.is_remote),
            round_trip=min((link.round_trip for link in links if link.round_trip), default=None),
            bytes_sent=self._sent[site],
            bytes_received=self._received[site],
            missing_writes=self._backlog.count_missing_writes(sites.members[site]),
        )
