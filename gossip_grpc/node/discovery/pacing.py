"""Decides when a check's new result is published, because each one is a write that replicates to all nodes.

A change for the worse is published at once, and a recovery at most once a second. Some outputs alternate or contain a
changing number, so an output alone is published once a minute, after a first few.
"""

import math

from gossip_grpc.node.discovery.folding import NO_RESULT, PASSING, severity_of
from gossip_grpc.node.discovery.instances import MAX_CAUSE_LENGTH
from gossip_grpc.node.discovery.probes import Result

RECOVERY_INTERVAL = 1.0
OUTPUT_INTERVAL, OUTPUT_BURST = 60.0, 5


class PacedResult:
    """The last result of a check, and the one that other nodes see, which has no output while it passes."""

    __slots__ = "_next_output_at", "_next_recovery_at", "last", "published"

    def __init__(self, result: Result) -> None:
        self.last = result
        self.published = _shorten(result)
        self._next_recovery_at = self._next_output_at = -math.inf

    def due_at(self) -> float:
        """Return the time from which `try_publish` succeeds; infinite if there is nothing new."""
        new, old = _shorten(self.last), self.published
        if new.status == old.status:
            return math.inf if new.output == old.output else self._next_output_at
        is_worse = old.status == NO_RESULT or severity_of(new.status) > severity_of(old.status)
        return -math.inf if is_worse else self._next_recovery_at

    def try_publish(self, now: float) -> bool:
        """Adopt the last result if it is due, and return whether it was."""
        if is_due := self.due_at() <= now:
            self.publish(now)
        return is_due

    def publish(self, now: float) -> None:
        """Adopt the last result."""
        old, self.published = self.published, _shorten(self.last)
        if self.published.status == old.status:
            self._next_output_at = (
                max(self._next_output_at, now - (OUTPUT_BURST - 1) * OUTPUT_INTERVAL) + OUTPUT_INTERVAL
            )
        elif severity_of(self.published.status) < severity_of(old.status):
            self._next_recovery_at = now + RECOVERY_INTERVAL


def _shorten(result: Result) -> Result:
    return Result(result.status, "" if result.status == PASSING else result.output[:MAX_CAUSE_LENGTH])
