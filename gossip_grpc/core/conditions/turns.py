"""Lets the clients that update one key take turns.

If all losers heard of their conflict at once, all but one would lose again, and the nearest client would always win.
So only the call that has waited longest gets its conflict, and the key is then kept for that client's next attempt.
Turns only order the calls. They never change an outcome.
"""

from math import inf
from typing import NamedTuple

from gossip_grpc.core.conditions.changes import Decision

MIN_TURN_SECONDS, MAX_TURN_SECONDS, TURN_PER_ROUND_TRIP = 0.2, 1.0, 10
"""The time in which a client must return after its conflict. Slow voters indicate that clients are slow too."""

MAX_LAPSES, PAUSE_SECONDS = 3, 2.0
"""After this many unused turns in a row, a key has none for this long. Its clients may never return in time."""

MAX_WAIT_SECONDS = 5.0
"""The longest wait for a turn. A call also keeps half of its time."""


class _Turn(NamedTuple):
    client: str
    earlier_lapses: int
    begins_at: float = inf  # when the client is sent its conflict
    ends_at: float = inf


class Turns:
    """The turns of the keys that had a conflict within the last seconds."""

    def __init__(self) -> None:
        self._turns: dict[str | None, _Turn] = {}

    def has_turn(self, call: Decision, now: float) -> bool:
        """Whether a call is the attempt for which its key is kept."""
        turn = self._turns.get(call.updated_key)
        return (
            turn is not None and turn.client == call.client and turn.begins_at <= call.begun_at and now < turn.ends_at
        )

    def end_turn(self, call: Decision) -> None:
        """Free the key of a call that `has_turn`."""
        del self._turns[call.updated_key]

    def find_wait_end(self, call: Decision) -> float:
        """Return the time until which a call must leave its key to another client."""
        if (turn := self._turns.get(call.updated_key)) is None:
            return -inf
        return min(turn.ends_at, call.begun_at + min(MAX_WAIT_SECONDS, (call.give_up_at - call.begun_at) / 2))

    def offer_turn(self, call: Decision, now: float) -> None:
        """Keep a key for a call that has had a conflict, unless the key has a turn or a pause already."""
        last = self._turns.get(call.updated_key) or _Turn("", -1, now, now)
        if call.updated_key is not None and now >= last.ends_at and last.earlier_lapses + 1 < MAX_LAPSES:
            self._turns[call.updated_key] = _Turn(call.client, last.earlier_lapses + 1)

    def begin_turns(self, now: float, round_trip: float) -> None:
        """Start the time of the offered turns, and end the pauses that are over."""
        end = now + min(max(MIN_TURN_SECONDS, TURN_PER_ROUND_TRIP * round_trip), MAX_TURN_SECONDS)
        self._turns = {
            key: turn._replace(begins_at=now, ends_at=end) if turn.ends_at == inf else turn
            for key, turn in self._turns.items()
            if now < turn.ends_at + PAUSE_SECONDS
        }
