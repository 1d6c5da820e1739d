"""Limits the calls in which one client waits for locks.

A connection carries 1,000 calls. If waiters took all of them, the release that they wait for could not be sent, and
neither could a renewal. A request says how long its caller has waited, so waiting here costs no turn at the site.
"""

from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from gossip_grpc.process.runtime.process import current_process

MAX_CALLS_PER_LOCK = 32
"""The acquisitions of one lock that make calls. Further ones wait in this process, in their order."""

SHARED_CALLS = 200
"""The lines share what is left of this many calls. Each has at least one, so long lines make no other one poll."""

MAX_WAITING_CALLS, TRIES_PER_SECOND = 400, 50
"""The acquisitions that wait at the node. Further ones only try their locks, at this rate in all."""


class _Waiters:
    def __init__(self) -> None:
        self.lines: dict[str, dict[Waiter, None]] = {}  # by the name of the lock
        self.at_node: set[Waiter] = set()
        self.trying: set[Waiter] = set()


_clients: dict[object, _Waiters] = {}


class Waiter:
    """An acquisition, until its `with` block ends. It takes no lock, because a signal handler may interrupt it.

    Args:
        wake: called at least once when the acquisition may make calls.
    """

    def __init__(self, client: object, name: str, wake: Callable[[], object]) -> None:
        self._key, self._name, self._wake = (client, current_process()), name, wake
        self._waiters = _clients.setdefault(self._key, _Waiters())
        self._line = self._waiters.lines.setdefault(name, {})

    def __enter__(self) -> bool:
        """Join the line of the lock. Returns whether the acquisition may make calls at once."""
        self._line[self] = None
        return self in self._list_first()

    def _list_first(self) -> list[Waiter]:
        share = (SHARED_CALLS - len(self._waiters.at_node)) // (len(self._waiters.lines) or 1)
        while True:
            with suppress(RuntimeError):  # another thread has changed the line between the two calls
                return list(islice(self._line, min(max(share, 1), MAX_CALLS_PER_LOCK)))

    def begin_call(self) -> float:
        """Return 0 if the next call may wait at the node, and otherwise the seconds between two tries."""
        at_node, trying = self._waiters.at_node, self._waiters.trying
        if self in at_node or len(at_node) < MAX_WAITING_CALLS:
            at_node.add(self)
            trying.discard(self)
            return 0.0
        trying.add(self)
        return len(trying) / TRIES_PER_SECOND

    def __exit__(self, *_: object) -> None:
        self._waiters.at_node.discard(self)
        self._waiters.trying.discard(self)
        del self._line[self]
        for waiter in self._list_first():  # all, because other threads may have left at the same time
            waiter._wake()  # noqa: SLF001  of the same class
        if not self._line:
            self._waiters.lines.pop(self._name, None)
            if not self._waiters.lines:
                _clients.pop(self._key, None)
