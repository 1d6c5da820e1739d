"""Tracks the copies of an asyncio client, one for each event loop, because a gRPC channel belongs to one loop.

The loops may run in different threads. Like the client, this module uses no lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Generic, TypeVar

T = TypeVar("T")


class LoopCopies(Generic[T]):
    """The client of each event loop: the original for the first loop, and a copy for each later one."""

    def __init__(self) -> None:
        self._clients: dict[asyncio.AbstractEventLoop, T] = {}
        self._first_loop: dict[None, asyncio.AbstractEventLoop] = {}  # `setdefault` decides a race of threads

    def claim_original(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether this loop is the first one, which needs no copy."""
        return self._first_loop.setdefault(None, loop) is loop

    def get(self, loop: asyncio.AbstractEventLoop) -> T | None:
        """Return the client of a loop; None before its first call."""
        return self._clients.get(loop)

    def add(self, loop: asyncio.AbstractEventLoop, client: T) -> None:
        """Record the client of a loop."""
        self._clients[loop] = client

    def items(self) -> list[tuple[asyncio.AbstractEventLoop, T]]:
        """Return a snapshot of the loops and their clients."""
        return list(self._clients.copy().items())

    def take_closed(self) -> Iterator[T]:
        """Remove and yield the clients whose loop is closed. The caller must close their channels."""
        for loop in self._clients.copy():
            if loop.is_closed() and (client := self._clients.pop(loop, None)) is not None:
                yield client


def call_in_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Schedule a function in a loop, from any thread."""
    with suppress(RuntimeError):  # the loop is closed, and its calls with it
        loop.call_soon_threadsafe(function)
