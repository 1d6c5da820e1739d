"""Limits the calls in which one client waits for locks.

A connection carries 1,000 calls. If waiters took all of them, the release that they wait for could not be sent, and
neither could a renewal. A request says how long its caller has waited, so waiting here costs no turn at the site.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Self

from gossip_grpc.errors import Reason, ResourceExhaustedError
from gossip_grpc.process.runtime.process import current_process

MAX_CALLS_PER_LOCK = 32
"""The acquisitions of one lock that make calls. Further ones wait in this process, in their order."""

SHARED_CALLS = 200
"""The lines share what is left of this many calls. Each has at least one, so long lines make no other one poll."""

MAX_WAITING_CALLS, TRIES_PER_SECOND = 400, 50
"""The acquisitions that wait at the node. Further ones only try their locks, at this rate in all."""

BUSY_CALLS, MAX_FIRST_TRIES = 64, 16
"""While this many acquisitions may wait at the node, further ones first try their locks, this many at a time.

A try never waits for a holder, so the tries proceed at the site's own pace. Thousands of acquisitions at once would
instead delay the releases beyond their deadlines.
"""

MIN_QUEUED_WAIT = 1.0
"""An acquisition with fewer seconds left makes its call at once, because even a short queue could take that long."""

LATE_SHARE, MAX_LATE_SECONDS = 1 / 3, 2.0
"""A try whose turn comes with less of its `wait` left yields to those behind it. Else all would be nearly too late.

These seconds are always enough. So a long queue that an outage has caused is still served afterwards.
"""


class _Waiters:
    def __init__(self) -> None:
        self.lines: dict[str, dict[Waiter, None]] = {}  # by the name of the lock
        self.at_node: set[Waiter] = set()
        self.trying: set[Waiter] = set()
        self.first_tries: dict[Waiter, float] = {}  # with the rest of its `wait` at which each is late


_clients: dict[object, _Waiters] = {}


class Waiter:
    """An acquisition, until its `with` block ends. It takes no lock, because a signal handler may interrupt it.

    Args:
        wake: called at least once when the acquisition has its turn.
    """

    def __init__(self, client: object, name: str, wake: Callable[[], object]) -> None:
        self._key, self._name, self._wake = (client, current_process()), name, wake
        self._waiters = _clients.setdefault(self._key, _Waiters())
        self._line = self._waiters.lines.setdefault(name, {})
        self._is_asleep = True

    def __enter__(self) -> Self:
        self._line[self] = None
        return self

    def take_turn(self, wait_left: float) -> bool:
        """Return whether the acquisition may make calls. If not, ask again after `wake`.

        Raises:
            ResourceExhaustedError: the client's acquisitions overload the site.
        """
        tries, self._is_asleep = self._waiters.first_tries, True
        if not self.must_try_first:
            if wait_left > 0 and self not in self._list_first():  # the last call tells who holds the lock
                return False
            is_busy = len(self._waiters.at_node) >= BUSY_CALLS or len(tries) >= MAX_FIRST_TRIES
            if not is_busy or wait_left < MIN_QUEUED_WAIT:
                return True
            tries[self] = min(LATE_SHARE * wait_left, MAX_LATE_SECONDS)
        has_turn = self in _list_head(tries, MAX_FIRST_TRIES)
        is_late = wait_left < tries[self] and len(tries) > BUSY_CALLS
        if (has_turn and is_late) or (not has_turn and wait_left <= 0):
            raise ResourceExhaustedError(
                f"{len(tries):,} acquisitions of this client are waiting for the site, so this one was not sent; retry "
                "shortly, or acquire fewer locks at once",
                reason=Reason.DECISION_LIMIT,
            )
        return has_turn

    def _list_first(self) -> list[Waiter]:
        share = (SHARED_CALLS - len(self._waiters.at_node)) // (len(self._waiters.lines) or 1)
        return _list_head(self._line, min(max(share, 1), MAX_CALLS_PER_LOCK))

    @property
    def must_try_first(self) -> bool:
        """Whether the next call must not wait at the node. `end_first_try` follows that call."""
        return self in self._waiters.first_tries

    def end_first_try(self) -> None:
        """Let the next acquisition try its lock."""
        if self.must_try_first:
            del self._waiters.first_tries[self]
            self._wake_all(_list_head(self._waiters.first_tries, MAX_FIRST_TRIES))

    @staticmethod
    def _wake_all(waiters: list[Waiter]) -> None:
        """Wake all who may have their turn, and not just the next, because other threads may have left as well."""
        for waiter in waiters:
            if waiter._is_asleep:  # noqa: SLF001  of the same class
                waiter._is_asleep = False  # noqa: SLF001  likewise
                waiter._wake()  # noqa: SLF001  likewise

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
        self.end_first_try()
        del self._line[self]
        self._wake_all(self._list_first())
        if not self._line:
            self._waiters.lines.pop(self._name, None)
            if not self._waiters.lines:
                _clients.pop(self._key, None)


def _list_head(line: Iterable[Waiter], length: int) -> list[Waiter]:
    while True:
        with suppress(RuntimeError):  # another thread has changed the line between the two calls
            return list(islice(line, length))
