"""Holds back the conditional writes that would miss their deadline, so that the others still succeed."""

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf

from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.node.peers.member_calls import MAX_CALLS_IN_FLIGHT

MIN_CALLS, MAX_CALLS = 8, 1_000
"""The calls that a node has in progress without an estimate, and at most."""

MAX_WAITING_CALLS = 10_000

MAX_UNCOUNTED_UPDATES = MAX_CALLS_IN_FLIGHT * 3 // 4
"""The calls that only wait for their turn at a key. They must leave room for other calls to the deciding member."""

RATE_PERIOD = 1.0
"""Seconds over which the rate of finished calls is measured."""

MIN_RATE = 32.0
"""The calls a second that are assumed of a node that has been idle."""

WAIT_SHARE, WORK_SHARE = 0.4, 0.2
"""The share of its time for which a call waits here, and the share of the rest that it may expect to take."""


class CountedCall:
    """A call that `Admission` counts."""

    def __init__(self, on_end: Callable[[str | None, bool], None], updated_key: str | None) -> None:
        self._on_end: Callable[[str | None, bool], None] | None = on_end
        self._updated_key = updated_key

    def end(self, *, has_finished: bool = True) -> None:
        """Stop counting the call. Only the first end has an effect."""
        if (on_end := self._on_end) is not None:
            self._on_end = None
            on_end(self._updated_key, has_finished)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, *_: object) -> None:
        self.end(has_finished=kind is None)


class Admission:
    """The conditional calls that clients have in progress at one node.

    By Little's law, a new call takes about as long as the node needs to finish those that it has.

    All updates of one key count as one call, because they take turns (core/conditions/turns.py). Otherwise those that
    wait would keep out the one whose turn it is, and all other calls too.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._running = self._uncounted = 0
        self._updates: dict[str, int] = {}  # by key
        self._overloaded_until = -inf
        self._finished_at: deque[float] = deque(maxlen=10 * MAX_CALLS)
        self._waiting: dict[asyncio.Future[None], None] = {}  # an ordered set

    async def wait_for_room(self, deadline: float, updated_key: str | None = None) -> None:
        """Wait until a call would probably meet its deadline. Call `count_call` without waiting in between.

        Raises:
            LimitError: there was no room in time.
        """
        now = self._clock()
        give_up_at = now + WAIT_SHARE * (deadline - now)
        while self._count_calls() >= self._find_limit(deadline - now, self._measure_rate(now)):
            if updated_key in self._updates and self._uncounted < MAX_UNCOUNTED_UPDATES:
                break
            waiting = len(self._waiting)
            is_hopeless = now < self._overloaded_until and waiting >= MIN_CALLS  # a wait costs CPU too
            if is_hopeless or now >= give_up_at or waiting >= MAX_WAITING_CALLS:
                self._overloaded_until = now + RATE_PERIOD
                raise LimitError(
                    f"{self._running:,} conditional writes are waiting for the voters, so nothing was written; retry "
                    "shortly, or make fewer calls at once",
                    reason=Reason.DECISION_LIMIT,
                )
            woken: asyncio.Future[None] = asyncio.Future()
            self._waiting[woken] = None
            try:
                await asyncio.wait([woken], timeout=give_up_at - now)
            finally:
                self._waiting.pop(woken, None)
            now = self._clock()
        self._wake_next()  # the room may have grown

    def _count_calls(self) -> int:
        return self._running - min(self._uncounted, MAX_UNCOUNTED_UPDATES)

    def _measure_rate(self, now: float) -> float:
        while self._finished_at and self._finished_at[0] < now - RATE_PERIOD:
            self._finished_at.popleft()
        return max(len(self._finished_at) / RATE_PERIOD, MIN_RATE)

    @staticmethod
    def _find_limit(seconds: float, rate: float) -> float:
        return min(max(WORK_SHARE * seconds * rate, MIN_CALLS), MAX_CALLS)

    def _wake_next(self) -> None:
        """The newest call has the most time left."""
        if self._waiting:
            self._waiting.popitem()[0].set_result(None)

    def count_call(self, updated_key: str | None = None) -> CountedCall:
        """Count a call, until the end of the result's `with` block."""
        self._change_count(updated_key, 1)
        return CountedCall(self._end_call, updated_key)

    def _end_call(self, updated_key: str | None, has_finished: bool) -> None:
        if has_finished:
            self._finished_at.append(self._clock())
        self._change_count(updated_key, -1)
        self._wake_next()

    def _change_count(self, updated_key: str | None, change: int) -> None:
        self._running += change
        if updated_key is not None:
            before = self._updates.pop(updated_key, 0)
            if after := before + change:
                self._updates[updated_key] = after
            self._uncounted += change if before and after else 0
