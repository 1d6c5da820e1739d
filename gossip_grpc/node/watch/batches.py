"""Combines a watcher's responses into one message, because a message costs far more CPU than a response in it.

A lone change is sent immediately. If many clients watch the same prefix, each then pauses (`fan_out_pause`).
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from gossip_grpc.node.watch.wakeups import fan_out_pause

MAX_BATCH_MESSAGE_BYTES = 1 << 20
"""The responses of a larger batch are sent one by one, since the last may be as large as a client accepts."""

MAX_SHARED_BATCHES, MAX_SHARED_BATCH_BYTES = 8, 64 << 10

MAX_BATCH_PAUSE = 0.4
"""The longest pause between two batches, in seconds."""


class PackedResponses:
    """Responses that were built inside their batch, so that a watcher which allows batches needs no copy of them.

    A message without a batch is the only response.

    Attributes:
        messages: the messages for such a watcher.
        size: their bytes.
    """

    def __init__(self, message: Any, size: int) -> None:
        self._responses: Iterable[Any] = message.batch or [message]
        self.size = size
        is_batch = len(message.batch) > 1 and self.size <= MAX_BATCH_MESSAGE_BYTES
        self.messages: list[Any] = [message] if is_batch else list(self._responses)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._responses)


class BatchCache:
    """Recently built batches. Watchers at the same position of the log share their responses, and so their batch."""

    def __init__(self) -> None:
        # By the identities of the responses, which stay unique because the value keeps the responses alive.
        self._batches: dict[tuple[int, ...], tuple[Any, list[Any]]] = {}

    def get_or_build(self, responses: list[Any]) -> list[Any]:
        """Return the messages that carry several responses."""
        key = tuple(map(id, responses))
        if key in self._batches:
            return [self._batches[key][0]]
        # The token is for the error that ends a stalled stream.
        message = type(responses[0])(batch=responses, resume_token=responses[-1].resume_token)
        if (size := message.ByteSize()) <= MAX_SHARED_BATCH_BYTES:
            if len(self._batches) >= MAX_SHARED_BATCHES:
                del self._batches[next(iter(self._batches))]
            self._batches[key] = message, responses
        return [message] if size <= MAX_BATCH_MESSAGE_BYTES else responses


class ResponseBatcher:
    """Builds and paces the batches of one watcher.

    Args:
        count_watchers: returns the number of watchers with the same prefix.
        min_pause: the seconds for which the client has asked.
    """

    def __init__(self, cache: BatchCache, count_watchers: Callable[[], int], min_pause: float = 0.0) -> None:
        self._min_pause = min_pause
        self._cache = cache
        self._count_watchers = count_watchers
        self._paused_until = 0.0

    def combine_responses(self, responses: Iterable[Any], *, is_caught_up: bool) -> list[Any]:
        """Return the messages for some responses. A watcher that has no backlog after them starts a pause."""
        if isinstance(responses, PackedResponses):  # a chunk of a snapshot, which is not paced
            return responses.messages
        batch = list(responses)
        if batch and is_caught_up:
            pause = fan_out_pause(self._count_watchers(), self._min_pause, MAX_BATCH_PAUSE)
            self._paused_until = asyncio.get_running_loop().time() + pause
        return self._cache.get_or_build(batch) if len(batch) > 1 else batch

    def take_pause(self, now: float) -> float:
        """Return the seconds for which the watcher must wait before it reads the log."""
        until, self._paused_until = self._paused_until, 0.0
        return max(until - now, 0.0)
