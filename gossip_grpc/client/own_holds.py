"""Notices an acquisition that waits for a hold of its own client, which renews that hold for as long as it runs.

Locks are not reentrant. A thread or task that would wait for itself gets an error, and any other long wait is logged.
"""

import logging
import threading
from contextvars import ContextVar
from math import inf
from weakref import WeakValueDictionary

from gossip_grpc.client.lock_steps import HoldState
from gossip_grpc.client.logs import log_visibly
from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.errors import LockHeldError, Reason

LONG_WAIT = 5.0
"""Seconds for which a waiter must have been behind one hold. It looks after each of its calls."""

type _Holds = WeakValueDictionary[int, HoldState]

_holds: WeakValueDictionary[tuple[object, str], _Holds] = WeakValueDictionary()
"""Each client's holds of each lock. A semaphore can have several, which keep their entry alive."""

_last_grant = ContextVar("gossip_last_grant", default=-inf)
"""Tells apart the callers that share a thread through `asyncio.to_thread`, because each has its own context."""


def record_hold(client: object, state: HoldState, task: object = None) -> None:
    """Note that a task holds a lock, or else the current thread."""
    state.owner, state.granted_at = task or threading.current_thread(), seconds_since_boot()
    state.siblings = holds = _holds.setdefault((client, state.name), WeakValueDictionary())
    holds[id(state)] = state
    _last_grant.set(state.granted_at)


def _list_holds(client: object, name: str) -> list[HoldState]:
    holds = _holds.get((client, name))
    references = () if holds is None else holds.valuerefs()  # a copy, because other threads may add holds
    return [held for reference in references if (held := reference()) is not None and held.seconds_left]


def _is_own(held: HoldState, task: object) -> bool:
    return held.owner is task or (held.owner is threading.current_thread() and _last_grant.get() >= held.granted_at)


def check_not_held(client: object, state: HoldState, task: object = None) -> None:
    """Raise LockHeldError if a task, or else the current thread, would wait for a hold of its own."""
    holds = _list_holds(client, state.name) if state.wait_left > 0 else ()
    if any(min(held.limit, state.limit) <= 1 and _is_own(held, task) for held in holds):
        raise LockHeldError(
            f"this {'task' if task else 'thread'} already holds the lock {state.name!r}, and would wait for itself. "
            "Locks are not reentrant, so pass the hold on, or release it first",
            reason=Reason.LOCK_HELD,
        )


def warn_of_own_hold(client: object, name: str, waiting_since: float) -> None:
    """Log a long wait behind a hold of the same client, once for each hold."""
    held = min(_list_holds(client, name), key=lambda one: one.granted_at, default=None)
    if held is None or held.has_kept_waiter:
        return
    if (seconds := seconds_since_boot() - max(waiting_since, held.granted_at)) >= LONG_WAIT:
        held.has_kept_waiter = True
        text = "still waiting after %.0f s for the lock %r, which this client holds itself; locks are not reentrant"
        log_visibly(logging.WARNING, text, seconds, name)
