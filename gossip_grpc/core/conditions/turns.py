"""Lets the clients that update one key take turns.

If all losers heard of their conflict at once, all but one would lose again, and the nearest client would always win.
So only the call that has waited longest gets its conflict, and the key is then kept for that client's next attempt.
Turns only order the calls. They never change an outcome.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from gossip_grpc.core.conditions.changes import Decision

TURN_SECONDS = 0.2
"""The time in which a client must return after its conflict."""

PAUSE_SECONDS = 1.0
"""The time for which a key has no turns after one has lapsed. Slow clients therefore delay others only a little."""

MAX_WAIT_SECONDS = 2.0
"""The longest wait for a turn. A call also keeps half of its time."""


class _Turn(NamedTuple):
    client: str
    begins_at: float  # infinite until the client is sent its conflict


class Turns:
    """The turns of the keys that had a conflict within the last seconds."""

    def __init__(self) -> None:
        self._turns: dict[str | None, _Turn] = {}

    def has_turn(self, call: Decision, now: float) -> bool:
        """Whether a call is the attempt for which its key is kept."""
        turn = self._turns.get(call.updated_key)
        if turn is None or turn.client != call.client:
            return False
        return turn.begins_at <= call.begun_at and now < turn.begins_at + TURN_SECONDS

    def end_turn(self, call: Decision) -> None:
        """Free the key of a call that `has_turn`."""
        del self._turns[call.updated_key]

    def find_wait_end(self, call: Decision) -> float:
        """Return the time until which a call must leave its key to another client."""
        if (turn := self._turns.get(call.updated_key)) is None:
            return -inf
        patience = min(MAX_WAIT_SECONDS, (call.give_up_at - call.begun_at) / 2)
        return min(turn.begins_at + TURN_SECONDS, call.begun_at + patience)

    def offer_turn(self, call: Decision) -> None:
        """Keep a key for a call that has had a conflict, unless the key has a turn or a pause already."""
        if call.updated_key is not None:
            self._turns.setdefault(call.updated_key, _Turn(call.client, inf))

    def begin_turns(self, now: float) -> None:
        """Start the time of the offered turns, and end the pauses that are over."""
        self._turns = {
            key: turn._replace(begins_at=now) if turn.begins_at == inf else turn
            for key, turn in self._turns.items()
            if now < turn.begins_at + TURN_SECONDS + PAUSE_SECONDS
        }
