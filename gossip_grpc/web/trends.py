"""The last minutes of a node's main figures, for the page: nobody needs a Prometheus for a first look."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.server.running_node import RunningNode

KEPT = 300
"""Samples kept: ten minutes."""


class Trends:
    """Samples of one node: one for each sample of its lateness."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node
        self._before = self._totals()
        self._samples: deque[Mapping[str, float]] = deque(maxlen=KEPT)
        self._take(0.0)
        node.vitals.on_lateness.append(self._take)

    def after(self, at: float) -> list[Mapping[str, float]]:
        """The samples that are later than a Unix time."""
        return [sample for sample in self._samples if sample["at"] > at]

    def _take(self, late: float) -> None:
        self._samples.append(self._sample(self._before, late))
        self._before = self._totals()

    def _totals(self) -> Mapping[str, float]:
        """What only grows."""
        engine = self._node.engine
        stats = engine.stats
        return {
            "time": time.monotonic(),
            "writes": engine.store.next_sequence + stats.records_merged,
            "bytes": stats.bytes_sent + stats.bytes_received,
            "processor": time.process_time(),
        }

    def _sample(self, before: Mapping[str, float], late: float) -> Mapping[str, float]:
        """Rates since a moment, and what there is now."""
        now = self._totals()
        seconds = max(now["time"] - before["time"], 0.001)
        engine = self._node.engine
        membership = engine.membership
        alive = sum(membership.status(name) is MemberState.ALIVE for name in engine.store.members())
        return {
            "at": round(time.time(), 3),
            "alive": alive,
            "records": engine.store.live,
            "late": round(late, 4),
            **{name: round((now[name] - before[name]) / seconds, 4) for name in ("writes", "bytes", "processor")},
        }
