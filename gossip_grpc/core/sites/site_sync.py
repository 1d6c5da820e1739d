"""Starts the anti-entropy rounds that move data across bridges, and from a gateway through its site.

Only the end that can dial starts rounds. It pulls, and it also pushes if the other end cannot dial. The two directions
are separate rounds, so that a branch office uploads its sales while it downloads a catalogue.

| a round starts when                                     | with                                       |
| ------------------------------------------------------- | ------------------------------------------ |
| a primary bridge opens, or is selected                  | the other gateway                          |
| its window has overflowed (bridge_links.py)             | the other gateway                          |
| its heartbeats keep showing another digest              | the other gateway                          |
| a node merges a delta that is too large to be announced | each neighbour that would have got the IDs |
| a site responds, but stays partitioned                  | the member that responds                   |
"""

from collections.abc import Collection
from math import inf

from gossip_grpc.core.members.membership import Membership, Peer
from gossip_grpc.core.members.sites import SiteMap
from gossip_grpc.core.messages import Outbox, Send, SyncOffer
from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.core.sync.scheduler import Scheduler

ROUND_INTERVAL = 0.25
"""Minimum seconds between two batches of offers and rounds."""

BUSY_COMPARISON_INTERVAL = 10.0
"""Seconds between rounds with a gateway whose heartbeats differ while writes keep arriving, as they normally do."""

NEW_GATEWAY_DELAY = 2.0
"""Seconds before a newly selected bridge transfers data. The selection wavers while a returning site refutes."""

STUCK_SITE_DELAY = 15.0
"""Seconds for which a site responds and stays partitioned, before a node stops waiting for the listed bridges."""


class SiteSync:
    """Decides when the local node runs rounds for the sake of other sites.

    Args:
        links: a live view of the linked neighbours.

    Attributes:
        deadline: the time at which `tick` must be called next.
    """

    def __init__(self, membership: Membership, scheduler: Scheduler, links: Collection[str], outbox: Outbox) -> None:
        self.deadline = inf
        self._membership = membership
        self._scheduler = scheduler
        self._links = links
        self._outbox = outbox
        self._next_batch = -inf
        self._pulls: set[str] = set()  # neighbours that may have writes for this node
        self._offers: set[str] = set()  # neighbours that may lack writes of this node
        self._partners: dict[str, float] = {}  # the other gateways, each with the time from which it is used
        self._compared_at: dict[str, float] = {}  # by site
        self._cut_off_responses: dict[str, tuple[float, float]] = {}  # by site: the first and the last of a series

    def on_map_change(self, sites: SiteMap, now: float) -> None:
        """Sync with new gateways, because writes may have been lost while the old ones were replaced."""
        for name in sites.gateway_partners - self._partners.keys():
            self._partners[name] = now + NEW_GATEWAY_DELAY
            self._sync_with(sites, name, now)
        for name in self._partners.keys() - sites.gateway_partners:
            del self._partners[name]
            self._pulls.discard(name)
            self._offers.discard(name)
        self._compared_at = {site: at for site, at in self._compared_at.items() if site in sites.members}
        cut_off = sites.members.keys() - sites.connected
        self._cut_off_responses = {site: times for site, times in self._cut_off_responses.items() if site in cut_off}

    def on_bridge_up(self, sites: SiteMap, name: str, now: float) -> None:
        """A link to a remote member has opened."""
        self._scheduler.release_unanswered_rounds(name)
        if name in sites.gateway_partners:
            self._sync_with(sites, name, now)

    def on_digest_mismatch(self, sites: SiteMap, name: str, now: float, *, is_idle: bool) -> None:
        """A remote member's heartbeat has shown another digest. `is_idle` is set if no writes are arriving."""
        if not is_idle and now < self._compared_at.get(sites.site_of(name), -inf) + BUSY_COMPARISON_INTERVAL:
            return
        if name in sites.gateway_partners:
            self._sync_with(sites, name, now)
        elif self._is_gateway_unreachable(sites, name):
            self._sync_with(sites, name, now)
            self.offer_sync([name], now)

    def _is_gateway_unreachable(self, sites: SiteMap, name: str) -> bool:
        """Whether the site is split, so that this node must use its own bridge."""
        bridges = sites.find_bridges(sites.site_of(name))
        local = [end for end in (bridges.primary if bridges else ()) if not sites.is_remote(end)]
        return not all(map(self._membership.directory.is_reachable, local))

    def on_offer(self, sites: SiteMap, name: str, now: float) -> None:
        """A neighbour has writes that its link will not carry."""
        if sites.is_remote(name) and name not in sites.gateway_partners:  # its site is split
            self._sync_with(sites, name, now)
        self._pulls.add(name)
        self._schedule_batch(now)

    def offer_sync(self, names: Collection[str], now: float) -> None:
        """Let these neighbours fetch what they lack."""
        self._offers.update(names)
        self._schedule_batch(now)

    def record_response(self, sites: SiteMap, peer: Peer, now: float) -> None:
        """A remote member has responded. If its site stays partitioned, the gateways of both sites may be gone."""
        site = sites.site_of(str(peer.node_id))
        if site in sites.connected:
            return
        first, last = self._cut_off_responses.get(site, (now, now))
        if now - last > 2 * STUCK_SITE_DELAY:  # the site has been offline again since then
            first = now
        elif now - first >= STUCK_SITE_DELAY:
            first = now
            self._scheduler.start_round(peer, now, fetch=True)
        self._cut_off_responses[site] = first, now

    def _sync_with(self, sites: SiteMap, name: str, now: float) -> None:
        self._compared_at[sites.site_of(name)] = now
        self._pulls.add(name)
        if self._must_push(sites, name):
            self._offers.add(name)
        self._schedule_batch(now)

    def _must_push(self, sites: SiteMap, name: str) -> bool:
        own = self._membership.node_id
        return sites.can_dial(own, name) and not sites.can_dial(name, own)

    def _schedule_batch(self, now: float) -> None:
        self.deadline = max(self._next_batch, now)

    def tick(self, sites: SiteMap | None, now: float) -> None:
        """Send the offers and start the rounds. A round waits for the previous one in its direction."""
        pulls, offers, self._pulls, self._offers = self._pulls, self._offers, set(), set()
        self.deadline, self._next_batch = inf, now + ROUND_INTERVAL
        if sites is None:
            return
        for name in sorted(filter(sites.is_present, pulls)):
            if name in self._links and sites.can_dial(self._membership.node_id, name):
                self._start_round(name, Strategy.PULL, self._pulls, now)
        for name in sorted(filter(sites.is_present, offers)):
            if not self._must_push(sites, name):
                self._outbox.add(Send(name, SyncOffer()))
            elif name in self._links:
                self._start_round(name, Strategy.PUSH, self._offers, now)

    def _start_round(self, name: str, strategy: Strategy, retries: set[str], now: float) -> None:
        peer = self._membership.directory.peer(name)
        if now < self._partners.get(name, now) or not self._scheduler.start_one_way_round(peer, strategy, now):
            retries.add(name)
            self._schedule_batch(now)
