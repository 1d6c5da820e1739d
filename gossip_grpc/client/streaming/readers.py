"""The stream objects that watches, subscriptions and listings return.

An exception inside a generator ends it, so a timeout or a cancellation must never reach the generator that talks to the
node. A worker (a thread or a task) therefore advances that generator on demand and fills a buffer, and readers wait
only for the buffer. The worker does not refer to the stream object, so dropping the object closes the stream.

This module has only the interface. read_buffer.py has the rules that both kinds of stream share.
"""

import sys
import time
from collections.abc import AsyncGenerator, Callable, Generator, Iterable
from contextlib import suppress
from types import AsyncGeneratorType
from typing import Any, NoReturn, Self

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.streaming.read_buffer import Buffering
from gossip_grpc.client.streaming.task_buffer import TaskBuffer
from gossip_grpc.client.streaming.thread_buffer import ThreadBuffer


class ResultStream[T](Generator[T]):
    """The iterator that watches, subscriptions and listings return. Loop over it, or call `read` with a timeout.

    The stream connects on the first read. A read that times out or is interrupted loses nothing, and the next read
    continues. Any thread may close the stream.

    As a context manager, it waits until a watch or subscription is live, and closes the stream on exit.
    """

    def __init__(
        self, source: Generator[Iterable[T]], ending: CancelToken, buffering: Buffering = Buffering.EVENTS
    ) -> None:
        self._buffer = ThreadBuffer(source, ending, buffering)

    def read(self, timeout: float | None = None) -> T:
        """Return the next item, waiting for it if necessary.

        Args:
            timeout: the maximum wait in seconds; None for no limit.

        Raises:
            TimeoutError: no item arrived in time. The stream stays usable.
            EOFError: the stream is exhausted or closed.
            GossipError: the stream has failed. Every later read raises the error again.
        """
        deadline = _deadline_after(timeout)
        while True:
            if not self._buffer.is_readable():
                self._buffer.wait(self._buffer.is_readable, deadline)
            self._buffer.check_open()
            with suppress(IndexError):  # another thread has taken the item
                return self._buffer.items.popleft()

    def wait_live(self, timeout: float | None = None) -> Self:
        """Wait until the node has started the stream, after which it misses no write or event. Consumes no item.

        Args:
            timeout: the maximum wait in seconds; None for no limit.

        Returns:
            This stream.

        Raises:
            TimeoutError: the stream did not start in time. It stays usable.
            EOFError: the stream was closed first.
            GossipError: the stream has failed.
        """
        self._buffer.wait(self._buffer.has_started, _deadline_after(timeout))
        self._buffer.check_live()
        return self

    def close(self) -> None:
        """Close the stream. Iteration stops, also in a thread that is waiting for an item."""
        self._buffer.close(wait=True)

    def __next__(self) -> T:
        if not self._buffer.is_closed:  # `read` would cost as much as decoding the item
            try:
                return self._buffer.items.popleft()
            except IndexError:
                pass
        return self._read_next()

    def _read_next(self) -> T:
        try:
            return self.read()
        except EOFError:
            raise StopIteration from None

    def send(self, value: None, /) -> T:  # noqa: ARG002  part of the generator protocol
        """Equivalent to `next`."""
        return next(self)

    def throw(self, error: Any, value: Any = None, traceback: Any = None, /) -> NoReturn:
        """Close the stream and raise the error, as a generator does."""
        self.close()
        raise _make_exception(error, value, traceback)

    def __enter__(self) -> Self:
        try:
            return self if self._buffer.buffering is Buffering.PAGES else self.wait_live()
        except BaseException:
            self.close()
            raise

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self, _is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not _is_finalizing():  # by then, Python may have cleared the globals of any module
            self._buffer.close(wait=False)


class AsyncResultStream[T](AsyncGenerator[T]):
    """The async iterator that watches, subscriptions and listings return. Use `async for`, or `read`.

    The stream connects on the first read. A read that times out or is cancelled loses nothing, and the next read
    continues. Any task or thread may close the stream.

    As an async context manager, it waits until a watch or subscription is live, and closes the stream on exit.
    """

    def __init__(self, source: AsyncGenerator[Iterable[T]], buffering: Buffering = Buffering.EVENTS) -> None:
        self._buffer = TaskBuffer(source, buffering)

    # Frameworks detect a stream with `inspect.isasyncgen`, which accepts only this type, and it cannot be subclassed.
    __class__ = AsyncGeneratorType  # type: ignore[assignment]  # `isinstance` accepts this type and the real one

    async def read(self, timeout: float | None = None) -> T:  # noqa: ASYNC109  the same signature as the blocking method
        """Return the next item, waiting for it if necessary.

        Args:
            timeout: the maximum wait in seconds; None for no limit.

        Raises:
            TimeoutError: no item arrived in time. The stream stays usable.
            EOFError: the stream is exhausted or closed.
            GossipError: the stream has failed. Every later read raises the error again.
        """
        deadline = _deadline_after(timeout)
        if not self._buffer.is_readable():
            await self._buffer.wait(self._buffer.is_readable, deadline)
        self._buffer.check_open()
        return self._buffer.items.popleft()

    async def wait_live(self, timeout: float | None = None) -> Self:  # noqa: ASYNC109  as above
        """Wait until the node has started the stream, after which it misses no write or event. Consumes no item.

        Args:
            timeout: the maximum wait in seconds; None for no limit.

        Returns:
            This stream.

        Raises:
            TimeoutError: the stream did not start in time. It stays usable.
            EOFError: the stream was closed first.
            GossipError: the stream has failed.
        """
        await self._buffer.wait(self._buffer.has_started, _deadline_after(timeout))
        self._buffer.check_live()
        return self

    def close(self) -> None:
        """Close the stream without waiting, from any thread. Iteration stops, also in a task that is waiting."""
        self._buffer.close()

    async def aclose(self) -> None:
        """Close the stream, and wait until its gRPC call is cancelled."""
        await self._buffer.aclose()

    async def __anext__(self) -> T:
        buffer = self._buffer
        if buffer.items and not buffer.is_closed:  # as in `ResultStream`
            return buffer.items.popleft()
        return await self._read_next()

    async def _read_next(self) -> T:
        try:
            return await self.read()
        except EOFError:
            raise StopAsyncIteration from None

    async def asend(self, value: None, /) -> T:  # noqa: ARG002  part of the generator protocol
        """Equivalent to `anext`."""
        return await anext(self)

    async def athrow(self, error: Any, value: Any = None, traceback: Any = None, /) -> NoReturn:
        """Close the stream and raise the error, as a generator does."""
        await self.aclose()
        raise _make_exception(error, value, traceback)

    async def __aenter__(self) -> Self:
        try:
            return self if self._buffer.buffering is Buffering.PAGES else await self.wait_live()
        except BaseException:
            self.close()
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def __del__(self, _is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not _is_finalizing():  # as in `ResultStream`
            self._buffer.abandon()


def _deadline_after(timeout: float | None) -> float | None:
    return None if timeout is None else time.monotonic() + checked.check_seconds("timeout", timeout)


def _make_exception(error: Any, value: Any, traceback: Any) -> BaseException:
    """Interpret the arguments of a generator's `throw`."""
    if isinstance(value, BaseException):
        return value.with_traceback(traceback)
    made: BaseException = error() if isinstance(error, type) else error
    return made.with_traceback(traceback)
