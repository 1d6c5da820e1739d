"""Limits the stream messages of one event loop iteration.

gRPC starts only one new call every few iterations. If hundreds of streams each sent a part of their snapshot in every
iteration, calls would queue for seconds. Clients that poll would then fail over, and ask for more snapshots.
"""

from __future__ import annotations

import asyncio
from collections import deque

from gossip_grpc.watch.wakeups import MAX_WAKEUPS_PER_STEP


class WriteTurns:
    """Lets the streams of one listener write in turn."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._taken = 0  # in this iteration

    async def take_turn(self) -> None:
        """Return immediately, unless this iteration has had all its writes."""
        if self._taken < MAX_WAKEUPS_PER_STEP:
            self._count_turn()
        else:
            self._waiting.append(turn := self._loop.create_future())
            await turn

    def _count_turn(self) -> None:
        if not self._taken:
            # unsupervised: it only resolves futures
            self._loop.call_soon(self._start_iteration)
        self._taken += 1

    def _start_iteration(self) -> None:
        self._taken = 0
        while self._waiting and self._taken < MAX_WAKEUPS_PER_STEP:
            if not (turn := self._waiting.popleft()).done():
                turn.set_result(None)
                self._count_turn()
