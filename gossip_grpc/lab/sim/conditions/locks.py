"""The clients that hold locks, as the libraries do, and their checks. lab/sim/README.md describes the actions.

| check   | invariant                                                                                         |
| ------- | ------------------------------------------------------------------------------------------------- |
| `locks` | no holder relies on a lock beside more holds than any of them allows, and tokens grow in a place  |
| `locks` | no hold ends while its holder still relies on it                                                  |
| `locks` | a write under a hold is not acknowledged if it began after a later hold was granted               |
| `locks` | no waiter is served before one that began to wait earlier, unless that one's messages were slow   |
| `locks` | a member grants nothing to a call whose cancellation has reached it                               |
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from math import inf

from gossip_grpc.core.conditions.changes import Change, Conflict, Decision
from gossip_grpc.core.conditions.locks import Hold, LockAction, LockRequest, decode_hold
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.lab.sim.conditions.calls import Outcome, Request
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.world import World

TTL_MILLISECONDS, TRUSTED_SHARE = 3_000, 0.99

WAIT_SECONDS, WAIT_PER_CALL, RETRY_DELAY = 8.0, 2.0, 0.25
"""For how long a client tries to acquire a lock, for how long in one call, and the least time between two calls."""

LATE_SECONDS = 1.0
"""A holder that was paused for this long still writes under its hold, and releases it."""

MAX_TRANSIT, ORDER_TOLERANCE = 0.1, 0.15
"""Seconds in which a waiter's messages must arrive, and by which it must be earlier, for its order to be checked."""

RESULT_SUFFIX = "-result"
"""Ends the key that a late holder writes. That succeeds if its release has failed, and its hold still lasts."""

TRY_ONLY, CANCEL = "try", "cancel"
"""The options of a client that never joins a queue, and of one that cancels its first call after `seconds`."""

type Call = Callable[[str, Request, Callable[[Outcome], None]], Callable[[], None]]
"""Makes a call at a node, and returns the function that cancels it. The callback may never run."""


@dataclass(eq=False)
class _Holder:
    """A client, whose times are those of the world. It relies on its hold from `granted_at` until `deadline`.

    Attributes:
        member: where its last call has arrived.
        refused_at: when that call ended without the lock, if it was to keep its place.
        passed_at: when that member last served a later waiter, while this one was not in its queue.
        is_slow: whether one of its messages was.
        is_served: whether a group has a grant for its last call, whose response may still be on its way.
        cancelled: its calls that a cancellation has reached.
    """

    node: str
    name: str
    ident: str
    seconds: float
    limit: int
    option: str
    begun_at: float
    token: int = 0
    place: int = 0
    granted_at: float = 0.0
    deadline: float = 0.0
    wrote_at: float = 0.0
    member: str = ""
    refused_at: float = -inf
    passed_at: float = -inf
    is_slow: bool = False
    is_served: bool = False
    has_given_up: bool = False
    cancel_call: Callable[[], None] = lambda: None
    cancelled: set[object] = field(default_factory=set)

    def build_acquisition(self, now: float) -> Change:
        age, hold = now - self.begun_at, Hold(0, TTL_MILLISECONDS, self.ident, limit=self.limit)
        wait = 0.0 if self.option == TRY_ONLY else min(WAIT_PER_CALL, max(WAIT_SECONDS - age, 0.0))
        request = LockRequest(self.name, LockAction.ACQUIRE, hold, wait, age, keeps_place=wait == WAIT_PER_CALL)
        return Change([], [], [], locks=(request,))

    def build_change(self, action: LockAction) -> Change:
        hold = Hold(self.token, holder=self.ident if action is LockAction.RELEASE else "")
        puts = [PutEntry(self.name + RESULT_SUFFIX, self.ident)] if action is LockAction.CHECK else []
        return Change([], puts, [], locks=(LockRequest(self.name, action, hold),))


class LockWorkload:
    """The holders of locks in a world."""

    def __init__(self, world: World, call: Call) -> None:
        self._world = world
        self._make_call = call
        self._holders: list[_Holder] = []
        self._violations: list[str] = []

    def list_holds(self) -> list[tuple[str, float, float]]:
        """Return the node of each hold, and the period in which its holder has relied on it, in their order."""
        held = sorted((one for one in self._holders if one.token), key=lambda one: one.granted_at)
        return [(one.node, one.granted_at, one.deadline) for one in held]

    def begin_hold(self, node: str, name: str, seconds: float, limit: int, option: str) -> None:
        """Let a client wait for a lock, and hold it for some seconds."""
        holder = _Holder(node, name, f"h{len(self._holders)}", seconds, limit, option, self._world.now)
        self._holders.append(holder)
        self._acquire(holder)
        if option == CANCEL:
            self._world.at(self._world.now + seconds, partial(self._give_up, holder))

    def _call(self, holder: _Holder, change: Change, on_outcome: Callable[[Outcome], None] = lambda _: None) -> None:
        self._make_call(holder.node, Request(change), on_outcome)

    def _acquire(self, holder: _Holder) -> None:
        world, sent_at = self._world, self._world.now
        change, holder.is_served = holder.build_acquisition(sent_at), False

        def on_outcome(outcome: Outcome) -> None:
            if holder.has_given_up:
                return
            holder.refused_at = world.now if isinstance(outcome, Conflict) and change.locks[0].keeps_place else -inf
            self._check_kept_place(holder)
            if isinstance(outcome, Decision) and outcome.hold is not None:
                holder.token, holder.place, holder.granted_at = outcome.hold.token, outcome.hold.place, world.now
                holder.deadline = sent_at + TRUSTED_SHARE * (outcome.waited + TTL_MILLISECONDS / 1000)
                world.at(world.now + TTL_MILLISECONDS / 3000, partial(self._renew, holder))
                world.at(world.now + holder.seconds, partial(self._finish, holder))
            elif world.now < holder.begun_at + WAIT_SECONDS:
                world.at(max(world.now, sent_at + RETRY_DELAY), partial(self._acquire, holder))
            elif not isinstance(outcome, Conflict):
                self._give_up(holder)

        def on_transit(member: str, seconds: float) -> None:
            holder.member, holder.is_slow = member, holder.is_slow or seconds > MAX_TRANSIT
            if holder.passed_at < world.now - seconds - 1e-9:  # a new member keeps no place before its first refusal
                holder.passed_at = -inf

        if not holder.has_given_up:
            request = Request(change, "", partial(self._check_grant, holder), on_transit, holder.cancelled.add)
            holder.cancel_call = self._make_call(holder.node, request, on_outcome)

    def _give_up(self, holder: _Holder) -> None:
        """Cancel the call, and end the hold that it may have got. Every other client dies before that release."""
        if not (holder.token or holder.has_given_up):
            holder.has_given_up, holder.refused_at = True, -inf
            holder.cancel_call()
            if self._holders.index(holder) % 2:
                self._call(holder, holder.build_change(LockAction.RELEASE))

    def _check_grant(self, holder: _Holder, host: SimulatedHost, records: list[Record], call: object) -> None:
        """A member has put a new hold into a group."""
        queues, now = host.protocol.engine.conditions.groups.locks.queues, self._world.now
        if call in holder.cancelled:
            self._violations.append(f"locks: {holder.name} was granted to a cancelled call at {now:.3f} s")
        holder.is_served = True
        if holder.token == decode_hold(records[0]).token:
            return
        for other in self._holders:
            if other.name != holder.name or other.begun_at + ORDER_TOLERANCE > holder.begun_at or other.token:
                continue
            waiter = queues.find_waiter(holder.name, other.ident)
            if waiter is not None and waiter.request.wait and not other.is_slow:  # a mere try has no turn
                self._violations.append(f"locks: {holder.name} at {holder.node} has passed a waiter at {now:.3f} s")
            elif other.member == host.name and not other.is_served and now < other.begun_at + WAIT_SECONDS:
                other.passed_at = now
                self._check_kept_place(other)

    def _check_kept_place(self, holder: _Holder) -> None:
        if holder.refused_at > -inf and abs(holder.passed_at - holder.refused_at) < MAX_TRANSIT and not holder.is_slow:
            self._violations.append(
                f"locks: {holder.name} at {holder.node} has lost its place at {holder.passed_at:.3f} s"
            )

    def _renew(self, holder: _Holder, *, is_alone: bool = False) -> None:
        world, sent_at = self._world, self._world.now

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Conflict):
                if world.now < holder.deadline:
                    self._violations.append(f"locks: {holder.name} at {holder.node} has ended before {world.now:.3f} s")
                holder.deadline = min(holder.deadline, world.now)
            elif isinstance(outcome, Decision) and outcome.failed_tokens:
                self._renew(holder, is_alone=True)
            elif world.now < holder.deadline:  # a loss is final
                if is_renewed := isinstance(outcome, Decision):
                    holder.deadline = sent_at + TRUSTED_SHARE * TTL_MILLISECONDS / 1000
                pause = TTL_MILLISECONDS / 3000 if is_renewed else RETRY_DELAY
                world.at(world.now + pause, partial(self._renew, holder))

        if sent_at < holder.deadline:
            is_alone = is_alone or bool(self._holders.index(holder) % 2)
            shared = Change([], [], [], renewals=([holder.name], [holder.token]))
            self._call(holder, holder.build_change(LockAction.RENEW) if is_alone else shared, on_outcome)

    def _finish(self, holder: _Holder) -> None:
        """Release the lock, and later write and release again, as a holder does whose messages were delayed."""
        holder.deadline = min(holder.deadline, self._world.now)
        release = partial(self._call, holder, holder.build_change(LockAction.RELEASE))
        release()
        self._world.at(self._world.now + LATE_SECONDS, partial(self._write, holder))
        self._world.at(self._world.now + LATE_SECONDS, release)

    def _write(self, holder: _Holder) -> None:
        sent_at = self._world.now

        def on_outcome(outcome: Outcome) -> None:
            holder.wrote_at = sent_at if isinstance(outcome, Decision) else 0.0

        self._call(holder, holder.build_change(LockAction.CHECK), on_outcome)

    def find_violations(self) -> Iterator[str]:
        """Compare the holds of each lock with each other."""
        yield from self._violations
        held = [one for one in self._holders if one.token and one.granted_at < one.deadline]
        held.sort(key=lambda one: one.granted_at)
        for number, second in enumerate(held):
            earlier = [one for one in held[:number] if one.name == second.name]
            present = [one for one in (*earlier, second) if second.granted_at < one.deadline]
            if len(present) > min(one.limit for one in present) or len({one.place for one in present}) < len(present):
                yield f"locks: {second.name} at {second.node}, at {second.granted_at:.3f} s: the holds overlap"
            for first in [one for one in earlier if one.place == second.place][-1:]:
                pair = f"locks: {first.name} at {first.node} and {second.node}, at {second.granted_at:.3f} s:"
                if second.token <= first.token:
                    yield f"{pair} the token has not grown"
                if first.wrote_at > second.granted_at:
                    yield f"{pair} the earlier holder has written"
