"""The clients that wait for locks, at the deciding member (rule 2 of locks.py). Safety never depends on them."""

from bisect import insort
from dataclasses import dataclass, field
from math import inf
from operator import attrgetter

from gossip_grpc.core.conditions.changes import Decision
from gossip_grpc.core.conditions.locks import LockRequest

KEPT_PLACE_SECONDS = 0.5
"""For how long a waiter keeps its place between two calls. Otherwise readers could pass a writer in each gap."""


@dataclass(slots=True, eq=False)
class Waiter:
    """One holder that waits for one lock.

    Attributes:
        since: when it began to wait, on this node's clock.
        calls: its open calls. It has several after a failover, and none while its place is only kept.
    """

    request: LockRequest
    since: float
    calls: list[Decision] = field(default_factory=list)


class LockQueues:
    """The waiters of all locks.

    Attributes:
        calls: the waiter of each open call.
    """

    def __init__(self) -> None:
        self.calls: dict[Decision, Waiter] = {}
        self._queues: dict[str, list[Waiter]] = {}
        self._waiters: dict[tuple[str, str], Waiter] = {}  # by name and holder
        self._kept: dict[Waiter, float] = {}  # with the end of that time, oldest first

    @property
    def size(self) -> int:
        """The number of open calls and of kept places."""
        return len(self.calls) + len(self._kept)

    @property
    def deadline(self) -> float:
        """When the next kept place ends."""
        return next(iter(self._kept.values()), inf)

    def list_names(self) -> list[str]:
        """Return the locks that have waiters."""
        return list(self._queues)

    def count_waiters(self, name: str) -> int:
        """Return the length of a lock's queue."""
        return len(self._queues.get(name, ()))

    def find_first(self, name: str) -> Waiter | None:
        """Return the waiter that is served next."""
        return queue[0] if (queue := self._queues.get(name)) else None

    def find_waiter(self, name: str, holder: str) -> Waiter | None:
        """Return the waiter with a holder's ID."""
        return self._waiters.get((name, holder))

    def list_lapsed(self, now: float) -> list[Waiter]:
        """Return the waiters that have not called again in time."""
        return [waiter for waiter, end in self._kept.items() if end <= now]

    def add_call(self, call: Decision, request: LockRequest) -> None:
        """Give a call the place of its holder, or a new one."""
        if (waiter := self.find_waiter(request.name, request.hold.holder)) is None:
            waiter = self._waiters[request.name, request.hold.holder] = Waiter(
                request, self.find_arrival(call, request)
            )
            insort(self._queues.setdefault(request.name, []), waiter, key=attrgetter("since"))
        self._kept.pop(waiter, None)
        waiter.calls.append(call)
        self.calls[call] = waiter

    def find_arrival(self, call: Decision, request: LockRequest) -> float:
        """Return when a call's client began to wait."""
        return call.begun_at - request.elapsed - request.age

    def remove_call(self, call: Decision, *, keep_from: float | None = None) -> None:
        """Forget a call. A waiter without calls leaves the queue, unless its place is kept from some time on."""
        waiter = self.calls.pop(call)
        waiter.calls.remove(call)
        if not waiter.calls:
            if keep_from is None:
                self.remove_waiter(waiter)
            else:
                self._kept[waiter] = keep_from + KEPT_PLACE_SECONDS

    def remove_waiter(self, waiter: Waiter) -> None:
        """Take a waiter and its calls out of the queue."""
        name = waiter.request.name
        del self._waiters[name, waiter.request.hold.holder]
        self._kept.pop(waiter, None)
        for call in waiter.calls:
            del self.calls[call]
        self._queues[name].remove(waiter)
        if not self._queues[name]:
            del self._queues[name]
