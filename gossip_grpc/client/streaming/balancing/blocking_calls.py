"""Runs the attempts of a blocking call, a future or a response stream, and presents them as one gRPC call."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Any, Self

import grpc

from gossip_grpc.client.logs import client_log
from gossip_grpc.client.streaming.balancing.attempts import CANCELLED, CHANNEL_CLOSED, Attempts, Method, Status, Wait
from gossip_grpc.client.streaming.balancing.blocking_waits import BlockingWaits, QueuedCall
from gossip_grpc.client.streaming.balancing.requests import BlockingRequests, Requests
from gossip_grpc.runtime.process import current_process

_NO_WAIT = Wait(None, 0.0)


class BlockingMethod:
    """The callable of a stub, for all four kinds of method.

    Args:
        admit_call: raises if the channel accepts no call, and otherwise returns its waits.
    """

    def __init__(self, method: Method, admit_call: Callable[[], BlockingWaits]) -> None:
        self._method = method
        self._admit_call = admit_call

    def __call__(self, *args: Any, **options: Any) -> Any:
        """Return the response, or the iterator of a response stream."""
        if self._method.kind.endswith("_stream"):
            return self._start("__call__", args, options)
        return self._run("__call__", args, options)

    def with_call(self, *args: Any, **options: Any) -> Any:
        """Return the response and the finished call."""
        return self._run("with_call", args, options)

    def future(self, *args: Any, **options: Any) -> Any:
        """Start the call, and return its future."""
        return self._start("future", args, options)

    def _plan_attempts(self, args: tuple[Any, ...], options: dict[str, Any]) -> Attempts:
        method, name = self._method, "request_iterator" if self._method.has_request_stream else "request"
        if not args and name not in options:
            raise TypeError(f"the argument {name!r} is missing")
        request = args[0] if args else options.pop(name)
        requests: Requests
        if method.has_request_stream:
            requests = BlockingRequests(request, method.serializer, method.balancer.config.retry_buffer_bytes)
        else:
            requests = method.keep_request(request)
        return Attempts(method, requests, *args[1:], **options)

    def _start(self, form: str, args: tuple[Any, ...], options: dict[str, Any]) -> BlockingCall:
        waits = self._admit_call()
        progress = _Progress(self._plan_attempts(args, options), waits, form)
        progress.send()
        return BlockingCall(progress)

    def _run(self, form: str, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        waits, attempts = self._admit_call(), self._plan_attempts(args, options)
        while not isinstance(step := attempts.next_step(), Status):
            if isinstance(step, Wait):
                waits.wait(step)
                continue
            try:
                response = attempts.start(step, form)
            except grpc.RpcError as error:
                if not (hasattr(error, "code") and _should_retry(attempts, error)):
                    raise
            else:
                attempts.on_end(grpc.StatusCode.OK)
                return response
        failed = _Progress(attempts, waits, form)
        failed.finish(step)
        raise BlockingCall(failed)


def _should_retry(attempts: Attempts, attempt: Any) -> bool:
    return attempts.may_retry(code := attempt.code()) and attempts.on_failure(
        code, attempt.details(), attempt.initial_metadata(), attempt.trailing_metadata()
    )


def _run_callbacks(callbacks: list[Callable[[], object]]) -> None:
    for callback in callbacks:
        try:
            callback()
        except Exception:  # noqa: BLE001  as in gRPC, the other callbacks still run
            client_log.exception("the callback of a call has failed")


class _Progress:
    """Takes a future or stream from attempt to attempt. gRPC's callbacks refer to this, and not to `BlockingCall`.

    gRPC's objects are used only without the lock, because a finalizer may want the lock while gRPC holds its own.

    Attributes:
        attempt: the current or last attempt; None while the call waits.
        status: the end of the call, unless that is the end of `attempt`.
    """

    def __init__(self, attempts: Attempts, waits: BlockingWaits, form: str) -> None:
        self.attempts = attempts
        self.attempt: Any = None
        self.status: Status | None = None
        self.is_done = False
        self.process = current_process()
        self.changed = threading.Condition(waits.lock)
        self._waits = waits
        self._form = form
        self._context = copy_context()  # for the interceptors of tracing libraries
        self._queued: QueuedCall | None = None
        self._callbacks: list[Callable[[], object]] = []
        self._is_reading = self._is_settling = False

    def send(self) -> None:
        """Start the next attempt, or queue the call."""
        step = self.attempts.next_step()
        if isinstance(step, Status):
            self.finish(step)
        elif isinstance(step, Wait):
            with self.changed:
                self._queued = None if self.is_done else self._waits.enqueue(step, self._send_later)
        else:
            attempt = self.attempts.start(step, self._form)
            if not hasattr(attempt, "add_done_callback"):
                attempt = _GeneratorAttempt(attempt)
            with self.changed:
                self.attempt, is_cancelled = attempt, self.is_done
                self.changed.notify_all()
            if is_cancelled:
                attempt.cancel()
            attempt.add_done_callback(lambda _: self._on_attempt_done(attempt))

    def _send_later(self) -> None:
        try:
            if not self.is_done:
                self._context.copy().run(self.send)
        except Exception as error:  # noqa: BLE001  such as invalid metadata; the caller is no longer there to get it
            is_closed = self.attempts.next_step() is CHANNEL_CLOSED
            self.finish(CHANNEL_CLOSED if is_closed else Status(grpc.StatusCode.INTERNAL, f"cannot send: {error!r}"))

    def _on_attempt_done(self, attempt: Any) -> None:
        if self.attempts.may_retry(attempt.code()):
            # The decision needs the initial metadata, which this thread of gRPC may still have to deliver.
            self._waits.enqueue(_NO_WAIT, partial(self._settle, attempt))
        else:
            self._settle(attempt)

    def _settle(self, attempt: Any) -> None:
        """Retry or finish after an attempt has ended. A reader does that itself, because it may have got a response."""
        with self.changed:
            if self.attempt is not attempt or self.is_done or self._is_reading or self._is_settling:
                return
            self._is_settling = True
        if not _should_retry(self.attempts, attempt):
            self.finish(None)
            return
        with self.changed:
            self.attempt, self._is_settling = None, False
        self._send_later()

    def finish(self, status: Status | None, *, defers_callbacks: bool = False) -> bool:
        """End the call, and return whether it was still running."""
        with self.changed:
            if self.is_done:
                return False
            self.status, self.is_done, attempt = status, True, self.attempt
            callbacks, self._callbacks = self._callbacks, []
            if self._queued is not None:
                self._waits.dequeue(self._queued)
            self.changed.notify_all()
        if status is not None and attempt is not None:
            run_callbacks = partial(_run_callbacks, callbacks)
            if callbacks and isinstance(attempt, grpc.Call) and attempt.add_callback(run_callbacks):
                callbacks = []  # gRPC's thread runs them
            attempt.cancel()
        self.attempts.on_end(attempt.code() if status is None else status.code)
        if defers_callbacks and callbacks:
            with suppress(RuntimeError):  # no thread can start while the interpreter exits
                self._waits.enqueue(_NO_WAIT, partial(_run_callbacks, callbacks))
                return True
        _run_callbacks(callbacks)
        return True

    def add_callback(self, callback: Callable[[], object]) -> bool:
        """Call a function at the end of the call. Return False instead if the call has ended."""
        with self.changed:
            if not self.is_done:
                self._callbacks.append(callback)
            return not self.is_done

    def wait_for_attempt(self, other_than: Any = None) -> Any:
        """Return the next attempt that may still be running. After the end of the call, return its last one or None."""
        with self.changed:
            self.changed.wait_for(
                lambda: self.is_done or not (self._is_settling or self.attempt is None or self.attempt is other_than)
            )
            return self.attempt

    def read(self) -> Any:
        """Return the next response of a stream, or the call's status if that did not come from an attempt."""
        attempt = None
        while True:
            with self.changed:
                attempt = self.wait_for_attempt(other_than=attempt)
                if self.status is not None:
                    return self.status
                self._is_reading, is_last = True, self.is_done
            try:
                response = next(attempt)
                self.attempts.requests.commit()
            except grpc.RpcError:
                if is_last:
                    raise
            else:
                return response
            finally:
                self._is_reading = False
                if attempt.done():
                    self._settle(attempt)


class BlockingCall(grpc.RpcError, grpc.Call, grpc.Future):  # type: ignore[type-arg]  # not generic at run time
    """A future or a response stream. Like gRPC's own, it is also an exception, and dropping it cancels the call."""

    def __init__(self, progress: _Progress) -> None:
        super().__init__()
        self._progress = progress

    def _wait_for_end(self, timeout: float | None = None) -> Status | None:
        progress = self._progress
        with progress.changed:
            if not progress.changed.wait_for(lambda: progress.is_done, timeout):
                raise grpc.FutureTimeoutError
        return progress.status

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the response, and return it or raise the call's error."""
        if (error := self.exception(timeout)) is self:
            raise error
        return self._progress.attempt.result()

    def exception(self, timeout: float | None = None) -> Any:
        """Wait for the end of the call, and return its error or None."""
        if (status := self._wait_for_end(timeout)) is CANCELLED:
            raise grpc.FutureCancelledError
        return self._progress.attempt.exception() if status is None else self

    def traceback(self, timeout: float | None = None) -> TracebackType | None:
        """Wait for the end of the call, and return the traceback of its error or None."""
        if (error := self.exception(timeout)) is None:
            return None
        try:
            raise error  # only raising creates a traceback
        except Exception as raised:  # noqa: BLE001  an interceptor may have failed
            return raised.__traceback__

    def code(self) -> Any:
        """Wait for the end of the call, and return its status code."""
        return status.code if (status := self._wait_for_end()) else self._progress.attempt.code()

    def details(self) -> Any:
        """Wait for the end of the call, and return the message of its status."""
        return status.details if (status := self._wait_for_end()) else self._progress.attempt.details()

    def debug_error_string(self) -> Any:
        """Wait for the end of the call, and return gRPC's description of its error."""
        return status.details if (status := self._wait_for_end()) else self._progress.attempt.debug_error_string()

    def trailing_metadata(self) -> Any:
        """Wait for the end of the call, and return the server's trailing metadata."""
        return () if self._wait_for_end() else self._progress.attempt.trailing_metadata()

    def initial_metadata(self) -> Any:
        """Wait for the server's initial metadata, and return it."""
        attempt = None
        while (following := self._progress.wait_for_attempt(other_than=attempt)) is not None:
            metadata = following.initial_metadata()
            if metadata or following is attempt or not following.done():
                return metadata
            attempt = following
        return ()

    def time_remaining(self) -> Any:
        """Return the seconds until the deadline, or None."""
        return self._progress.attempts.time_remaining()

    def cancel(self) -> bool:
        """Cancel the call, and return whether it was still running."""
        # As in gRPC, another thread runs the callbacks, because they may need a lock that the caller holds.
        return self._progress.finish(CANCELLED, defers_callbacks=True)

    def close(self) -> None:
        """Cancel the call. Under OpenTelemetry, gRPC's response streams are generators, which end in this way."""
        self.cancel()

    def cancelled(self) -> bool:
        """Whether the application has cancelled the call."""
        return self._progress.status is CANCELLED

    def done(self) -> bool:
        """Whether the call has ended."""
        return self._progress.is_done

    def running(self) -> bool:
        """Whether the call has not ended yet."""
        return not self._progress.is_done

    is_active = running

    def add_callback(self, callback: Callable[[], None]) -> bool:
        """Call a function at the end of the call. Return False instead if the call has ended."""
        return self._progress.add_callback(callback)

    def add_done_callback(self, fn: Callable[[Any], None]) -> None:
        """Pass this object to a function at the end of the call, or at once if the call has ended."""
        if not self._progress.add_callback(partial(fn, self)):
            fn(self)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if isinstance(response := self._progress.read(), Status):
            raise self
        return response

    next = __next__

    def __repr__(self) -> str:
        if (status := self._progress.status) is not None:
            return f'<RPC that terminated with:\n\tstatus = {status.code}\n\tdetails = "{status.details}"\n>'
        return repr(self._progress.attempt) if self._progress.is_done else "<RPC in progress>"

    __str__ = __repr__

    def __del__(self, _is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # At exit and in a forked child, a thread that no longer runs may hold the lock.
        if not (self._progress.is_done or _is_finalizing()) and self._progress.process.is_current():
            self._progress.finish(CANCELLED)  # a finalizer cannot safely start a thread


class _GeneratorAttempt:
    """A response stream that an interceptor has replaced with a generator. Only reading it reveals its end."""

    def __init__(self, responses: Iterator[Any]) -> None:
        self._responses = responses
        self._error: Any = None
        self._is_done = False

    def __next__(self) -> Any:
        if self._error is not None:
            raise self._error
        try:
            return next(self._responses)
        except Exception as error:
            self._error, self._is_done = error, True
            raise

    def done(self) -> bool:
        return self._is_done

    def code(self) -> Any:
        if isinstance(self._error, grpc.Call):
            return self._error.code()
        return grpc.StatusCode.OK if isinstance(self._error, StopIteration) else grpc.StatusCode.UNKNOWN

    def cancel(self) -> None:
        with suppress(ValueError, AttributeError):  # another thread is reading, or the iterator has no `close`
            self._responses.close()  # type: ignore[attr-defined]  # as said

    def add_done_callback(self, _: object) -> None:
        """Do nothing, because the reader settles the attempt."""

    def __getattr__(self, name: str) -> Any:
        """Provide the other accessors of a call, such as `details`, which only a gRPC error has."""
        return getattr(self._error, name, lambda: None)
