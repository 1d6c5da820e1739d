"""Rejects the conditional writes that would only wait until their deadline, so that the others still succeed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from gossip_grpc.errors import LimitError, Reason

ALWAYS_ADMITTED, MAX_CALLS = 64, 1_000
"""The calls in progress that fill a group and need no estimate, and the most that a node has at all."""

RATE_PERIOD = 1.0
"""Seconds over which the rate of finished calls is measured."""

WAIT_SHARE = 0.4
"""The share of its time that a call may expect to wait."""


class Admission:
    """The conditional calls that clients have in progress at one node.

    By Little's law, a new call takes about as long as the node needs to finish those that it has.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._running = 0
        self._finished_at: deque[float] = deque(maxlen=10 * MAX_CALLS)

    @contextmanager
    def admit(self, deadline: float, *, is_renewal: bool) -> Iterator[None]:
        """Count a call. The renewal or release of a lock is not shed, because its holder has work in progress.

        Raises:
            LimitError: the call would probably miss its deadline.
        """
        now = self._clock()
        while self._finished_at and self._finished_at[0] < now - RATE_PERIOD:
            self._finished_at.popleft()
        expected = WAIT_SHARE * (deadline - now) * len(self._finished_at) / RATE_PERIOD
        if self._running >= (2 * MAX_CALLS if is_renewal else min(max(expected, ALWAYS_ADMITTED), MAX_CALLS)):
            raise LimitError(
                f"{self._running:,} conditional writes are waiting for the voters, so nothing was written; retry "
                "shortly, or make fewer calls at once",
                reason=Reason.QUEUE_LIMIT,
            )
        self._running += 1
        try:
            yield
            self._finished_at.append(self._clock())
        finally:
            self._running -= 1
