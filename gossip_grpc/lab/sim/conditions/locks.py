"""The clients that hold locks, and their check. lab/sim/README.md describes the actions.

| check   | invariant                                                                                      |
| ------- | ---------------------------------------------------------------------------------------------- |
| `locks` | no two holders of a lock rely on it at the same time, and the later one has the greater token |
| `locks` | no hold ends while its holder still relies on it                                              |
| `locks` | a write under a hold is not acknowledged if it began after a later hold was granted           |
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

from gossip_grpc.core.conditions.changes import Change, Conflict, Decision
from gossip_grpc.core.conditions.locks import Hold, LockAction, LockRequest, decode_hold
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.lab.sim.conditions.calls import Outcome
from gossip_grpc.lab.sim.world import World

TTL_MILLISECONDS, TRUSTED_SHARE = 3_000, 0.99

WAIT_SECONDS, RETRY_DELAY = 8.0, 0.3
"""For how long a client tries to acquire a lock, and its pause after any error."""

LATE_SECONDS = 1.0
"""A holder that was paused for this long still writes under its hold, and releases it."""

Call = Callable[[str, Change, Callable[[Outcome], None]], None]
"""Makes a call at a node. The callback may never run."""


@dataclass(eq=False)
class _Holder:
    """A client, whose times are those of the world. It relies on its hold from `granted_at` until `deadline`."""

    node: str
    name: str
    ident: str
    seconds: float
    give_up_at: float
    token: int = 0
    granted_at: float = 0.0
    deadline: float = 0.0
    wrote_at: float = 0.0

    def build_change(self, action: LockAction) -> Change:
        hold = Hold(0, TTL_MILLISECONDS, self.ident) if action is LockAction.ACQUIRE else Hold(self.token)
        if action is LockAction.RELEASE:
            hold = hold._replace(holder=self.ident)
        puts = [PutEntry(f"{self.name}-result", self.ident)] if action is LockAction.CHECK else []
        return Change([], puts, [], locks=(LockRequest(self.name, action, hold),))


class LockWorkload:
    """The holders of locks in a world."""

    def __init__(self, world: World, call: Call) -> None:
        self._world = world
        self._call = call
        self._holders: list[_Holder] = []
        self._early_ends: list[str] = []

    def list_holds(self) -> list[tuple[str, float, float]]:
        """Return the node of each hold, and the period in which its holder has relied on it, in their order."""
        held = sorted((one for one in self._holders if one.token), key=lambda one: one.granted_at)
        return [(one.node, one.granted_at, one.deadline) for one in held]

    def begin_hold(self, node: str, name: str, seconds: float) -> None:
        """Let a client wait for a lock, and hold it for some seconds."""
        holder = _Holder(node, name, f"h{len(self._holders)}", seconds, self._world.now + WAIT_SECONDS)
        self._holders.append(holder)
        self._acquire(holder)

    def _acquire(self, holder: _Holder) -> None:
        world, sent_at = self._world, self._world.now

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Decision):
                holder.token, holder.granted_at = decode_hold(outcome.records[0]).token, world.now
                holder.deadline = sent_at + TRUSTED_SHARE * TTL_MILLISECONDS / 1000
                world.at(world.now + TTL_MILLISECONDS / 3000, partial(self._renew, holder))
                world.at(world.now + holder.seconds, partial(self._finish, holder))
            elif world.now < holder.give_up_at:
                world.at(world.now + RETRY_DELAY, partial(self._acquire, holder))

        self._call(holder.node, holder.build_change(LockAction.ACQUIRE), on_outcome)

    def _renew(self, holder: _Holder) -> None:
        world, sent_at = self._world, self._world.now

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Conflict):
                if world.now < holder.deadline:
                    self._early_ends.append(f"locks: {holder.name} at {holder.node} has ended before {world.now:.3f} s")
                holder.deadline = min(holder.deadline, world.now)
            elif world.now < holder.deadline:  # a loss is final
                if is_renewed := isinstance(outcome, Decision):
                    holder.deadline = sent_at + TRUSTED_SHARE * TTL_MILLISECONDS / 1000
                pause = TTL_MILLISECONDS / 3000 if is_renewed else RETRY_DELAY
                world.at(world.now + pause, partial(self._renew, holder))

        if sent_at < holder.deadline:
            self._call(holder.node, holder.build_change(LockAction.RENEW), on_outcome)

    def _finish(self, holder: _Holder) -> None:
        """Release the lock, and later write and release again, as a holder does whose messages were delayed."""
        holder.deadline = min(holder.deadline, self._world.now)
        release = partial(self._call, holder.node, holder.build_change(LockAction.RELEASE), lambda _: None)
        release()
        self._world.at(self._world.now + LATE_SECONDS, partial(self._write, holder))
        self._world.at(self._world.now + LATE_SECONDS, release)

    def _write(self, holder: _Holder) -> None:
        sent_at = self._world.now

        def on_outcome(outcome: Outcome) -> None:
            holder.wrote_at = sent_at if isinstance(outcome, Decision) else 0.0

        self._call(holder.node, holder.build_change(LockAction.CHECK), on_outcome)

    def find_violations(self) -> Iterator[str]:
        """Compare the holds of each lock with each other."""
        yield from self._early_ends
        held = [one for one in self._holders if one.token and one.granted_at < one.deadline]
        for first, second in pairwise(sorted(held, key=lambda one: (one.name, one.granted_at))):
            pair = f"locks: {first.name} at {first.node} and {second.node}, at {second.granted_at:.3f} s:"
            if first.name != second.name:
                continue
            if second.granted_at < first.deadline:
                yield f"{pair} the holds overlap"
            if second.token <= first.token:
                yield f"{pair} the token has not grown"
            if first.wrote_at > second.granted_at:
                yield f"{pair} the earlier holder has written"
