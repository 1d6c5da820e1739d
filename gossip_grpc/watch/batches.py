"""Combines a watcher's responses into one message, because a message costs far more CPU than a response in it.

A lone change is sent immediately. If many clients watch the same prefix, each then pauses for several times as long as
the fan-out takes. Otherwise a burst of writes would keep the node busy with tiny batches, and slow the writer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

MAX_BATCH_MESSAGE_BYTES = 1 << 20
"""The responses of a larger batch are sent one by one, since the last may be as large as a client accepts."""

UNPACED_WATCHERS, PAUSE_PER_WATCHER, MAX_PAUSE = 32, 0.001, 0.4
"""The watchers of a prefix that need no pause, the seconds for each further one, and the longest pause."""


class ResponseBatcher:
    """Builds and paces the batches of one watcher.

    Args:
        count_watchers: returns the number of watchers with the same prefix.
    """

    def __init__(self, count_watchers: Callable[[], int]) -> None:
        self._count_watchers = count_watchers
        self._paused_until = 0.0

    def combine_responses(self, responses: Iterable[Any], *, is_caught_up: bool) -> list[Any]:
        """Return the messages for some responses. A watcher that has no backlog after them starts a pause."""
        batch = list(responses)
        if batch and is_caught_up:
            pause = min((self._count_watchers() - UNPACED_WATCHERS) * PAUSE_PER_WATCHER, MAX_PAUSE)
            self._paused_until = asyncio.get_running_loop().time() + pause
        if len(batch) < 2:
            return batch
        # The token is for the error that ends a stalled stream.
        message = type(batch[0])(batch=batch, resume_token=batch[-1].resume_token)
        return [message] if message.ByteSize() <= MAX_BATCH_MESSAGE_BYTES else batch

    def take_pause(self, now: float) -> float:
        """Return the seconds for which the watcher must wait before it reads the log."""
        until, self._paused_until = self._paused_until, 0.0
        return max(until - now, 0.0)
