"""Reports the writes that exist only at this node or its site, for `status`, the metrics and a node that stops.

core/sync/confirmations.py collects the evidence. This module fetches what anti-entropy does not show to this node, and
keeps the result on disk.
"""

from __future__ import annotations

import random

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.records import Dot
from gossip_grpc.core.sync.confirmations import Unconfirmed
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.peers.driver import Driver
from gossip_grpc.server.copies.requests import CopyRequests
from gossip_grpc.storage.confirmations import decode_confirmations, encode_confirmations
from gossip_grpc.storage.writer import Storage
from gossip_grpc.wire.common import encode_duration

REFRESH_INTERVAL = 2.0
"""Seconds between two checks for unconfirmed writes."""

REMOTE_QUERY_AGE = 15.0
"""Seconds after which a gateway asks the other site. Heartbeats and rounds usually tell it sooner, at no cost."""


class UnconfirmedWrites:
    """The unconfirmed writes of one node."""

    def __init__(self, driver: Driver, storage: Storage | None, requests: CopyRequests) -> None:
        self._driver = driver
        self._engine = driver.engine
        self._confirmations = driver.engine.confirmations
        self._storage = storage
        self._requests = requests
        if storage is not None:
            by_node, by_site = decode_confirmations(storage.confirmations)
            self._confirmations.by_other_node.confirm(by_node.items())
            self._confirmations.by_other_site.confirm(by_site.items())
        driver.background.run("confirming writes", self._refresh_loop)

    def count_only_at_node(self) -> Unconfirmed | None:
        """Count the writes that no other member has. None if the node is meant to run alone."""
        return self._confirmations.count_after_last_departure(self._driver.now()) or self._count_own_writes()

    def _count_own_writes(self) -> Unconfirmed | None:
        return None if runs_alone(self._engine) else self._confirmations.count_only_at_node(self._driver.now())

    def count_only_at_site(self) -> Unconfirmed | None:
        """Count the writes that no other site has. None if there is no other site."""
        engine = self._engine
        # A site that is offline for longer than `reap_after` no longer lists the others.
        has_lost_sites = bool(self._confirmations.by_other_site.sequences) and not engine.sync_state.has_majority
        if not (engine.view.membership.has_sites or has_lost_sites):
            return None
        return self._confirmations.count_only_at_site(self._driver.now())

    def count_left_behind(self) -> int:
        """Count the writes that no other member has ever confirmed. Call it when the node has left."""
        engine, membership = self._engine, self._engine.view.membership
        for name in engine.leave_acks:
            self._confirmations.record_coverage(name, engine.store.coverage)
        self._save_confirmations()
        counts = [self._count_own_writes()]
        if all(map(membership.is_remote, engine.leave_acks or membership.peers())):  # the last node of its site
            counts.append(self.count_only_at_site())
        return max((found.writes for found in counts if found is not None), default=0)

    def count_lost_at_stop(self) -> int:
        """Like `count_left_behind`, but the last member of a cluster loses all data, unless it has a disk."""
        last_copy = self._confirmations.count_after_last_departure(self._driver.now())
        return max(self.count_left_behind(), last_copy.writes if last_copy and self._storage is None else 0)

    async def _refresh_loop(self) -> None:
        checked_version = -1
        while True:
            await self._driver.sleep_about(REFRESH_INTERVAL)
            if checked_version == (version := self._engine.store.version) or not self._engine.ready:
                continue
            # Counting also notes the oldest write, before a later one replaces its record.
            at_node, at_site = self._count_own_writes() or Unconfirmed(), self.count_only_at_site() or Unconfirmed()
            if at_site.writes and (name := self._select_informant(at_site.age)):
                coverage = self._engine.store.coverage
                ends = [Dot(one, coverage.highest_sequence(one)) for one in self._confirmations.list_site_origins()]
                self._confirmations.by_other_site.confirm(await self._requests.ask_for_progress(name, ends))
            self._save_confirmations()
            checked_version = -1 if at_node.writes or at_site.writes else version

    def _select_informant(self, age: float) -> str:
        """Return a member that knows more about the other sites than this node; empty if there is none to ask now."""
        view = self._engine.view
        if remote := [name for name in view.broadcast.links if view.membership.is_remote(name)]:
            return random.choice(remote) if age > REMOTE_QUERY_AGE else ""  # noqa: S311  no secret
        gateways = (site.gateway for site in view.sites.describe_sites() if site.gateway)
        return next((name for name in gateways if name in view.membership.peers()), "")

    def _save_confirmations(self) -> None:
        if self._storage is not None:
            by_node, by_site = self._confirmations.by_other_node, self._confirmations.by_other_site
            self._storage.confirmations = encode_confirmations(by_node.sequences, by_site.sequences)


def runs_alone(engine: Engine) -> bool:
    """Whether a node knows no other member, and has no seed that could lead to one."""
    return len(engine.store.members()) <= 1 and not (
        engine.settings.has_seeds and engine.view.membership.expects_peers()
    )


def encode_unconfirmed(found: Unconfirmed | None) -> cluster_pb2.UnconfirmedWrites | None:
    """Encode a count for `status`."""
    if found is None:
        return None
    age = encode_duration(round(found.age, 3)) if found.writes else None
    return cluster_pb2.UnconfirmedWrites(count=found.writes, age=age)
