"""Runs the attempts of a blocking call, a future or a response stream, and presents them as one gRPC call."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Self

import grpc

from gossip_grpc.client.logs import client_log
from gossip_grpc.client.streaming.balancing.attempts import Attempts, Method, Wait
from gossip_grpc.client.streaming.balancing.blocking_waits import BlockingWaits, QueuedCall
from gossip_grpc.client.streaming.balancing.requests import BlockingRequests, Requests
from gossip_grpc.client.transport.pipeline.blocking_pipeline import GRPC_CHANNEL_MODULE
from gossip_grpc.process.runtime.process import current_process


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
        while True:
            if isinstance(step := attempts.next_step(), Wait):
                if attempts.time_remaining() == 0:
                    return attempts.start_placeholder(kind="unary_unary")  # raises DEADLINE_EXCEEDED
                waits.wait(step)
                if self._method.balancer.is_closed:
                    raise _make_closed_error(attempts)
                continue
            try:
                return attempts.start(step, form)
            except grpc.RpcError as error:
                if not (hasattr(error, "code") and _should_start_over(attempts, error)):
                    raise
            finally:
                attempts.return_lane()


def _should_start_over(attempts: Attempts, attempt: Any) -> bool:
    """Decide about an attempt that has ended. If it is the last one, complete its error message."""
    if (code := attempt.code()) is not grpc.StatusCode.UNAVAILABLE:
        return False
    if attempts.explanation is not None:
        with suppress(AttributeError):
            attempt._state.details = attempts.explanation  # noqa: SLF001  programs catch the class of gRPC's own error
    return attempts.on_failure(code, attempt.details())


def _make_closed_error(attempts: Attempts) -> Any:
    """Return the error that gRPC raises in a blocked caller when the channel is closed."""
    subchannel = attempts.method.balancer.connect("", ())
    with subchannel.channel:
        error = attempts.start_placeholder("future", "unary_unary", subchannel)
    error.code()
    with suppress(KeyError, AttributeError):
        return sys.modules[GRPC_CHANNEL_MODULE]._InactiveRpcError(error._state)  # noqa: SLF001  as above
    return error


class _Progress:
    """Takes a future or stream from attempt to attempt. gRPC's callbacks refer to this, and not to `BlockingCall`.

    gRPC's objects are used only without the lock, because a finalizer may want the lock while gRPC holds its own.

    Attributes:
        call: gRPC's call: the current attempt or the placeholder. Once `is_done` is set, it has the outcome.
    """

    def __init__(self, attempts: Attempts, waits: BlockingWaits, form: str) -> None:
        self.attempts = attempts
        self.call: Any = None
        self.is_done = False
        self.process = current_process()
        self.changed = threading.Condition(waits.lock)
        self._waits = waits
        self._form = form
        self._context = copy_context()  # for the interceptors of tracing libraries
        self._queued: QueuedCall | None = None
        self._callbacks: list[Callable[[], object]] = []
        self._is_waiting = self._is_cancelled = False

    def send(self) -> None:
        """Start the next attempt, or queue the call."""
        step = self.attempts.next_step()
        if not isinstance(step, Wait):
            attempt = self.attempts.start(step, self._form)
            is_call = hasattr(attempt, "add_done_callback")
            self._switch_to(attempt if is_call else _GeneratorAttempt(attempt, self.attempts))
            return
        if not self._is_waiting:
            self._switch_to(self.attempts.start_placeholder("future", "unary_unary"), is_placeholder=True)
        with self.changed:
            self._queued = None if self.is_done else self._waits.enqueue(step, self._resume)

    def _switch_to(self, call: Any, *, is_placeholder: bool = False) -> None:
        with self.changed:
            unwanted = call
            if not self.is_done:
                unwanted, self.call, self._is_waiting = self.call, call, is_placeholder
            is_cancelled = self._is_cancelled
            self.changed.notify_all()
        if unwanted is not None:
            unwanted.cancel()
        if is_cancelled:
            call.cancel()
        call.add_done_callback(lambda _: self._on_done(call))

    def _resume(self) -> None:
        """Send the call when its caller is no longer there to get an exception."""
        try:
            if not self.is_done:
                self._context.copy().run(self.send)
        except Exception:  # noqa: BLE001  from an interceptor, unless the call or the channel has just ended
            if not (self.is_done or self.attempts.method.balancer.is_closed):
                client_log.exception("cannot send a call that has waited for an instance")
                self.call.cancel()

    def _on_done(self, call: Any) -> None:
        """Start over, or run the application's callbacks, in the thread in which gRPC runs its own."""
        if call is not self.call:
            return
        if not self._is_cancelled and _should_start_over(self.attempts, call):
            self._resume()
        if not self._finish(call):
            return
        with self.changed:
            callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            try:
                callback()
            except Exception:  # noqa: BLE001  as in gRPC, the other callbacks still run
                client_log.exception("the callback of a call has failed")

    def _finish(self, call: Any) -> bool:
        """Make the outcome of gRPC's call final, unless another attempt has replaced that call."""
        with self.changed:
            if call is not self.call:
                return False
            self.is_done = True
            if self._queued is not None:
                self._waits.dequeue(self._queued)
            self.changed.notify_all()
        self.attempts.on_end()
        return True

    def cancel(self) -> bool:
        """Cancel the call, and return whether it was still running."""
        with self.changed:
            if self.is_done:
                return False
            call, self._is_cancelled = self.call, True
        if not call.cancel():
            return call is not self.call
        self._finish(call)
        return True

    def add_callback(self, callback: Callable[[], object]) -> bool:
        """Call a function at the end of the call. Return False instead if the call has ended."""
        with self.changed:
            if not self.is_done:
                self._callbacks.append(callback)
            return not self.is_done

    def wait_for_attempt(self, other_than: Any = None) -> Any:
        """Return the next attempt, or after the end of the call the gRPC call that has its outcome."""
        with self.changed:
            self.changed.wait_for(lambda: self.is_done or not (self._is_waiting or self.call is other_than))
            return self.call

    def wait_for_end(self, timeout: float | None = None) -> Any:
        """Return the gRPC call that has the outcome."""
        with self.changed:
            if not self.changed.wait_for(lambda: self.is_done, timeout):
                raise grpc.FutureTimeoutError
            return self.call

    def read(self) -> Any:
        """Return the next response of a stream."""
        attempt = self.wait_for_attempt()
        while True:
            try:
                response = next(attempt)
            except grpc.RpcError, StopIteration:
                if attempt.code() is not grpc.StatusCode.UNAVAILABLE:  # gRPC's callback may come much later
                    self._finish(attempt)
                if (following := self.wait_for_attempt(other_than=attempt)) is attempt:
                    raise
                attempt = following
            else:
                self.attempts.requests.commit()
                return response


class BlockingCall(grpc.RpcError, grpc.Call, grpc.Future):  # type: ignore[type-arg]  # not generic at run time
    """A future or a response stream. Like gRPC's own, it is also an exception, and dropping it cancels the call."""

    def __init__(self, progress: _Progress) -> None:
        super().__init__()
        self._progress = progress

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the response, and return it or raise the call's error."""
        return self._progress.wait_for_end(timeout).result()

    def exception(self, timeout: float | None = None) -> Any:
        """Wait for the end of the call, and return its error or None."""
        return self._progress.wait_for_end(timeout).exception()

    def traceback(self, timeout: float | None = None) -> Any:
        """Wait for the end of the call, and return the traceback of its error or None."""
        return self._progress.wait_for_end(timeout).traceback()

    def code(self) -> Any:
        """Wait for the end of the call, and return its status code."""
        return self._progress.wait_for_end().code()

    def details(self) -> Any:
        """Wait for the end of the call, and return the message of its status."""
        return self._progress.wait_for_end().details()

    def debug_error_string(self) -> Any:
        """Wait for the end of the call, and return gRPC's description of its error."""
        return self._progress.wait_for_end().debug_error_string()

    def trailing_metadata(self) -> Any:
        """Wait for the end of the call, and return the server's trailing metadata."""
        return self._progress.wait_for_end().trailing_metadata()

    def initial_metadata(self) -> Any:
        """Wait for the server's initial metadata, and return it."""
        attempt = self._progress.wait_for_attempt()
        while not (metadata := attempt.initial_metadata()) and attempt.done():
            if (following := self._progress.wait_for_attempt(other_than=attempt)) is attempt:
                break
            attempt = following
        return metadata

    def time_remaining(self) -> Any:
        """Return the seconds until the deadline, or None."""
        return self._progress.attempts.time_remaining()

    def cancel(self) -> bool:
        """Cancel the call, and return whether it was still running."""
        return self._progress.cancel()

    def close(self) -> None:
        """Cancel the call. Under OpenTelemetry, gRPC's response streams are generators, which end in this way."""
        self.cancel()

    def cancelled(self) -> bool:
        """Whether the application has cancelled the call."""
        return self._progress.is_done and bool(self._progress.call.cancelled())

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
        return self._progress.read()

    next = __next__

    def __repr__(self) -> str:
        return repr(self._progress.call) if self._progress.is_done else "<RPC in progress>"

    __str__ = __repr__

    def __del__(self, _is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # At exit and in a forked child, a thread that no longer runs may hold the lock.
        if not (self._progress.is_done or _is_finalizing()) and self._progress.process.is_current():
            self._progress.cancel()


class _GeneratorAttempt:
    """A response stream that an interceptor has replaced with a generator. Only reading it reveals its end."""

    def __init__(self, responses: Iterator[Any], attempts: Attempts) -> None:
        self._responses = responses
        self._attempts = attempts
        self._error: Any = None
        self._on_done: Callable[[object], None] | None = None

    def __next__(self) -> Any:
        if self._error is None:
            try:
                return next(self._responses)
            except Exception as error:  # noqa: BLE001  raised below
                self._end(error)
        raise self._error

    def _end(self, error: Any) -> None:
        if self._error is None:
            self._error = error
            self._report_end()

    def _report_end(self) -> None:
        if self._error is not None and (on_done := self._on_done) is not None:
            self._on_done = None
            on_done(self)

    def done(self) -> bool:
        return self._error is not None

    def code(self) -> Any:
        if isinstance(self._error, grpc.Call):
            return self._error.code()
        return grpc.StatusCode.OK if isinstance(self._error, StopIteration) else grpc.StatusCode.UNKNOWN

    def cancel(self) -> bool:
        if self.done():
            return False
        with suppress(ValueError, AttributeError):  # another thread is reading, or the iterator has no `close`
            self._responses.close()  # type: ignore[attr-defined]  # as said
        try:  # the generator has no status, and the callbacks must run in a thread of gRPC
            self._error = placeholder = self._attempts.start_placeholder("future", "unary_unary")
        except ValueError:  # the channel is closed
            self._end(StopIteration())
        else:
            placeholder.add_done_callback(lambda _: self._report_end())
            placeholder.cancel()
        return True

    def add_done_callback(self, callback: Callable[[object], None]) -> None:
        self._on_done = callback
        self._report_end()

    def __getattr__(self, name: str) -> Any:
        """Provide the other accessors of a call, such as `details`, which only a gRPC error has."""
        return getattr(self._error, name, lambda: None)
