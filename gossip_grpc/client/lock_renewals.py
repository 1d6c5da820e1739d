"""Renews all holds that one client has with one TTL together, without IO. locks.py runs these steps.

A renewal lists its holds. A session that stood for them all would also keep alive a hold that its client has forgotten.
"""

from collections import deque
from collections.abc import Callable
from itertools import batched
from math import inf

from gossip_grpc.client.lock_steps import (
    MAX_SLEEP,
    MIN_CALL_TIMEOUT,
    RENEWAL_SHARE,
    RETRY_DELAY,
    TRUSTED_SHARE,
    HoldState,
    Steps,
    is_transient,
)
from gossip_grpc.client.operations import locks
from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.errors import GossipError

RENEWALS_PER_CALL = 5_000
"""So that the longest names fit into a message."""


class Renewals:
    """The holds of one TTL. Any thread may call `watch_hold` and `remove_hold`; they need no lock.

    Attributes:
        holds: each with the function that reports its loss. One that is still being acquired has None.
    """

    def __init__(self, ttl: float) -> None:
        self.holds: dict[HoldState, Callable[[], object] | None] = {}
        self.check_interval = min(MAX_SLEEP, ttl / 10)
        self._ttl = ttl
        self._new: deque[HoldState] = deque()
        self._deadline = inf  # no other hold has an earlier one

    def watch_hold(self, state: HoldState, on_loss: Callable[[], object]) -> None:
        """Begin to renew a hold."""
        self.holds[state] = on_loss
        self._new.append(state)

    def remove_hold(self, state: HoldState) -> None:
        """Stop renewing a hold."""
        self.holds.pop(state, None)

    @property
    def seconds_left(self) -> float:
        """For how long all holds are certainly valid."""
        while self._new:
            if (state := self._new.popleft()) in self.holds:
                self._deadline = min(self._deadline, state.deadline)
        return self._deadline - seconds_since_boot()

    def report_losses(self) -> None:
        """Drop the holds that have passed their deadlines."""
        now, self._deadline = seconds_since_boot(), inf
        for state, on_loss in self.holds.copy().items():
            if on_loss is not None and state.deadline > now:
                self._deadline = min(self._deadline, state.deadline)
            elif on_loss is not None:
                self.remove_hold(state)
                on_loss()

    def renew_when_due(self) -> Steps:
        """Renew the holds if one needs it, or else sleep briefly. Any error is retried until the deadline."""
        if (pause := self.seconds_left - (TRUSTED_SHARE - RENEWAL_SHARE) * self._ttl) > 0:
            yield max(min(pause, self.check_interval), 0.001)
            return
        # Without the holds that were just renewed, one that keeps failing cannot multiply the calls for all.
        now, alone = seconds_since_boot(), list[HoldState]()
        due_by = now + (TRUSTED_SHARE - RENEWAL_SHARE / 2) * self._ttl
        due = [state for state, on_loss in self.holds.copy().items() if on_loss and now < state.deadline <= due_by]
        if len(due) > 1:
            yield [self._renew_together(part, alone) for part in batched(due, RENEWALS_PER_CALL, strict=False)]
        yield [state.renew() for state in (alone if len(due) > 1 else due)]
        self.report_losses()
        if any(state.problem for state in due):
            yield RETRY_DELAY

    def _renew_together(self, states: tuple[HoldState, ...], alone: list[HoldState]) -> Steps:
        """Renew holds in one call. Those that need a call of their own are added to `alone`."""
        sent_at = seconds_since_boot()
        timeout = max(min((min(one.deadline for one in states) - sent_at) / 2, states[0].timeout), MIN_CALL_TIMEOUT)
        try:
            failed = yield locks.renew_locks([one.name for one in states], [one.token for one in states], timeout)
        except GossipError as error:
            for state in states:
                state.problem = error
            alone += () if is_transient(error) else states  # the cause may concern only one hold
            return
        for state in states:
            if state.token in failed:
                alone.append(state)
            else:
                state.extend_deadline(sent_at)
