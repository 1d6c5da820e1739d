"""Read-your-writes on the server: a call waits until the node has every write that its session requires.

A client that stays with one node rarely waits, and its call costs one lookup in the version vector. Any merge may end a
wait. Rumors normally arrive within milliseconds; after that the node fetches the missing writes from their origin,
without waiting for an anti-entropy round. core/replica/session.py defines when a session is satisfied.
"""

import asyncio
from functools import partial
from typing import Any

from gossip_grpc.common.arguments import MAX_WAIT_SECONDS
from gossip_grpc.core.copies.waits import check_events_complete, list_lost_prefixes
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.model.limits import FairQuota
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.sync.scheduler import SESSION_FETCH_INTERVAL
from gossip_grpc.errors import BehindError, LimitError, LostError, NotReadyError, Reason
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.wire import common

DEFAULT_WAIT_TIMEOUT = 5.0
"""Seconds for which a call without a deadline waits."""

DEADLINE_MARGIN_SHARE = 0.2
"""The fraction of a call's remaining time that is reserved, so that the error arrives before the deadline."""

MAX_DEADLINE_MARGIN = 0.25
"""The upper bound on that reserve, in seconds."""

MAX_WAITING_CALLS = 1_000
"""Maximum calls that wait at the same time."""

RUMOR_WAIT_TIMEOUT = 0.02
"""Seconds for which a call waits for a rumor, before the node fetches the missing writes from their origin."""

LOST_WRITE_TIMEOUT = 2.0
"""Seconds after which a missing write counts as lost if its origin is gone."""

WAKE_INTERVAL_PER_WAITER = 20e-6
"""Minimum seconds between checks of the version vector, per waiting call. A check takes about 1 % of that."""

MAX_NAMED_WRITES = 8
"""Maximum writes that an error lists in its metadata."""

MAX_NAMES_LENGTH = 500
"""Maximum characters of the writes listed in a message, unless there is only one. Half of statuses.MESSAGE_BYTES."""


class _SessionWaiter:
    __slots__ = ("missing", "woken")

    def __init__(self, missing: Session, woken: asyncio.Future[None]) -> None:
        self.missing = missing
        self.woken = woken


class SessionWaits:
    """Makes calls wait until the node has the writes of their sessions."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._engine = driver.engine
        self._store = driver.engine.store
        self._waiters: dict[_SessionWaiter, None] = {}
        self._quota = FairQuota(MAX_WAITING_CALLS)
        self._version: int | None = None  # the store's version at the last check
        self._woken_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    @property
    def waiting(self) -> int:
        """The number of waiting calls."""
        return len(self._waiters)

    def check_joined(self) -> None:
        """Reject reads while the node is joining without data, because the results would be wrong.

        Raises:
            NotReadyError: the node is still joining.
        """
        # A disk is not enough: the node may have been stopped before or during its first sync.
        if not self._engine.ready and self._engine.view.lifecycle.former_run is None:
            raise self._engine.view.lifecycle.not_ready_error()

    async def wait_for_session(self, request: Any, context: Any, *, is_stream: bool = False) -> None:
        """Wait until this node has every write that a request's session requires.

        Await this before reading or changing state. Afterwards the node's Lamport clock is past the session's.

        Args:
            request: any message with a `session` field. Without a session there is no wait.
            context: the gRPC context, for its deadline; None for an in-process call.
            is_stream: whether the call continues with later data. A node that is still joining serves such calls too.

        Raises:
            LocalError: the session is malformed, or its clock is too far ahead.
            BehindError: the deadline is about to pass. The error lists the missing writes.
            LostError: the origin of a missing write is gone. The error lists those writes.
            LimitError: too many calls are already waiting.
            NotReadyError: the node is stopping, or is still joining without data.
        """
        if not is_stream:
            self.check_joined()
        if not request.HasField("session"):
            return
        session = common.decode_session(request.session)
        if not session.is_covered_by(self._store.coverage):
            await self._wait_for_writes(session, _wait_timeout(context), client_of(context))
        self._store.clock.witness_session(session.clock, self._store.unix_time)

    async def wait(self, session: Session, max_wait: float) -> None:
        """Like `wait_for_session`, for a decoded session of this process and at most `max_wait` seconds."""
        if not session.is_covered_by(self._store.coverage):
            await self._wait_for_writes(session, max_wait, "")
        self._store.clock.witness_session(session.clock, self._store.unix_time)

    async def wait_for_proof(self, session: Session, max_wait: float) -> None:
        """Like `wait`, but a crash must not have taken the last writes of a version vector entry either."""
        check_events_complete(session)
        try:
            await self.wait(session, max_wait)
            lost = []
        except LostError as error:
            lost = error.metadata["lost"].split(",")
        if lost := [*list_lost_prefixes(session, self._store.coverage), *lost]:
            raise LostError(
                f"the writes {_format_writes(lost)} were lost with their node, and no running member has a copy; make "
                "those writes again",
                metadata={"lost": ",".join(lost[:MAX_NAMED_WRITES]), "lost_count": str(len(lost))},
            )

    def find_timeout(self, context: Any) -> float:
        """Return the seconds for which a call may wait for other nodes, so that its error arrives in time."""
        return _wait_timeout(context)

    def close(self) -> None:
        """Fail all waiting calls, because the node is stopping."""
        self._closed = True
        for waiter in self._waiters:
            _wake_waiter(waiter)

    async def _wait_for_writes(self, missing: Session, max_wait: float, client: str) -> None:
        if not self._quota.try_acquire(client):
            raise LimitError(
                f"{len(self._waiters)} calls are already waiting for the writes of their sessions; retry shortly, or "
                "use another node",
                reason=Reason.SESSION_LIMIT,
            )
        waiter = _SessionWaiter(missing, asyncio.get_running_loop().create_future())
        self._waiters[waiter] = None
        self._driver.on_input = self._wake_soon
        interval = RUMOR_WAIT_TIMEOUT
        started_at = self._driver.now()
        deadline = started_at + max_wait
        try:
            while not self._closed:
                waiter.missing = missing = missing.missing_from(self._store.coverage)
                if not (missing.dots or missing.complete):
                    return
                if crashed := missing.lost_dots(self._store.coverage):
                    raise _lost_error([str(dot) for dot in crashed])
                now = self._driver.now()
                left = deadline - now
                waited = now - started_at >= LOST_WRITE_TIMEOUT
                if (left <= 0 or waited) and (lost := self._lost_writes(missing, unknown=waited and left <= 0)):
                    raise _lost_error(lost)
                if left <= 0:
                    raise _behind_error(missing)
                await asyncio.wait((waiter.woken,), timeout=min(interval, left))
                if not waiter.woken.done():
                    self._driver.step(partial(self._engine.fetch_for_session, missing))
                    interval = SESSION_FETCH_INTERVAL
            raise NotReadyError("the node is stopping; use another one", reason=Reason.STOPPING)
        finally:
            del self._waiters[waiter]
            self._quota.release(client)
            if not self._waiters:
                self._on_idle()

    def _lost_writes(self, missing: Session, *, unknown: bool) -> list[str]:
        """Return the missing writes whose origin is gone, as `node/generation:first-last`.

        An origin that restarts with its disk may still bring them back. `unknown` includes origins without a member
        record, although this node may still learn of them.
        """
        if not self._engine.ready:
            return []
        lost = [str(dot) for dot in missing.dots if self._is_gone(dot.origin, unknown=unknown)]
        for origin, last in missing.complete:
            if self._is_gone(origin, unknown=unknown):
                lost.append(f"{origin}:{self._store.coverage.sequence(origin) + 1}-{last}")
        return lost

    def _is_gone(self, origin: Origin, *, unknown: bool) -> bool:
        """Whether an origin's generation is dead, has left or was replaced. Returns `unknown` if it has no record."""
        if any(held.origin == origin for held in self._store.promise.held.records):
            return False  # a conditional write, which the next deciding member completes from the voters' disks
        record = self._store.members().get(origin.node_id)
        if record is None:
            return unknown
        down = self._engine.view.membership.status(origin.node_id) in (MemberState.DEAD, MemberState.LEFT)
        return down or record.origin.generation > origin.generation

    def _on_idle(self) -> None:
        """Stop checking and fetching, because no call is waiting any more."""
        self._driver.on_input = None
        self._engine.clear_session_fetches()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _wake_soon(self) -> None:
        """After an engine input, wake the calls whose sessions are satisfied. Throttled to 1 % of CPU time."""
        if self._store.version == self._version or self._timer is not None:
            return
        early = self._woken_at + WAKE_INTERVAL_PER_WAITER * len(self._waiters) - self._driver.now()
        if early > 0:
            # unsupervised: each waiting call also polls on its own
            self._timer = asyncio.get_running_loop().call_later(early, self._wake_satisfied)
        else:
            self._wake_satisfied()

    def _wake_satisfied(self) -> None:
        self._timer = None
        self._woken_at = self._driver.now()
        self._version = self._store.version
        coverage = self._store.coverage
        for waiter in self._waiters:
            if waiter.missing.is_covered_by(coverage):
                _wake_waiter(waiter)


def _wake_waiter(waiter: _SessionWaiter) -> None:
    if not waiter.woken.done():
        waiter.woken.set_result(None)


def _wait_timeout(context: Any) -> float:
    """Return the seconds for which a call may wait: slightly less than its deadline allows."""
    left: float | None = None if context is None else context.time_remaining()
    if left is None:
        return DEFAULT_WAIT_TIMEOUT
    return min(left - min(left * DEADLINE_MARGIN_SHARE, MAX_DEADLINE_MARGIN), MAX_WAIT_SECONDS)


def _format_writes(names: list[str]) -> str:
    """Format a bounded list of writes for an error message."""
    listed = names[:MAX_NAMED_WRITES]
    while len(listed) > 1 and sum(map(len, listed)) > MAX_NAMES_LENGTH:
        listed.pop()
    return ", ".join(listed) + (f" and {len(names) - len(listed)} more" if len(names) > len(listed) else "")


def _lost_error(names: list[str]) -> LostError:
    return LostError(
        f"the session includes {_format_writes(names)}, "
        "which is lost: its node is down, and no other node has it; the call had "
        "no effect. Remove it from the session, as this package's clients do, or start a new session",
        metadata={"lost": ",".join(names[:MAX_NAMED_WRITES]), "lost_count": str(len(names))},
    )


def _behind_error(missing: Session) -> BehindError:
    names = missing.describe_writes()
    return BehindError(
        f"this node has not yet received {_format_writes(names)}, which the session includes; "
        "the call had no effect. Allow more time, or use another node",
        metadata={"missing": ",".join(names[:MAX_NAMED_WRITES]), "missing_count": str(len(names))},
    )
