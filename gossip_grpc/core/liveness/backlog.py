"""Notices writes that a live peer has and that do not arrive, whatever keeps them away.

Heartbeats and probes are small, so a member can look healthy over a path that loses all data. Each digest of a peer
therefore leaves a sample of the writes that this node lacks, and the node is behind while a sample is overdue. A digest
can be lost in the same way, so the node is also behind if heartbeats keep differing and no peer's digest arrives.
"""

from collections import deque
from collections.abc import Container, Iterator
from itertools import islice
from typing import NamedTuple

from gossip_grpc.core.members.membership import Membership, MemberState
from gossip_grpc.core.members.status import NEVER
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.store import Store

BACKLOG_TIMEOUT = 8.0
"""Seconds after which known writes are overdue. The rest of the guaranteed 15 s is for learning of them."""

MAX_SAMPLES, MAX_SAMPLE_DOTS = 64, 32
"""Bounds of the samples that are kept, and of the writes in each."""


class _Sample(NamedTuple):
    due: float
    peer: Origin
    dots: list[Dot]


class Backlog:
    """The writes that one node knows of, and lacks."""

    def __init__(self, store: Store, membership: Membership) -> None:
        self._store = store
        self._membership = membership
        self._samples: deque[_Sample] = deque()  # oldest first
        self._mismatch_since = NEVER
        self._unexplained: Origin | None = None  # a peer whose heartbeats have differed for too long

    def record_digest(self, peer: Origin, theirs: Coverage, now: float) -> list[Dot]:
        """Sample the writes that only the peer's version vector has. Returns the sample, if it is new."""
        dots = list(islice(self._find_lacking_dots(theirs), MAX_SAMPLE_DOTS))
        return dots if self.record_sample(peer, dots, now) else []

    def record_sample(self, peer: Origin, dots: list[Dot], now: float) -> bool:
        """Keep a sample of a peer's writes, unless it is known or they have all arrived. Returns whether it is kept."""
        if len(self._samples) == MAX_SAMPLES:
            self._samples = deque(filter(self._is_pending, self._samples))
        is_new = self._lacks_any(dots) and all((one.peer, one.dots) != (peer, dots) for one in self._samples)
        if is_kept := is_new and len(self._samples) < MAX_SAMPLES:
            self._samples.append(_Sample(now + BACKLOG_TIMEOUT, peer, dots))
        return is_kept

    def count_missing_writes(self, holders: Container[str]) -> int:
        """A lower bound of the writes that these members are known to have, and that this node lacks."""
        last = dict(sorted(dot for sample in self._samples if sample.peer.node_id in holders for dot in sample.dots))
        coverage, count = self._store.coverage, 0
        for origin, sequence in last.items():
            above = sum(
                min(end, sequence) - start + 1 for start, end in coverage.ranges_above(origin) if start <= sequence
            )
            count += max(sequence - coverage.sequence(origin) - above, 0)
        return count

    def record_sync(self, peer: str) -> None:
        """This node has everything that a peer has now. That peer may have lost sampled writes in a crash."""
        if self._samples:
            self._samples = deque(sample for sample in self._samples if sample.peer.node_id != peer)

    def record_mismatch(self, peer: Origin, now: float) -> None:
        """A heartbeat has shown another digest hash, while this node was waiting for a digest."""
        self._mismatch_since = min(self._mismatch_since, now)
        if now >= self._mismatch_since + BACKLOG_TIMEOUT:
            self._unexplained = peer

    def clear_mismatch(self) -> None:
        """A comparison with some peer has succeeded."""
        self._mismatch_since, self._unexplained = NEVER, None

    def find_overdue_peer(self, now: float) -> str:
        """Return the id of a peer whose writes are overdue, or an empty string. Takes amortized constant time."""
        while self._samples and now >= self._samples[0].due:
            if self._is_pending(self._samples[0]):
                return self._samples[0].peer.node_id
            self._samples.popleft()
        return self._unexplained.node_id if self._unexplained and self._is_alive(self._unexplained) else ""

    def _find_lacking_dots(self, theirs: Coverage) -> Iterator[Dot]:
        """Yield the first and the last write of each origin that this node lacks."""
        ours = self._store.coverage
        for origin in sorted(ours.differing_origins(theirs)):
            for sequence in (ours.sequence(origin) + 1, theirs.highest_sequence(origin)):
                if theirs.covers(origin, sequence) and not ours.covers(origin, sequence):
                    yield Dot(origin, sequence)

    def _is_pending(self, sample: _Sample) -> bool:
        return self._is_alive(sample.peer) and self._lacks_any(sample.dots)

    def _lacks_any(self, dots: list[Dot]) -> bool:
        return not all(self._store.coverage.covers(*dot) for dot in dots)

    def _is_alive(self, peer: Origin) -> bool:
        """The writes of a member that is gone, or beyond a partition, are no backlog."""
        info = self._membership.member_info(peer.node_id)
        return info is not None and info.record.origin == peer and info.status is MemberState.ALIVE
