"""Keeps the requests of a call, so that another attempt can send them if the first one has found no connection.

Each request is serialized when the application hands it over, because the application may then reuse the object.
Attempts still pass the object to gRPC, for the interceptors of tracing libraries, with a serializer that has the bytes.
"""

import asyncio
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

_REQUEST_OVERHEAD_BYTES = 128
"""Counted for each kept request, so that empty ones are bounded too."""

type Serializer = Callable[[Any], bytes] | None

type _Request = tuple[Any, bytes | None]


class Requests:
    """The requests of a call. This class alone serves for a single request.

    Attributes:
        unsent: the requests that the current attempt has not taken yet. Each attempt has its own queue.
    """

    def __init__(self, serializer: Serializer) -> None:
        self.serialize: Callable[[Any], bytes] = serializer or (lambda request: request)
        self.unsent: deque[_Request] = deque()
        self._kept: list[_Request] | None = []
        self._kept_bytes = 0
        self._lock = threading.Lock()

    def add(self, request: Any) -> None:
        """Append the application's next request."""
        try:
            data = self.serialize(request)
            self._kept_bytes += len(data) + _REQUEST_OVERHEAD_BYTES
        except Exception:  # noqa: BLE001  gRPC runs the serializer again, and reports the error in its own way
            data = None
        with self._lock:
            self.unsent.append((request, data))
            if self._kept is not None:
                self._kept.append((request, data))

    def commit(self) -> None:
        """Rule out another attempt."""
        self._kept = None

    def cancel_read(self) -> None:
        """Interrupt the application's iterator, which only an asyncio call can do."""

    def rewind(self) -> bool:
        """Queue all requests for another attempt. Return False if the call is committed."""
        with self._lock:
            if (kept := self._kept) is not None:
                self.unsent = deque(kept)
            return kept is not None

    def open_feed(self) -> tuple[Any, Serializer]:
        """Return the request or the request iterator for the current attempt, and its serializer."""
        feed = _Feed(self)
        return feed.take(), feed.serialize


class WrittenRequests(Requests):
    """The requests of an asyncio call that uses `write`. None is kept, because a completed write commits the call."""

    def open_feed(self) -> tuple[Any, Serializer]:
        """Return no request iterator, and the serializer."""
        return None, self.serialize


class _Feed:
    """The requests of one attempt."""

    def __init__(self, requests: Requests) -> None:
        self.unsent = requests.unsent
        self._serialize = requests.serialize
        self._taken: _Request = None, None

    def take(self) -> Any:
        self._taken = self.unsent.popleft()
        return self._taken[0]

    def serialize(self, request: Any) -> bytes:
        taken, data = self._taken
        return data if request is taken and data is not None else self._serialize(request)


class _StreamedRequests(Requests):
    """Requests from the application's iterator. A failed attempt may still be waiting for it, so feeds take turns."""

    def __init__(self, serializer: Serializer, max_bytes: int) -> None:
        super().__init__(serializer)
        self._max_bytes = max_bytes
        self._error: Exception | None = None
        self._is_exhausted = False

    def _begin_read(self, feed: _Feed) -> bool:
        """Return whether a feed that has sent all its requests gets more. Raise the iterator's error, if it had one."""
        with self._lock:
            if feed.unsent is not self.unsent:
                return False
            if self._error is not None:
                raise self._error
            # gRPC asks for a request after it has sent the last one. So an unsent call is replayed whatever its size.
            if self._kept_bytes > self._max_bytes:
                self.commit()
            return not self._is_exhausted


class BlockingRequests(_StreamedRequests):
    """The requests of a blocking call with a request stream."""

    def __init__(self, source: Iterator[Any], serializer: Serializer, max_bytes: int) -> None:
        super().__init__(serializer, max_bytes)
        self._source = source
        self._reading = threading.Lock()

    def open_feed(self) -> tuple[Any, Serializer]:
        """Return the request iterator for the current attempt, and its serializer."""
        feed = _Feed(self)
        return self._iterate(feed), feed.serialize

    def _iterate(self, feed: _Feed) -> Iterator[Any]:
        while True:
            while feed.unsent:
                yield feed.take()
            with self._reading:
                if feed.unsent:
                    continue
                if not self._begin_read(feed):
                    return
                try:
                    self.add(next(self._source))
                except StopIteration:
                    self._is_exhausted = True
                except Exception as error:  # noqa: BLE001  the current attempt raises it
                    self._error = error


class AsyncRequests(_StreamedRequests):
    """The requests of an asyncio call with a request stream."""

    def __init__(self, source: AsyncIterator[Any], serializer: Serializer, max_bytes: int) -> None:
        super().__init__(serializer, max_bytes)
        self._source = source
        self._reading = asyncio.Lock()
        self._reader: asyncio.Task[Any] | None = None

    def open_feed(self) -> tuple[Any, Serializer]:
        """Return the request iterator for the current attempt, and its serializer."""
        feed = _Feed(self)
        return self._iterate(feed), feed.serialize

    def cancel_read(self) -> None:
        """Interrupt the application's iterator, even if a failed attempt is the one that waits for it."""
        if self._reader is not None:
            self._reader.cancel()

    async def _iterate(self, feed: _Feed) -> AsyncIterator[Any]:
        while True:
            while feed.unsent:
                yield feed.take()
            async with self._reading:
                if feed.unsent:
                    continue
                if not self._begin_read(feed):
                    return
                self._reader = asyncio.current_task()
                try:
                    self.add(await anext(self._source))
                except StopAsyncIteration:
                    self._is_exhausted = True
                except Exception as error:  # noqa: BLE001  as above
                    self._error = error
                finally:
                    self._reader = None
