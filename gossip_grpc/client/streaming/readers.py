"""The stream objects that watches, subscriptions and listings return.

An exception inside a generator ends it, so a timeout or a cancellation must never reach the generator that talks to the
node. A worker (a thread or a task) therefore advances that generator on demand and fills a buffer, and readers wait
only for the buffer. The worker does not refer to the stream object, so dropping the object closes the stream.
"""

import asyncio
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Generator, Iterable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import Empty, SimpleQueue
from types import AsyncGeneratorType
from typing import Any, NoReturn, Self

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import CancelToken
from gossip_grpc.common.platforms.waits import wait_for_item
from gossip_grpc.errors import GossipError
from gossip_grpc.process.runtime.fork_safety import use_threads
from gossip_grpc.process.runtime.green_threads import create_queue
from gossip_grpc.process.runtime.process import current_process

MAX_READ_AHEAD = 100
"""Maximum items that a worker buffers before a woken reader runs. The source already had them in memory."""

WORKER_IDLE_TIMEOUT = 1.0
"""Seconds without a read after which a worker thread exits. The next read starts another one."""

CLOSE_TIMEOUT = 0.5
"""Seconds that `close` waits for a worker thread, which may be in a backoff or in a call with its own deadline."""


class _ReadBuffer[T]:
    """The state that readers and the worker share. It has no lock, because a signal handler may close the stream.

    Attributes:
        waiters: one function for each waiting reader, which wakes it.
        is_requested: whether a reader has asked for an item. It stays set after a timeout, so that polling works.
        is_finished: whether the source has ended, with `error` if it failed.
        batches: the number of batches received.
    """

    def __init__(self, *, is_listing: bool) -> None:
        self.items: deque[T] = deque()
        self.waiters: set[Callable[[], object]] = set()
        self.error: Exception | None = None
        self.is_listing = is_listing
        self.is_requested = self.is_live = self.is_finished = self.is_closed = False
        self.batches = 0

    def keep_only_latest(self) -> None:
        """Let each item replace the previous one. From the first read on, the worker then follows the source."""
        self.items = deque(maxlen=1)

    def needs_items(self) -> bool:
        if self.items.maxlen and self.batches:
            return not (self.is_finished or self.is_closed)
        limit = 1 if self.is_listing else MAX_READ_AHEAD
        is_wanted = self.is_requested or bool(self.waiters)
        return is_wanted and len(self.items) < limit and not (self.is_finished or self.is_closed)

    def is_readable(self) -> bool:
        return bool(self.items) or self.is_finished or self.is_closed

    def has_started(self) -> bool:
        return self.is_live or self.is_finished or self.is_closed

    def add(self, batch: Iterable[T]) -> None:
        self.batches += 1
        added = list(batch)
        self.items.extend(added)
        last: Any = added[-1] if added else None
        # A node that is still syncing sends SYNC before it starts the stream.
        self.is_live = self.is_live or getattr(last, "kind", "") != "sync" or bool(last.token)
        self.is_requested = False
        self.wake_readers()

    def finish(self, error: Exception | None = None) -> None:
        self.error = self.error or error
        self.is_finished = True
        self.wake_readers()

    def wake_readers(self) -> None:
        for wake in self.waiters.copy():
            wake()

    def check_open(self) -> None:
        """Raise EOFError or the source's error if no item will follow."""
        if self.is_closed:
            raise EOFError("the stream is closed")
        if self.is_finished and not self.items:
            # Every later read raises the error again, so that a failed stream never looks complete.
            raise self.error or EOFError("the stream has ended")

    def check_live(self) -> None:
        if not self.is_live and self.is_closed:
            raise EOFError("the stream is closed")
        if not self.is_live and self.error is not None:
            raise self.error


class _ThreadBuffer[T](_ReadBuffer[T]):
    """Advances a blocking source in a thread."""

    def __init__(self, source: Generator[Iterable[T]], ending: CancelToken, *, is_listing: bool) -> None:
        super().__init__(is_listing=is_listing)
        self._source = source
        self._ending = ending
        self._is_fetching = False
        self._reset_worker()

    def _reset_worker(self) -> None:
        self._running = threading.Lock()  # held by the worker; never acquired with blocking
        self._requests: SimpleQueue[None] = create_queue()
        self._released = CancelToken()
        self._process = current_process()

    def wait(self, condition: Callable[[], bool], deadline: float | None) -> None:
        woken: SimpleQueue[None] = create_queue()
        wake = partial(woken.put, None)
        try:
            self.waiters.add(wake)
            while not condition():
                self._request_items()
                if not condition():
                    wait_for_item(woken, None if deadline is None else max(deadline - time.monotonic(), 0))
        except Empty:
            raise _timeout_error() from None
        finally:
            self.waiters.discard(wake)

    def close(self, *, wait: bool) -> None:
        self.is_closed = True
        self.wake_readers()
        self._ending.cancel()
        self._requests.put(None)
        self._run_worker()  # releases the source here, unless a worker is running
        if wait and not self.is_listing and self._process.is_current():
            self._released.wait(CLOSE_TIMEOUT)

    def _request_items(self) -> None:
        if not self._process.is_current():  # a fork copies the stream, but not its worker
            self._reset_worker()
            if self._is_fetching:
                self.finish(GossipError("this stream belongs to the parent process; open a new one after the fork"))
        self.is_requested = True
        if self._requests.empty():
            self._requests.put(None)
        if self._running.locked():
            return
        try:
            use_threads("a stream")
            threading.Thread(
                target=copy_context().run, args=[self._run_worker], name="gossip-grpc stream", daemon=True
            ).start()
        except GossipError, RuntimeError:
            # Threads are green, or the interpreter is shutting down. Listings work without a thread.
            self._fetch_batch()

    def _has_work(self) -> bool:
        return self.needs_items() or (self.is_closed and not self.is_finished)

    def _run_worker(self) -> None:
        # The outer loop catches a request that arrives while the worker is exiting.
        while self._has_work() and self._running.acquire(blocking=False):
            try:
                while not self.is_finished:
                    if self.is_closed:
                        self._source.close()
                        self._finish_and_release()
                    elif self.needs_items():
                        self._fetch_batch()
                    else:
                        self._requests.get(timeout=WORKER_IDLE_TIMEOUT)
            except Empty:
                pass
            finally:
                self._running.release()

    def _fetch_batch(self) -> None:
        self._is_fetching = True
        try:
            batch = next(self._source)
        except StopIteration:
            self._finish_and_release()
        except Exception as error:  # noqa: BLE001  the reader raises it
            self._finish_and_release(error)
        except BaseException:
            self._finish_and_release(GossipError("the stream was interrupted; open a new one"))
            raise
        else:
            self._is_fetching = False
            self.add(batch)

    def _finish_and_release(self, error: Exception | None = None) -> None:
        self.finish(error)
        self._released.cancel()


class ResultStream[T](Generator[T]):
    """The iterator that watches, subscriptions and listings return. Loop over it, or call `read` with a timeout.

    The stream connects on the first read. A read that times out or is interrupted loses nothing, and the next read
    continues. Any thread may close the stream.

    As a context manager, it waits until a watch or subscription is live, and closes the stream on exit.
    """

    def __init__(self, source: Generator[Iterable[T]], ending: CancelToken, *, is_listing: bool = False) -> None:
        self._buffer = _ThreadBuffer(source, ending, is_listing=is_listing)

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
        buffer = self._buffer
        if not (buffer.items.maxlen or buffer.is_closed):  # `read` would cost as much as decoding the item
            try:
                return buffer.items.popleft()
            except IndexError:
                pass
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
            return self if self._buffer.is_listing else self.wait_live()
        except BaseException:
            self.close()
            raise

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self, _is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not _is_finalizing():  # by then, Python may have cleared the globals of any module
            self._buffer.close(wait=False)


class _TaskBuffer[T](_ReadBuffer[T]):
    """Advances an asynchronous source in a task."""

    def __init__(self, source: AsyncGenerator[Iterable[T]], *, is_listing: bool) -> None:
        super().__init__(is_listing=is_listing)
        self._source = source
        self._loop: asyncio.AbstractEventLoop | None = None
        self._fetching: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None

    async def wait(self, condition: Callable[[], bool], deadline: float | None) -> None:
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        woken = asyncio.Event()
        try:
            self.waiters.add(woken.set)
            async with asyncio.timeout(None if deadline is None else deadline - time.monotonic()):
                while not condition():
                    if self._loop is not loop:
                        raise GossipError("this stream was first read in another event loop; open a new one here")
                    self.is_requested = True
                    if self._fetching is None or self._fetching.done():
                        self._fetching = loop.create_task(self._fetch_batches())
                    woken.clear()
                    await woken.wait()
        except TimeoutError:
            raise _timeout_error() from None
        finally:
            self.waiters.discard(woken.set)

    def close(self) -> None:
        self.is_closed = True
        self._call_soon(self._start_closing)

    async def aclose(self) -> None:
        if self._loop is asyncio.get_running_loop():
            self.is_closed = True
            await asyncio.shield(self._start_closing())
        else:
            self.close()

    def abandon(self) -> None:
        """Stop the worker. The event loop then finalizes the source, like any asynchronous generator."""
        if self._fetching is not None and not self._fetching.done():
            self._call_soon(self._fetching.cancel)

    def _call_soon(self, function: Callable[[], object]) -> None:
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop is closed, and the source with it
                self._loop.call_soon_threadsafe(function)

    def _start_closing(self) -> asyncio.Task[None]:
        self.wake_readers()
        self._closing = self._closing or asyncio.create_task(self._close_source())
        return self._closing

    async def _close_source(self) -> None:
        if self._fetching is not None and self._fetching.cancel():
            await asyncio.wait([self._fetching])
        await self._source.aclose()

    async def _fetch_batches(self) -> None:
        try:
            while self.needs_items():
                self.add(await anext(self._source))
        except StopAsyncIteration:
            self.finish()
        except Exception as error:  # noqa: BLE001  the reader raises it
            self.finish(error)
        except asyncio.CancelledError:
            self.finish(GossipError("the task behind this stream was cancelled; open a new stream"))
            raise


class AsyncResultStream[T](AsyncGenerator[T]):
    """The async iterator that watches, subscriptions and listings return. Use `async for`, or `read`.

    The stream connects on the first read. A read that times out or is cancelled loses nothing, and the next read
    continues. Any task or thread may close the stream.

    As an async context manager, it waits until a watch or subscription is live, and closes the stream on exit.
    """

    def __init__(self, source: AsyncGenerator[Iterable[T]], *, is_listing: bool = False) -> None:
        self._buffer = _TaskBuffer(source, is_listing=is_listing)

    # Frameworks detect a stream with `inspect.isasyncgen`.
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
        if buffer.items and not (buffer.items.maxlen or buffer.is_closed):  # as in `ResultStream`
            return buffer.items.popleft()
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
            return self if self._buffer.is_listing else await self.wait_live()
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


def _timeout_error() -> TimeoutError:
    return TimeoutError("nothing arrived within the timeout; the stream is still open")


def _make_exception(error: Any, value: Any, traceback: Any) -> BaseException:
    made: BaseException = value if isinstance(value, BaseException) else error() if isinstance(error, type) else error
    return made.with_traceback(traceback)
