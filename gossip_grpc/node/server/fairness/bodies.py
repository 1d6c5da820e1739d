"""Admits large requests before they are read. Flow control holds the sender of a waiting one back.

A body is admitted if its client has a share of the budget for it, or if no other body is in progress. The second rule
guarantees progress, and lets a small node take a request that exceeds its whole budget while the process has that much
memory free. Waiting lanes take turns. This module does not depend on gRPC.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from gossip_grpc.node.memory_budget import Charge, MemoryBudget, Use

type _Lane = tuple[int, Use]


class BodyQueue:
    """The large requests that wait for room at one node."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._waiters: dict[_Lane, dict[Charge, tuple[int, asyncio.Future[None]]]] = {}  # in the order of their turns
        self._is_scheduled = False

    def __len__(self) -> int:
        return sum(map(len, self._waiters.values()))

    async def admit(self, body: Charge, size: int, on_wait: Callable[[], None]) -> None:
        """Grow a body's charge to `size`. A body that has a charge already cannot wait, or two could block each other.

        Args:
            on_wait: called before the body waits, which it prevents by raising.

        Raises:
            LimitError: the node has no memory for such a body, or none for its growth.
        """
        lane, growth = (id(body.accounts[0]), body.use), size - body.size
        if not body.has_share(growth):
            self._budget.check_size(size, "the request", freed=self._budget.held[body.use])
        if (body.size or lane not in self._waiters) and self._fits(body, growth):
            body.add_bytes(growth)
            return
        if body.size:
            raise body.explain_refusal()
        on_wait()
        admitted = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(lane, {})[body] = size, admitted
        try:
            await admitted
        finally:
            self._remove_waiter(lane, body)

    def _fits(self, body: Charge, growth: int) -> bool:
        return body.has_share(growth) or self._budget.held[body.use] == body.size

    def resize(self, body: Charge, size: int) -> None:
        """Change the charge of an admitted body, whether or not there is room."""
        body.add_bytes(size - body.size)
        self._schedule_admission()

    def _schedule_admission(self) -> None:
        """A commit ends many calls at once, which need only one pass over the lanes."""
        if self._waiters and not self._is_scheduled:
            self._is_scheduled = True
            # unsupervised: it only completes futures
            asyncio.get_running_loop().call_soon(self._admit_waiters)

    def _admit_waiters(self) -> None:
        self._is_scheduled = False
        lanes = deque(self._waiters)
        while lanes:
            body, (size, admitted) = next(iter(self._waiters[lane := lanes.popleft()].items()))
            if admitted.done() or self._fits(body, size):
                if not admitted.done():  # or its caller has given up
                    body.add_bytes(size)
                    admitted.set_result(None)
                del (waiters := self._waiters.pop(lane))[body]
                if waiters:
                    self._waiters[lane] = waiters
                    lanes.append(lane)

    def _remove_waiter(self, lane: _Lane, body: Charge) -> None:
        if (waiters := self._waiters.get(lane)) is not None and waiters.pop(body, None) is not None:
            if waiters:
                self._schedule_admission()  # the next one may be smaller
            else:
                del self._waiters[lane]
