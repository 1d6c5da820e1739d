"""The interface between the limiter's front end and the place where hits are counted."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

from gossip_grpc.client.limiter.outage import OutageState
from gossip_grpc.common.rate_limit import RateLimit, RateLimitDecision
from gossip_grpc.errors import GossipError, UnavailableError


class LimiterClosedError(GossipError):
    """The limiter was closed. No outage policy hides that mistake."""


class NestedCallError(UnavailableError):
    """A signal handler or a finalizer has interrupted another call. That is no outage, so the hit counts locally."""


class BackendOptions(NamedTuple):
    """The settings of one limiter's backend.

    Attributes:
        prefix: the beginning of all keys.
        timeout: seconds for one call, including its retries.
        has_fallback: whether an outage policy handles a failed call, which then need not wait for a node to restart.
        outage: the backend records its successes there, and the failures of its background work.
    """

    prefix: str
    timeout: float
    has_fallback: bool
    outage: OutageState


class BackendSource(Protocol):
    """A connection to a node, or the settings of a host table."""

    def open_backend(self, options: BackendOptions) -> LimiterBackend:
        """Create a backend, without any IO."""


class LimiterBackend(ABC):
    """Counts the hits of one limiter. It is safe across threads and forks, and raises `GossipError` when it fails.

    All arguments have been validated. `key` includes the prefix. `suffix` is the ending that all keys of a limit have
    in common, which may be empty; a daemon grants an allowance for those keys together. It is None if the limit's other
    keys are unknown. Lengths and `unix` are in milliseconds.
    """

    # Hits

    @abstractmethod
    def hit(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        """Decide on a request, and count it."""

    @abstractmethod
    def try_hit(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision | None:
        """Like `hit`, but return None instead of waiting or failing."""

    async def hit_async(self, key: str, suffix: str | None, rule: RateLimit, amount: int) -> RateLimitDecision:
        """Like `hit`, without blocking the event loop."""
        return await asyncio.to_thread(self.hit, key, suffix, rule, amount)

    # Reads and resets

    @abstractmethod
    def read_totals(self, key: str, suffix: str | None, rule: RateLimit) -> tuple[int, int]:
        """Return the totals of the current window and, for a sliding rule, of the previous one."""

    def try_read_totals(self, key: str, suffix: str | None, rule: RateLimit) -> tuple[int, int] | None:
        """Like `read_totals`, but return None unless the totals are in memory."""
        return None

    @abstractmethod
    def list_lengths(self) -> Iterable[int]:
        """Return the window lengths in use."""

    @abstractmethod
    def reset(self, key: str, lengths: Iterable[int]) -> None:
        """Reset a key for all processes, at least in the windows of these lengths."""

    @abstractmethod
    def reset_all(self, lengths: Iterable[int]) -> int:
        """Like `reset` for all keys below the prefix. Returns how many had hits."""

    # Local counts, for the outage policy. These methods never fail.

    @property
    @abstractmethod
    def local_lock(self) -> AbstractContextManager[object]:
        """The re-entrant lock that the caller holds from `estimate_totals` to `defer_hits`."""

    @abstractmethod
    def estimate_totals(self, key: str, suffix: str | None, rule: RateLimit, unix: int) -> tuple[int, int]:
        """Return the last known totals of the current and the previous window, including deferred hits."""

    @abstractmethod
    def defer_hits(self, key: str, suffix: str | None, rule: RateLimit, amount: int, unix: int, total: int) -> None:
        """Keep hits in bounded memory, and count them after the outage. `total` is the key's estimate without them."""

    def is_valid_key(self, key: str) -> bool:
        """Whether the backend would accept a key of this size."""
        return True

    # Status

    @property
    def clock_offset(self) -> float:
        """Seconds by which the clock that switches the windows is ahead of the local one."""
        return 0.0

    def describe_problem(self) -> str | None:
        """Say why hits are not being shared, even if no call has failed."""
        return None

    @abstractmethod
    def is_healthy(self) -> bool:
        """Whether hits can be counted."""

    @abstractmethod
    def close(self) -> None:
        """Pass the last hits on, and release all resources."""
