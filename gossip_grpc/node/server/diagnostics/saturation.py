"""Tells the operator when a node has more clients than it can serve."""

import time
from collections import deque

from gossip_grpc.common.platforms.process_data import thread_busy_seconds
from gossip_grpc.node.server.fairness.clients import ClientTable
from gossip_grpc.node.watch.quota import Watchers
from gossip_grpc.process.runtime.logs import get_logger

SATURATED_WATCH_SHARE = 0.85
"""The share of `max_watchers` that counts as saturation. Clients that share one token get at most 8/9."""

SATURATED_CPU_SHARE, CPU_SAMPLES = 0.7, 4
"""The share of the time in which a saturated event loop uses or awaits a CPU, over this many samples."""

MIN_FLEET_WATCHERS, MIN_CLIENT_SHARE = 100, 0.25
"""A busy event loop counts with this many watchers, or if several clients together take this share of the time.
Otherwise it is probably serving a bulk job or an embedding application.
"""


class SaturationMonitor:
    """Samples a node's load, and logs when saturation begins and ends.

    Attributes:
        problems: for each saturated resource, `watchers` or `cpu`, a description with the remedy.
        culprits: for the same resources, the client that uses most. Only operators may see it.
    """

    RESOURCES = ("watchers", "cpu")

    def __init__(self, node_id: str, watchers: Watchers, clients: ClientTable) -> None:
        self.problems: dict[str, str] = {}
        self.culprits: dict[str, str] = {}
        self._watchers = watchers
        self._clients = clients
        self._samples: deque[tuple[float, float]] = deque(maxlen=CPU_SAMPLES)  # the time, and the loop's CPU time
        self._log = get_logger(node_id=node_id)

    def take_sample(self) -> None:
        """Update `problems`. Call this every few seconds, on the event loop."""
        before, self.problems = self.problems, {}
        used, limit = self._watchers.count, self._watchers.count + self._watchers.free_slots
        self.culprits = {}
        if used > SATURATED_WATCH_SHARE * limit:
            self.problems["watchers"] = (
                f"{used:,} of {limit:,} watch slots are in use. Add nodes, or raise max_watchers"
            )
            if most := max(self._clients.list_busiest(), key=lambda client: client.streams, default=None):
                self.culprits["watchers"] = f"{most.identity}, with {most.streams:,} streams"
        if (share := self._measure_cpu_share()) > SATURATED_CPU_SHARE:
            self._check_busy_loop(share)
        for resource in sorted(self.problems.keys() - before.keys()):
            problem, culprit = self.problems[resource], self.culprits.get(resource, "")
            self._log.warning("this node is saturated", resource=resource, problem=problem, busiest_client=culprit)
        if before and not self.problems:
            self._log.info("this node is no longer saturated")

    def _check_busy_loop(self, share: float) -> None:
        now, clients = time.monotonic(), self._clients.list_busiest()
        active = [rates for client in clients if any(rates := client.measure_rates(now))]
        is_contended = len(active) > 1 and sum(time_share for time_share, _ in active) >= MIN_CLIENT_SHARE
        if is_contended or self._watchers.count >= MIN_FLEET_WATCHERS:
            self.problems["cpu"] = (
                f"its event loop is {share:.0%} busy with {self._watchers.count:,} watchers and the calls of clients; "
                "see `gossip-grpc clients`. Add nodes or CPU, or replace repeated reads with watches"
            )
            for time_share, calls in active[:1]:
                self.culprits["cpu"] = f"{clients[0].identity}, with {time_share:.0%} of the time, {calls:,.0f} calls/s"

    def _measure_cpu_share(self) -> float:
        self._samples.append((time.monotonic(), thread_busy_seconds()))
        (begun, cpu_before), (now, cpu) = self._samples[0], self._samples[-1]
        return (cpu - cpu_before) / (now - begun) if len(self._samples) == CPU_SAMPLES and now > begun else 0.0
