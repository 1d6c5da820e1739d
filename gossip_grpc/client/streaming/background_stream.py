"""Keeps a stream open in the background, for a registration, a mirror or a service channel.

Errors are raised only during the start. After that the stream ends only if the application closes it or the node ends
it gracefully. Every other failure is retried.
"""

import asyncio
import logging
import threading
from abc import abstractmethod
from concurrent.futures import Future
from concurrent.futures import wait as wait_for_futures
from contextlib import aclosing, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import NoReturn, Self

from gossip_grpc.client.arguments import check_seconds
from gossip_grpc.client.calls import CancelToken, Stream, StreamHealth
from gossip_grpc.client.logs import log_visibly
from gossip_grpc.client.runners import AsyncStreamRunner, StreamRunner
from gossip_grpc.client.transport.backoff import add_jitter
from gossip_grpc.client.transport.connections import ClosedError
from gossip_grpc.client.transport.failover import REJECTED_BACKOFF
from gossip_grpc.errors import DeadlineError, UnavailableError
from gossip_grpc.process.runtime.fork_safety import use_threads
from gossip_grpc.process.runtime.green_threads import enable_gevent

RECONNECT_DELAY = 1.0
"""Maximum seconds before reconnecting after no node was available."""

START_TIMEOUT = 60.0
"""Seconds within which a node must accept or reject a new stream."""

UNSTARTED_WARNING_DELAY = 2.0
"""Seconds after which an asyncio stream that the application has neither started nor closed logs a warning."""

NOT_STARTED = "it has not been started; use it inside `async with`"
CONNECTING = "no node has responded yet"
CLOSED = "it is closed"
"""Values of `problem` before the stream has started, and after it is closed."""


type _Started = Future[None] | asyncio.Future[None]
"""Completes when the stream first works, or first fails."""

_WORKER_TASK: ContextVar[object] = ContextVar("holder", default=None)
"""The task that keeps a stream open. Tasks that its callbacks create inherit it, as with `asyncio.wait_for`."""


class BaseBackgroundStream[T]:
    """The state and the retry policy shared by blocking and asyncio background streams."""

    def __init__(self, description: str) -> None:
        self._description = description
        self._waiting = StreamHealth(description)
        self._is_closed = False
        self._max_start_wait: float | None = None

    def _allow_offline_start(self, wait: float | None) -> None:
        """Make the start wait at most this many seconds, and retry all errors instead of raising them."""
        self._max_start_wait = None if wait is None else check_seconds("wait", wait)
        if wait is not None:  # no error will tell the application
            self._waiting.log = log_visibly

    @property
    def problem(self) -> str | None:
        """Why the stream is not working, as readable text. None while it works."""
        return self._waiting.problem

    @abstractmethod
    def _new_stream(self) -> Stream[T]:
        """Return the operation that opens the stream from its beginning."""

    @abstractmethod
    def _apply_event(self, event: T) -> bool:
        """Apply an event, and update the reported problem. Return whether this event completes the start."""

    def _on_stopped(self) -> None:
        """Called when the stream will not be opened again."""

    def _prepare_stream(self, started: _Started) -> Stream[T]:
        """Return the next stream. A start that may be offline does not wait for retries while all nodes are down."""

        def start_offline(error: Exception) -> None:
            self._waiting.on_failure(error)
            if not started.done():
                started.set_result(None)

        return replace(self._new_stream(), on_unreachable=None if self._max_start_wait is None else start_offline)

    def _on_event(self, event: T, started: _Started) -> None:
        if self._apply_event(event) and not started.done():
            started.set_result(None)

    def _on_completed(self, started: _Started) -> None:
        self._on_end()
        if not started.done():  # the node has ended the stream without a response
            started.set_result(None)

    def _mark_closed(self) -> None:
        self._waiting.problem = CLOSED
        self._on_stopped()

    def _on_error(self, error: Exception, started: _Started, *, is_first: bool) -> float | None:
        """Return the seconds until the next attempt, or None if the start has failed or the client is closed."""
        is_over = isinstance(error, ClosedError) or (is_first and not started.done())
        if not started.done():
            started.set_exception(error)
        if is_over:
            self._waiting.problem = str(error)
            self._on_stopped()
            return None
        self._waiting.on_failure(error)
        return add_jitter(RECONNECT_DELAY if isinstance(error, UnavailableError) else REJECTED_BACKOFF)

    def _on_end(self) -> None:
        self._waiting.on_end("the node has closed the stream")

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"{self._description} cannot be passed to another process; pass the client, and create it there"
        )

    def _start_timeout_error(self) -> DeadlineError:
        return DeadlineError(f"no node has started the stream within {START_TIMEOUT:g} s: {self._description}")


class AsyncBackgroundStream[T](BaseBackgroundStream[T]):
    """A stream that a task keeps open inside `async with`."""

    def __init__(self, client: AsyncStreamRunner, description: str) -> None:
        super().__init__(description)
        self._client = client
        self._worker: asyncio.Task[None] | None = None
        self._notifying: set[object] = set()  # tasks that are running a callback, and continue after it
        self._waiting.problem = NOT_STARTED
        self._needs_start_warning = True
        self._warning_timer: asyncio.TimerHandle | None = None
        # Nothing reads a registration, a responder or a mirror with a callback, so these have no first use.
        with suppress(RuntimeError):  # there is no running loop
            loop = asyncio.get_running_loop()
            # unsupervised: it only logs, and belongs to the application's loop
            self._warning_timer = loop.call_later(UNSTARTED_WARNING_DELAY, self._warn_if_unstarted)

    def _cancel_start_warning(self) -> None:
        self._needs_start_warning = False
        if self._warning_timer is not None:
            self._warning_timer.cancel()

    def _warn_if_unstarted(self) -> None:
        """Warn once."""
        if self._needs_start_warning:
            self._cancel_start_warning()
            advice = "use it inside `async with`, or await its start()"
            log_visibly(logging.WARNING, "%s has not been started, and does nothing; %s", self._description, advice)

    async def start(self) -> None:
        """Start the stream, and wait until it works. `async with` calls this.

        Raises:
            GossipError: no node has accepted the stream.
        """
        self._cancel_start_warning()
        previous, self._is_closed = self._worker, False
        if previous is None and self._max_start_wait is not None:
            try:
                await asyncio.wait([self._start_in_background()], timeout=self._max_start_wait)
            except asyncio.CancelledError:
                await self.close()
                raise
            return
        started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        worker = asyncio.create_task(self._keep_open(started, is_first=previous is None))
        try:
            async with asyncio.timeout(START_TIMEOUT):
                await started
        except BaseException as error:
            if previous is None or not isinstance(error, Exception):  # otherwise the new task keeps retrying
                worker.cancel()
                if previous is None:
                    self._on_stopped()
                if isinstance(error, TimeoutError):
                    raise self._start_timeout_error() from None
                raise
        self._worker = worker
        if previous is not None:
            previous.cancel()
        if self._is_closed:  # another task has closed it in the meantime
            await self.close()

    def _start_in_background(self) -> asyncio.Future[None]:
        """Start without waiting. Every error is retried. The result completes with the first success or error."""
        started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        started.add_done_callback(asyncio.Future.exception)  # `problem` reports it, so asyncio need not
        self._waiting.problem = CONNECTING
        self._worker = asyncio.create_task(self._keep_open(started, is_first=False))
        return started

    async def close(self) -> None:
        """Close the stream. Closing it again does nothing. A callback that calls this runs to completion."""
        self._cancel_start_warning()
        worker, self._worker, self._is_closed = self._worker, None, True
        self._mark_closed()
        if worker is _WORKER_TASK.get() and worker in self._notifying:
            self._notifying.remove(worker)  # cancelling the task would cancel the caller
        elif worker is not None:
            worker.cancel()
            await asyncio.wait([worker])
            self._mark_closed()

    async def aclose(self) -> None:
        """Equivalent to `close`, for `contextlib.aclosing`."""
        await self.close()

    async def _notify_application(self) -> None:
        """Run the application's callbacks for the last event."""

    async def _run_callbacks(self) -> bool:
        """Run the callbacks. Return False if one of them has called `close`."""
        self._notifying.add(task := _WORKER_TASK.get())
        try:
            await self._notify_application()
            return task in self._notifying
        finally:
            self._notifying.discard(task)

    async def _keep_open(self, started: asyncio.Future[None], *, is_first: bool) -> None:
        _WORKER_TASK.set(asyncio.current_task())
        while True:
            try:
                async with aclosing(self._client.stream(self._prepare_stream(started))) as events:
                    async for event in events:
                        self._on_event(event, started)
                        if not await self._run_callbacks():
                            return
                self._on_completed(started)
                return
            except Exception as error:  # noqa: BLE001  the application still needs the stream, whatever the error
                delay = self._on_error(error, started, is_first=is_first)
            if delay is None:
                return
            await asyncio.sleep(delay)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class BackgroundStream[T](BaseBackgroundStream[T]):
    """A stream that a dedicated thread keeps open until `close` or the end of a `with` block."""

    def __init__(self, client: StreamRunner, description: str) -> None:
        super().__init__(description)
        self._client = client
        self._worker: tuple[CancelToken, threading.Thread] | None = None

    def close(self) -> None:
        """Close the stream. Closing it again does nothing."""
        worker, self._worker, self._is_closed = self._worker, None, True
        if worker is not None:
            _stop_worker(*worker)
        self._mark_closed()

    def _notify_application(self) -> None:
        """Run the application's callbacks for the last event."""

    def _start_first(self) -> None:
        """Start for the first time, offline if that is allowed."""
        if self._max_start_wait is None:
            self._start()
            return
        enable_gevent()
        use_threads(self._description)  # no retry could fix this
        try:
            wait_for_futures([self._start(wait=False)], self._max_start_wait)
        except BaseException:  # for example Ctrl-C
            self.close()
            raise

    def _start(self, *, wait: bool = True) -> Future[None]:
        """Start the stream. With `wait`, block until it works and raise any error; otherwise retry all errors."""
        previous = self._worker
        started: Future[None] = Future()
        ending = CancelToken()
        is_first = wait and previous is None
        if not wait:
            self._waiting.problem = self._waiting.problem or CONNECTING
        name = f"gossip-grpc: {self._description}"
        thread = threading.Thread(target=self._keep_open, args=(started, ending, is_first), name=name, daemon=True)
        thread.start()
        try:
            if wait:
                started.result(START_TIMEOUT)
        except BaseException as error:
            if previous is None or not isinstance(error, Exception):  # otherwise the new thread keeps retrying
                _stop_worker(ending, thread)
                if previous is None:
                    self._on_stopped()
                if isinstance(error, TimeoutError):
                    raise self._start_timeout_error() from None
                raise
        self._worker = ending, thread
        if previous is not None:
            _stop_worker(*previous)
        if self._is_closed:  # another thread has closed it in the meantime
            self.close()
        return started

    def _keep_open(self, started: Future[None], ending: CancelToken, is_first: bool) -> None:
        while True:
            try:
                for event in self._client.stream(self._prepare_stream(started), ending=ending):
                    if ending.is_set:
                        return
                    self._on_event(event, started)
                    self._notify_application()
                if not ending.is_set:
                    self._on_completed(started)
                return
            except Exception as error:  # noqa: BLE001  as above
                delay = None if ending.is_set else self._on_error(error, started, is_first=is_first)
            if delay is None:
                return
            ending.wait(delay)
            if ending.is_set:
                return

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _stop_worker(ending: CancelToken, thread: threading.Thread) -> None:
    """Cancel a thread's call, and wait briefly. The thread may take longer to exit while it is reconnecting."""
    ending.cancel()
    if thread is not threading.current_thread():
        thread.join(RECONNECT_DELAY)
