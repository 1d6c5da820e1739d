"""The calls that a backend makes to its node. client/limiter.py implements them, for daemons and embedded nodes."""

from collections.abc import Callable
from typing import Protocol

from gossip_grpc.common.rate_limit import RateLimit, RateLimitDecision
from gossip_grpc.gen.gossip.v1 import counter_pb2 as pb

type NodeAnswer = tuple[RateLimitDecision, int]
"""A node's decision, and its clock in Unix milliseconds, or 0 if it has not sent that."""


class NodeCalls(Protocol):
    """Lengths are in milliseconds. A call without `timeout` has the limiter's."""

    def hit(self, key: str, rule: RateLimit, amount: int) -> NodeAnswer:
        """Let the node decide on one request."""

    async def hit_async(self, key: str, rule: RateLimit, amount: int) -> NodeAnswer:
        """Like `hit`, without blocking the event loop."""

    def report_hits(
        self, request: pb.CounterServiceReportHitsRequest, timeout: float
    ) -> pb.CounterServiceReportHitsResponse:
        """Report hits, and renew the allowances."""

    def add_hits(self, key: str, hits: int, length: int, keep: int, timeout: float) -> None:
        """Add to the current window, at a node that rejects reports."""

    def watch_recalls(self, limiter_id: str, on_recall: Callable[[], None]) -> None:
        """Listen in the background for the node's requests for a report, unless that is already being done."""

    def stop_recalls(self) -> None:
        """End `watch_recalls`."""

    def read_total(self, key: str, length: int, ago: int) -> int:
        """Return the total of the current window, or of an earlier one."""

    def list_lengths(self) -> list[int]:
        """Return the window lengths below the prefix."""

    def list_keys(self, length: int, ago: int) -> set[str]:
        """Return the keys below the prefix that have hits in a window."""

    def reset(self, key: str, length: int, *, skip_reports: bool = False) -> None:
        """Reset a key. The node first exchanges reports with all busy limiters of the prefix, unless told not to."""

    def is_ready(self) -> bool:
        """Whether the node accepts writes."""

    def close(self) -> None:
        """Close the limiter's own connection, if it has one."""
