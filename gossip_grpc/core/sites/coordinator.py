"""Connects the engine to the components for several sites. They all rest while the cluster has no site map."""

from collections.abc import Collection
from math import inf
from typing import cast

from gossip_grpc.core.liveness.backlog import Backlog
from gossip_grpc.core.members.membership import Membership, MemberState, Peer
from gossip_grpc.core.members.sites import SiteMap
from gossip_grpc.core.messages import (
    Checkpoint,
    Effect,
    MissingWrites,
    Outbox,
    Records,
    Redial,
    RelayedProbe,
    Send,
    SiteMessage,
)
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sites.bridge_finder import BridgeFinder
from gossip_grpc.core.sites.bridge_links import BridgeLinks
from gossip_grpc.core.sites.probe_relay import ProbeRelay
from gossip_grpc.core.sites.report import SiteReport
from gossip_grpc.core.sites.site_sync import SiteSync
from gossip_grpc.core.sync.scheduler import Scheduler

MIN_REDIAL_MARGIN, REDIAL_ROUND_TRIPS = 0.5, 4
"""A bridge is redialled when its heartbeat is late by half a second, and by four round trips.

A NAT that has lost its table drops packets silently. The old link stays until the new one is open, so a mistake costs
only a handshake.
"""

MIN_REDIAL_INTERVAL = 10.0
"""Seconds between such redials of one bridge."""

_LIVE_STATES = (MemberState.ALIVE, MemberState.SUSPECT)


class SiteCoordinator:
    """Routes the inputs that concern other sites.

    Args:
        links: a live view of the linked neighbours.
    """

    def __init__(
        self,
        store: Store,
        membership: Membership,
        lifecycle: Lifecycle,
        scheduler: Scheduler,
        backlog: Backlog,
        relay: ProbeRelay,
        outbox: Outbox,
        *,
        links: Collection[str],
        heartbeat_interval: float,
    ) -> None:
        self.relay = relay
        self.finder = BridgeFinder(store, membership, lifecycle, relay, outbox)
        self.bridges = BridgeLinks(outbox)
        self.report = SiteReport(membership, self.bridges, backlog)
        self._sync = SiteSync(membership, scheduler, links, outbox)
        self._membership = membership
        self._lifecycle = lifecycle
        self._backlog = backlog
        self._outbox = outbox
        self._links = links
        self._heartbeat_interval = heartbeat_interval
        self._sites: SiteMap | None = None
        self._next_silence_check = inf
        store.events.is_live_remote = self._is_live_remote

    def _is_live_remote(self, origin: Origin) -> bool:
        info = self._membership.member_info(origin.node_id)
        is_live = info is not None and info.record.origin == origin and info.status in _LIVE_STATES
        return is_live and self._membership.is_remote(origin.node_id)

    # Time

    def update(self, now: float) -> None:
        """Follow a change of the site map. The engine calls this after every input."""
        sites = self._membership.sites
        if sites is not self._sites:
            self._sites = sites
            self._next_silence_check = now
            self.finder.on_map_change(now)
            if sites is not None:
                self._sync.on_map_change(sites, now)
                self.report.drop_past_sites(sites)

    def deadline(self) -> float:
        """The time at which `tick` must be called next."""
        return min(self.relay.deadline, self.finder.deadline, self._sync.deadline, self._next_silence_check)

    def tick(self, now: float) -> None:
        """Run the timers that are due."""
        if now >= self.relay.deadline:
            self.relay.tick(now)
        if now >= self.finder.deadline:
            self.finder.tick(now)
        if now >= self._sync.deadline:
            self._sync.tick(None if self._lifecycle.stage.leaving else self._sites, now)
        if now >= self._next_silence_check:
            self._redial_silent_bridges(now)

    def _redial_silent_bridges(self, now: float) -> None:
        self._next_silence_check = inf
        sites, own = self._sites, self._membership.node_id
        for name, link in self.bridges.open.items():
            if sites is None or not (sites.is_live(name) and sites.can_dial(own, name)):
                continue
            margin = MIN_REDIAL_MARGIN + REDIAL_ROUND_TRIPS * link.round_trip
            limit = sites.count_heartbeat_turns(name, own) * self._heartbeat_interval + margin
            if now >= link.heard_at + limit:
                link.heard_at = now + MIN_REDIAL_INTERVAL
                self._outbox.add(Redial(name))
            self._next_silence_check = min(self._next_silence_check, link.heard_at + limit)

    # Links

    def on_link_up(self, name: str, now: float) -> None:
        """A link has opened, or has replaced another."""
        if self._sites is not None and self._sites.is_remote(name):
            old = self.bridges.open.pop(name, None)
            self.bridges.record_frame(name, now)
            self.bridges.open[name].round_trip = 0.0 if old is None else old.round_trip
            self._next_silence_check = now
            self._sync.on_bridge_up(self._sites, name, now)

    def on_link_down(self, name: str) -> None:
        """The last link to a neighbour has closed."""
        self.bridges.open.pop(name, None)

    def on_message(self, name: str, message: SiteMessage, now: float) -> None:
        """Handle a message that only clusters with several sites send."""
        if isinstance(message, RelayedProbe):
            self.relay.on_message(message, now)
        elif isinstance(message, Checkpoint):
            self.bridges.on_checkpoint(name, message, now)
        elif isinstance(message, MissingWrites):
            if self._backlog.record_sample(message.holder, message.dots, now):
                self.report_missing_writes(message.holder, message.dots)
        elif self._sites is not None:
            self._sync.on_offer(self._sites, name, now)

    def pass_effect(self, effect: Effect, now: float) -> None:
        """Queue an effect again. Records for another site must fit into the window of their bridge."""
        sites = cast("SiteMap", self._membership.sites)
        if not (isinstance(effect, Send) and isinstance(effect.message, Records) and sites.is_remote(effect.node_id)):
            self._outbox.add(effect)
        elif not self.bridges.send_records(effect.node_id, effect.message, now):
            self._sync.offer_sync({effect.node_id} & sites.gateway_partners, now)

    # Anti-entropy

    def record_response(self, name: str, address: str, now: float) -> None:
        """A node has responded to a call to this address."""
        self.finder.record_response(name, address, now, has_link=name in self._links)
        if self._sites is not None and self._sites.is_remote(name) and self._lifecycle.stage.ready:
            self._sync.record_response(self._sites, Peer(address, name), now)

    def on_digest_mismatch(self, name: str, now: float, *, is_idle: bool) -> None:
        """See `SiteSync.on_digest_mismatch`."""
        self._sync.on_digest_mismatch(cast("SiteMap", self._membership.sites), name, now, is_idle=is_idle)

    def on_large_delta(self, sender: str, now: float) -> None:
        """This node has merged records that are too many to be announced, so let its neighbours fetch them."""
        if (sites := self._sites) is not None:
            names = {name for name in self._links if not sites.is_remote(name)} | sites.gateway_partners
            self._sync.offer_sync(names - {sender}, now)

    def report_missing_writes(self, holder: Origin, dots: list[Dot]) -> None:
        """Tell the local site about writes of another site that this node lacks. Only gateways see their digests."""
        sites = self._sites
        if sites is not None and dots and sites.is_remote(holder.node_id):
            message = MissingWrites(holder, dots)
            self._outbox.add(*(Send(name, message) for name in self._links if not sites.is_remote(name)))
