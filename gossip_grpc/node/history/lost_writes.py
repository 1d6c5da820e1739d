"""Logs a node's own writes that lost in a partition. It needs no journal.

A record does not say which writes its node had seen, so a lost write looks like a deliberate overwrite. Either of two
signs tells them apart:

1. A peer's digest had the winner and lacked the loser. That works for any outage, even across a restart, but only at
   the node that first syncs with the other side.
2. Both writes were made while the winner's node was unreachable. That works at every node, but needs hybrid clocks, and
   an outage that the failure detector has noticed.
"""

import asyncio
import math
from collections import deque
from typing import NamedTuple

from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Dot, Record
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.sync.inbound import MAX_LOGGED_KEY_LENGTH
from gossip_grpc.node.history.versions import is_displaced
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger

LOG_PERIOD, MAX_LOGGED_WRITES = 60.0, 100
"""Within this many seconds, only this many lost writes get a line each. The rest are counted."""

SUMMARY_DELAY = 5.0
"""Seconds for which further lost writes are counted before their number is logged."""

MAX_DIVERGED_DIGESTS = 16
"""The most version vectors that are kept while the writes in them are on their way to this node."""

MAX_TRACKED_MEMBERS = 10_000


class _Outage(NamedTuple):
    """The Unix times at which this node noticed that a member was unreachable, and that it was back."""

    start: float
    end: float = math.inf

    @property
    def is_ongoing(self) -> bool:
        return self.end == math.inf


class LostWriteLog:
    """Watches one node's store and members, from its creation on."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._store = store = driver.engine.store
        self._node_id = store.origin.node_id
        detector = driver.engine.settings.detector
        self._detection_delay = 2 * detector.isolation_timeout + detector.acceptable_outage
        self._diverged: deque[Coverage] = deque(maxlen=MAX_DIVERGED_DIGESTS)
        self._outages: dict[str, _Outage] = {}
        self._confirmed: dict[str, Dot] = {}  # the last own write that each member is known to have
        self._delivered = Dot(store.origin, 0)  # the last own write that a member had before it became unreachable
        self._log = get_logger(node_id=self._node_id)
        self._limiter = LogRateLimiter(again=LOG_PERIOD, most=MAX_LOGGED_WRITES)
        self._unlogged = 0
        self._start_clock = store.clock.time
        store.on_peer_coverage = self._on_peer_coverage
        store.registers.watch_writer(self._node_id, self._on_write_replaced)

    def on_member_change(self, change: MemberChange) -> None:
        """Record the start or the end of a member's outage."""
        name, now = change.node_id, self._store.unix_time
        outage = self._outages.get(name)
        is_away = outage is not None and outage.is_ongoing
        if change.after is MemberState.ALIVE:
            if outage is not None and is_away:
                self._outages[name] = outage._replace(end=now)
        elif not is_away:
            info = self._driver.engine.view.membership.member_info(name)
            start = now if info is None or info.gone_at is None else info.gone_at + self._store.wall_offset
            if outage is not None and start - outage.end < self._detection_delay:
                start = outage.start  # the member's writes may not have arrived in between
            _remember(self._outages, name, _Outage(start))
            self._delivered = max(self._delivered, self._confirmed.pop(name, self._delivered))

    def _on_peer_coverage(self, name: str, theirs: Coverage) -> None:
        own, ours = self._store.origin, self._store.coverage
        sequence = theirs.sequence(own)
        _remember(self._confirmed, name, Dot(own, sequence))
        while self._diverged and ours.includes(self._diverged[0]):
            self._diverged.popleft()
        if sequence < ours.sequence(own) and not ours.includes(theirs):
            self._diverged.append(theirs)

    def _on_write_replaced(self, old: Record, new: Record | None) -> None:
        if new is not None and new.origin == old.origin:
            return
        if not (self._had_diverged(old, new) or (new is not None and self._was_cut_off(old, new))):
            return
        if old.slot.startswith(RESERVED_PREFIX) or not is_displaced(old, new, self._driver.engine):
            return
        if self._limiter.should_log(old.dot):
            self._log.warning(
                "a write of this node has lost to a concurrent write",
                key=old.slot[:MAX_LOGGED_KEY_LENGTH],
                write=str(old.dot),
                winner="a delete" if new is None else str(new.dot),
            )
            return
        self._unlogged += 1
        if self._unlogged == 1:
            self._driver.background.run("housekeeping", self._log_summary, ends=True)

    def _had_diverged(self, old: Record, new: Record | None) -> bool:
        """Whether a peer had the winner without the loser. A delete whose tombstone is purged has no known dot."""
        return any(
            not theirs.covers(*old.dot) and (new is None or theirs.covers(*new.dot)) for theirs in self._diverged
        )

    def _was_cut_off(self, old: Record, new: Record) -> bool:
        """Whether both writes were made during an outage of the winner's node, which began before it was noticed."""
        outage = self._outages.get(new.origin.node_id)
        # A node that starts has not heard from any member yet, which says nothing about its previous run.
        if outage is None or new.clock / TICKS_PER_SECOND > outage.end or old.clock <= self._start_clock:
            return False
        may_be_delivered = old.dot <= self._delivered
        return old.clock / TICKS_PER_SECOND >= outage.start - (0 if may_be_delivered else self._detection_delay)

    async def _log_summary(self) -> None:
        try:
            await asyncio.sleep(SUMMARY_DELAY)
        finally:
            count, self._unlogged = self._unlogged, 0
            self._log.warning("more writes of this node have lost than were logged", count=count)


def _remember[T](by_member: dict[str, T], name: str, value: T) -> None:
    by_member.pop(name, None)
    by_member[name] = value
    if len(by_member) > MAX_TRACKED_MEMBERS:
        del by_member[next(iter(by_member))]
