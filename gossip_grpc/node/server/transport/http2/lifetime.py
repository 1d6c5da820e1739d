"""Decides when a connection is pinged, drained or closed, by gRPC's proposals A8 and A9. This module does no IO."""

import random
from enum import Enum, auto
from math import inf

from gossip_grpc.node.server.transport.http2.limits import Limits

AGE_JITTER = 0.1

DRAIN_TIMEOUT = 20.0
"""Seconds for which a client may start calls after the first GOAWAY, unless it confirms that frame earlier."""

DRAINED_CLOSE_TIMEOUT = 600.0
"""Seconds for which a drained connection waits for its client to close. The kernel may still hold megabytes of its last
responses, which take minutes on a slow link.
"""

MAX_PING_STRIKES = 2
"""Early pings that a client may send between two responses."""

STALL_GRACE = 1.0
"""A check that is this many seconds late is put off for as long, because the client's response may still be unread."""


class Action(Enum):
    """What is due on a connection."""

    PING = auto()
    DRAIN = auto()
    REFUSE_CALLS = auto()
    CLOSE = auto()


class Lifetime:
    """The timeouts of one connection.

    Attributes:
        due: when to call `take_action`. The `on_` methods change it.
        received_at: set it whenever the client has sent something.
        has_responded: set it whenever a response was sent, after which the client may ping.
    """

    def __init__(self, limits: Limits, now: float) -> None:
        self.due = self._close_at = now + limits.handshake_timeout
        self.received_at = now
        self.has_responded = False
        self._limits = limits
        self._drain_at = now + limits.max_age * random.uniform(1 - AGE_JITTER, 1 + AGE_JITTER)  # noqa: S311  no secret
        self._refuse_at = inf
        self._close_timeout = limits.keepalive_timeout
        self._pinged_at = self._client_pinged_at = -inf
        self._written = self._delivered = self._written_before_ping = 0
        self._strikes = 0
        self._was_put_off = False

    def on_established(self) -> None:
        self._close_at = inf
        self.due, _ = self._find_next()

    def on_draining(self, now: float) -> None:
        self._drain_at, self._refuse_at = inf, now + DRAIN_TIMEOUT
        self._close_timeout = DRAINED_CLOSE_TIMEOUT
        self.due, _ = self._find_next()

    def on_closing(self, now: float) -> None:
        """The node has sent its last frame, and waits for the client to close."""
        self.due = self._close_at = now + self._close_timeout

    def admit_ping(self, now: float) -> bool:
        """Count a client's ping, and return False if the client pings too often."""
        is_early = now - self._client_pinged_at < self._limits.min_ping_interval
        self._strikes = 0 if self.has_responded else self._strikes + is_early
        self._client_pinged_at, self.has_responded = now, False
        return self._strikes <= MAX_PING_STRIKES

    def record_output(self, now: float, written: int, delivered: int) -> None:
        """Record the connection's byte counts. Call this before `take_action`.

        On a slow link a ping waits behind earlier output, so its timeout restarts while that output advances. Later
        output does not count, because the kernel of a hung client acknowledges it too.
        """
        if self._pinged_at > self.received_at and self._delivered < min(delivered, self._written_before_ping):
            self._pinged_at = now
        self._written, self._delivered = written, delivered

    def take_action(self, now: float) -> Action | None:
        """Return the action that is due, if any, and set `due` to the next one."""
        self._was_put_off = now - self.due > STALL_GRACE and not self._was_put_off
        if self._was_put_off:
            self.due = now + STALL_GRACE
            return None
        self.due, action = self._find_next()
        if self.due > now:
            return None
        if action is Action.PING:
            self._pinged_at, self._written_before_ping = now, self._written
        elif action is Action.DRAIN:
            self._drain_at = inf
        elif action is Action.REFUSE_CALLS:
            self._refuse_at = inf
        self.due = max(self._find_next()[0], now)
        return action

    def _find_next(self) -> tuple[float, Action]:
        if self._close_at < inf:
            return self._close_at, Action.CLOSE
        if self._pinged_at > self.received_at:
            keepalive = self._pinged_at + self._limits.keepalive_timeout, Action.CLOSE
        else:
            keepalive = self.received_at + self._limits.keepalive_time, Action.PING
        others = (self._drain_at, Action.DRAIN), (self._refuse_at, Action.REFUSE_CALLS)
        return min(keepalive, *others, key=lambda pair: pair[0])
