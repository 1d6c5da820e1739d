"""Ends the Consul sessions whose health checks fail. core/conditions/checked_owners.py has the rules."""

import asyncio
import math
from contextlib import suppress

from gossip_grpc.core.conditions.checked_owners import CheckedOwners
from gossip_grpc.core.conditions.owners import decode_terms
from gossip_grpc.errors import ProtocolError
from gossip_grpc.gen.gossip.v1.peer_pb2 import DecideRequest, OwnerCall
from gossip_grpc.node.conditions.forwarding import ConditionalWrites, WritingNode
from gossip_grpc.node.conditions.session_names import scan_owners
from gossip_grpc.node.discovery.folding import CRITICAL
from gossip_grpc.node.discovery.registry import Registry

SCAN_INTERVAL, FIRST_SCANS = 10.0, 3
"""Seconds between two searches for this node's sessions, and how many are made in sync although none was found.

The first one is made once the node is in sync and has applied its services file. It waits at most as long for that
file, so that an invalid one does not keep sessions alive.
"""

RETRY_DELAY = 1.0


class SessionChecks:
    """Follows the checks of one node. Start `run` in the background."""

    def __init__(self, node: WritingNode, registry: Registry, writes: ConditionalWrites) -> None:
        self.owners = CheckedOwners(self.is_failing)
        self._node = node
        self._registry = registry
        self._writes = writes
        self._has_news = asyncio.Event()
        self._has_scanned = False
        self._missed = set(filter(self.is_failing, registry.state.table.checks))  # failed before the first scan
        node.driver.on_sync_change(lambda _old, _new: self._review_checks(set()))
        registry.on_checks_change.append(self._review_checks)

    def is_failing(self, check_id: str) -> bool:
        """Whether a check is critical, or is no longer registered."""
        check = self._registry.state.table.checks.get(check_id)
        return check is None or (check.has_result and check.result.last.status == CRITICAL)

    def _review_checks(self, changed: set[str]) -> None:
        if self._registry.is_closed:
            return
        if changed:
            self.owners.review_checks()
        if not self._has_scanned:
            self._missed.update(filter(self.is_failing, changed))
        if self.owners.failed or not self._has_scanned:
            self._has_news.set()

    async def run(self) -> None:
        """Release the failed sessions, until the node stops."""
        node, scans, scan_at = self._node, 0, math.inf
        while True:
            self._has_news.clear()
            now, is_in_sync = node.driver.now(), node.engine.ready and node.engine.sync_state.is_in_sync
            if is_in_sync and not self._has_scanned:
                scan_at = min(scan_at, now + SCAN_INTERVAL) if self._registry.state.publisher.awaits_file else now
            if now >= scan_at:
                scan_at = now + SCAN_INTERVAL
                if is_in_sync and ((scans := scans + 1) <= FIRST_SCANS or not self.owners.is_empty):
                    await self._scan_store()
            with suppress(ProtocolError):
                for name in sorted(self.owners.failed):
                    await self._writes.decide(DecideRequest(owner=OwnerCall(action="RELEASE", name=name)), None)
                    self.owners.failed.discard(name)
            delay = RETRY_DELAY if self.owners.failed else min(SCAN_INTERVAL, scan_at - node.driver.now())
            with suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._has_news.wait()

    async def _scan_store(self) -> None:
        stored = {}
        async for name, hold in scan_owners(self._node.engine):
            if (terms := decode_terms(hold.value)).checks and terms.node == self._node.config.node_id:
                stored[name] = terms.checks
        self.owners.replace_stored(stored, self._missed)
        self._has_scanned, self._missed = True, set()
