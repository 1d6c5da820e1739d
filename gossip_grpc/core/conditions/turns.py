"""Lets the clients that update one key take turns.

If all losers heard of their conflict at once, all but one would lose again, and the nearest client would always win.
So only the call that has waited longest gets its conflict, and the key is then kept for that client's next attempt.
A turn is first *offered*. It has *begun* once the client is sent its conflict, and has *lapsed* if its time ends
unused. Turns only order the calls. They never change an outcome.
"""

from typing import NamedTuple

from gossip_grpc.core.conditions.changes import Decision

MIN_TURN_SECONDS, MAX_TURN_SECONDS, TURN_PER_ROUND_TRIP = 0.2, 1.0, 10
"""The time in which a client must return after its conflict. Slow voters indicate that clients are slow too."""

MAX_LAPSES, PAUSE_SECONDS = 3, 2.0
"""After this many unused turns in a row, a key has none for this long. Its clients may never return in time."""

MAX_WAIT_SECONDS = 5.0
"""The longest wait for a turn. A call also keeps half of its time."""


class _Offered(NamedTuple):
    client: str
    earlier_lapses: int


class _Begun(NamedTuple):
    client: str
    earlier_lapses: int
    begins_at: float
    lapses_at: float


class Turns:
    """The turns of the keys that had a conflict within the last seconds."""

    def __init__(self) -> None:
        self._turns: dict[str | None, _Offered | _Begun] = {}

    def has_turn(self, call: Decision, now: float) -> bool:
        """Whether a call is the attempt for which its key is kept."""
        turn = self._turns.get(call.updated_key)
        if not isinstance(turn, _Begun):
            return False
        return turn.client == call.client and turn.begins_at <= call.begun_at and now < turn.lapses_at

    def end_turn(self, call: Decision) -> None:
        """Free the key of a call that `has_turn`."""
        del self._turns[call.updated_key]

    def find_wait_end(self, call: Decision, now: float) -> float:
        """Return the time until which a call must leave its key to another client; `now` if the key is free."""
        if (turn := self._turns.get(call.updated_key)) is None:
            return now
        latest = call.begun_at + min(MAX_WAIT_SECONDS, (call.give_up_at - call.begun_at) / 2)
        return min(turn.lapses_at, latest) if isinstance(turn, _Begun) else latest

    def offer_turn(self, call: Decision, now: float) -> None:
        """Keep a key for a call that has had a conflict, unless the key has a turn or a pause already."""
        if (key := call.updated_key) is None:
            return
        if (last := self._turns.get(key)) is None:
            self._turns[key] = _Offered(call.client, earlier_lapses=0)
        elif isinstance(last, _Begun) and now >= last.lapses_at and (lapses := last.earlier_lapses + 1) < MAX_LAPSES:
            self._turns[key] = _Offered(call.client, lapses)

    def begin_turns(self, now: float, round_trip: float) -> None:
        """Start the time of the offered turns, and end the pauses that are over."""
        lapses_at = now + min(max(MIN_TURN_SECONDS, TURN_PER_ROUND_TRIP * round_trip), MAX_TURN_SECONDS)
        for key, turn in list(self._turns.items()):
            if isinstance(turn, _Offered):
                self._turns[key] = _Begun(turn.client, turn.earlier_lapses, now, lapses_at)
            elif now >= turn.lapses_at + PAUSE_SECONDS:
                del self._turns[key]
