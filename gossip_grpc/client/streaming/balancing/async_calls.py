"""Runs the attempts of an asyncio call in a task, and presents them as one gRPC call."""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Generator, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import grpc
import grpc.aio

from gossip_grpc.client.streaming.balancing.attempts import CANCELLED, Attempts, Method, Status, Wait
from gossip_grpc.client.streaming.balancing.balancer import Balancer
from gossip_grpc.client.streaming.balancing.requests import AsyncRequests, Requests
from gossip_grpc.client.streaming.balancing.subchannels import Subchannel


class _Signal:
    """Wakes the tasks that wait for the next change of some state."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        self._event.set()
        self._event.clear()

    async def wait(self) -> None:
        await self._event.wait()


class AsyncWaits:
    """Lets the calls and observers of an asyncio service channel wait for its state to change.

    Attributes:
        calls: the unfinished calls.
    """

    def __init__(self, balancer: Balancer[Subchannel]) -> None:
        self.calls: set[_Progress] = set()
        self.loop: asyncio.AbstractEventLoop
        self._balancer = balancer
        self._changed = _Signal()
        self._watches: dict[Subchannel, asyncio.Task[None]] = {}

    def on_subchannels_changed(self) -> None:
        """Watch the current subchannels, and make all waiting tasks read the state again."""
        previous = self._watches
        self._watches = {
            one: previous.pop(one) if one in previous else self.loop.create_task(self._watch(one))
            for one in self._balancer.list_subchannels()
        }
        for watch in previous.values():
            watch.cancel()
        self._changed.notify()

    async def _watch(self, subchannel: Subchannel) -> None:
        while True:
            state = subchannel.read_state()
            self._changed.notify()
            await subchannel.channel.wait_for_state_change(state)

    async def wait(self, wait: Wait) -> None:
        """Wait until the wait is over. It may end early, so the caller must check its condition again."""
        if wait.is_over(self._balancer.read_state()):
            return
        timeout = min(wait.until - time.monotonic(), self._balancer.seconds_until_expiry())
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout == math.inf else timeout):
                await self._changed.wait()

    async def close(self, grace: float | None) -> None:
        """Cancel the calls in progress after `grace` seconds, and close the subchannels."""
        try:
            if grace and self.calls:
                await asyncio.wait([call.task for call in self.calls], timeout=grace)
        finally:
            for call in list(self.calls):
                call.cancel()
            for subchannel in self._balancer.close():
                await subchannel.channel.close()


class _KeptStatus:
    """Wraps gRPC's private call object, so that a request stream keeps the status on which a retry depends.

    If a call ends during a write, grpc.aio replaces its status with INTERNAL (grpcio 1.66 to 1.86).
    """

    def __init__(self, call: Any) -> None:
        self._call = call

    def set_internal_error(self, _: str) -> None:
        """Do nothing. gRPC then waits for the real status."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)


class _Progress:
    """Takes a call from attempt to attempt. The task refers to this object, and not to the application's.

    Attributes:
        attempt: the current or last attempt; None while the call waits.
        status: the end of the call, unless that is the end of `attempt`.
    """

    def __init__(self, attempts: Attempts, waits: AsyncWaits) -> None:
        self.attempts = attempts
        self.attempt: Any = None
        self.status: Status | None = None
        self.is_done = False
        self.callbacks: list[Callable[[], object]] = []
        self._waits = waits
        self._changed = _Signal()
        self._is_reading = False
        step = attempts.next_step()
        if isinstance(step, Subchannel):  # here, so that invalid arguments raise in the caller
            self._start_attempt(step)
        self.task = waits.loop.create_task(self._run(None if isinstance(step, Subchannel) else step))
        self.task.add_done_callback(lambda _: self.cancel())  # the end of `asyncio.run` cancels all tasks
        waits.calls.add(self)

    def _start_attempt(self, subchannel: Subchannel) -> None:
        self.attempt = attempt = self.attempts.start(subchannel)
        if isinstance(self.attempts.requests, AsyncRequests) and hasattr(attempt, "_cython_call"):
            attempt._cython_call = _KeptStatus(attempt._cython_call)  # noqa: SLF001  no public API has that status
        self._changed.notify()

    async def _run(self, step: Subchannel | Wait | Status | None) -> None:
        code = None
        try:
            while not isinstance(step, Status):
                if isinstance(step, Wait):
                    await self._waits.wait(step)
                else:
                    if step is not None:
                        self._start_attempt(step)
                    if isinstance(self.attempt, Awaitable):  # after an error in sending, no status ever arrives
                        with suppress(grpc.RpcError):
                            await self.attempt
                    code = await self.attempt.code()
                    if not (self.attempts.may_retry(code) and await self._should_retry(code)):
                        break
                    self.attempt = None
                step = self.attempts.next_step()
        except Exception as error:  # noqa: BLE001  from invalid arguments, or from an interceptor
            if self.attempt is None:
                step = Status(grpc.StatusCode.INTERNAL, f"cannot send: {error!r}")
            else:
                self.attempt.cancel()  # gives the attempt a status; awaiting it still raises the error
        self._finish(step if isinstance(step, Status) else None, code)

    async def _should_retry(self, code: grpc.StatusCode) -> bool:
        attempt = self.attempt
        result = await attempt.details(), await attempt.initial_metadata(), await attempt.trailing_metadata()
        while self._is_reading:  # the reader may have got a response
            await self._changed.wait()
        return self.attempts.on_failure(code, *result)

    def _finish(self, status: Status | None, code: grpc.StatusCode | None) -> None:
        self.status, self.is_done = status, True
        self.attempts.on_end(code)
        self._waits.calls.discard(self)
        self._changed.notify()
        callbacks, self.callbacks = self.callbacks, []
        for callback in callbacks:
            try:
                callback()
            except Exception as error:  # noqa: BLE001  the other callbacks must still run
                self._waits.loop.call_exception_handler({"message": "error in a call's callback", "exception": error})

    def cancel(self) -> bool:
        """Cancel the call, and return whether it was still running."""
        if self.is_done or self._waits.loop.is_closed():
            return False
        self.task.cancel()
        if self.attempt is not None:
            self.attempt.cancel()
        if isinstance(self.attempts.requests, AsyncRequests):
            self.attempts.requests.cancel_read()
        self._finish(CANCELLED, None)
        return True

    async def wait_for_end(self) -> Status | None:
        """Wait for the end of the call, and return `status`."""
        while not self.is_done:
            await self._changed.wait()
        return self.status

    async def wait_for_attempt(self, other_than: Any = None) -> Any:
        """Return the next attempt. After the end of the call, return its last one or None."""
        while not self.is_done and (self.attempt is None or self.attempt is other_than):
            await self._changed.wait()
        return self.attempt

    def raise_own_status(self) -> None:
        """Raise the call's error, unless the call ends as its attempt does."""
        if self.status is CANCELLED:
            raise asyncio.CancelledError
        if (status := self.status) is not None:
            raise grpc.aio.AioRpcError(status.code, grpc.aio.Metadata(), grpc.aio.Metadata(), status.details)

    async def read(self) -> Any:
        """Return the next response of a stream, or EOF."""
        attempt = None
        while True:
            attempt = await self.wait_for_attempt(other_than=attempt)
            self.raise_own_status()
            self._is_reading = True
            try:
                response = await anext(aiter(attempt), grpc.aio.EOF)
                self.attempts.requests.commit()
                if response is not grpc.aio.EOF:
                    return response
            except grpc.RpcError:
                pass  # the next attempt follows, or the status below is this error
            finally:
                self._is_reading = False
                self._changed.notify()
            if await self.wait_for_attempt(other_than=attempt) is attempt:
                await self.raise_for_status()
                return grpc.aio.EOF

    async def raise_for_status(self) -> None:
        """Raise the error of a finished call, if it has one."""
        self.raise_own_status()
        attempt = self.attempt
        if (code := await attempt.code()) is not grpc.StatusCode.OK:
            metadata = await attempt.initial_metadata(), await attempt.trailing_metadata()
            raise grpc.aio.AioRpcError(code, *metadata, await attempt.details(), await attempt.debug_error_string())


class _Writes:
    """Turns the calls of `write` into a request iterator, because another attempt must be able to replay them."""

    def __init__(self) -> None:
        self.is_closed = False
        self._requests: deque[Any] = deque()
        self._written = self._taken = self._sent = 0
        self._changed = _Signal()

    async def write(self, request: Any, is_done: Callable[[], bool]) -> bool:
        """Return True once the request is sent, or False if the call ends first."""
        self._requests.append(request)
        self._written = number = self._written + 1
        self._changed.notify()
        while self._sent < number and not is_done():
            await self._changed.wait()
        return self._sent >= number

    def close(self) -> None:
        self.is_closed = True
        self._changed.notify()

    def __aiter__(self) -> _Writes:
        return self

    async def __anext__(self) -> Any:
        self._sent = self._taken  # gRPC asks for a request after it has sent the last one
        self._changed.notify()
        while not self._requests:
            if self.is_closed:
                raise StopAsyncIteration
            await self._changed.wait()
        self._taken += 1
        return self._requests.popleft()


class _Call(grpc.aio.Call):
    """The methods that all kinds of call have."""

    _progress: _Progress

    def __init__(self, method: Method, waits: AsyncWaits, request: Any, options: dict[str, Any]) -> None:
        self._progress = _Progress(Attempts(method, self._keep_requests(method, request), **options), waits)

    def _keep_requests(self, method: Method, request: Any) -> Requests:
        return method.keep_request(request)

    def cancel(self) -> bool:
        return self._progress.cancel()

    def cancelled(self) -> bool:
        progress = self._progress
        return progress.status is CANCELLED if progress.status else progress.is_done and progress.attempt.cancelled()

    def done(self) -> bool:
        return self._progress.is_done

    def time_remaining(self) -> float | None:
        return self._progress.attempts.time_remaining()

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        if self._progress.is_done:
            callback(self)
        else:
            self._progress.callbacks.append(partial(callback, self))

    async def code(self) -> Any:
        status = await self._progress.wait_for_end()
        return status.code if status else await self._progress.attempt.code()

    async def details(self) -> Any:
        status = await self._progress.wait_for_end()
        return status.details if status else await self._progress.attempt.details()

    async def debug_error_string(self) -> Any:
        status = await self._progress.wait_for_end()
        return status.details if status else await self._progress.attempt.debug_error_string()

    async def trailing_metadata(self) -> Any:
        status = await self._progress.wait_for_end()
        return grpc.aio.Metadata() if status else await self._progress.attempt.trailing_metadata()

    async def initial_metadata(self) -> Any:
        attempt = None
        while (following := await self._progress.wait_for_attempt(other_than=attempt)) is not None:
            metadata = await following.initial_metadata()
            if metadata or following is attempt or not following.done():
                return metadata
            attempt = following
        return grpc.aio.Metadata()

    async def wait_for_connection(self) -> None:
        attempt = None
        while (following := await self._progress.wait_for_attempt(other_than=attempt)) is not attempt:
            self._progress.raise_own_status()
            with suppress(grpc.RpcError):
                await following.wait_for_connection()
                return
            attempt = following
        await self._progress.raise_for_status()

    async def _cancel_with_caller(self, operation: Any) -> Any:
        """Await an operation. As in gRPC, cancelling the task that waits for it cancels the call."""
        try:
            return await operation
        except asyncio.CancelledError:
            self.cancel()
            raise

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._progress.status or self._progress.attempt or 'waiting for an instance'}>"


class _UnaryResponse(_Call):
    def __await__(self) -> Generator[Any, None, Any]:
        return self._wait_for_response().__await__()

    async def _wait_for_response(self) -> Any:
        await self._cancel_with_caller(self._progress.wait_for_end())
        self._progress.raise_own_status()
        return await self._progress.attempt


class _StreamResponse(_Call):
    async def __aiter__(self) -> AsyncIterator[Any]:
        while (response := await self.read()) is not grpc.aio.EOF:
            yield response

    async def read(self) -> Any:
        return await self._cancel_with_caller(self._progress.read())

    def __del__(self, _is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not _is_finalizing() and hasattr(self, "_progress"):
            self._progress.cancel()


class _StreamRequest(_Call):
    def __init__(self, method: Method, waits: AsyncWaits, request: Any, options: dict[str, Any]) -> None:
        self._writes = _Writes() if request is None else None
        self._has_serializer = method.serializer is not None
        super().__init__(method, waits, request, options)
        if self._writes is not None:
            self._progress.callbacks.append(self._writes.close)

    def _keep_requests(self, method: Method, request: Any) -> Requests:
        source = self._writes or self._iterate(request)
        return AsyncRequests(source, method.serializer, method.balancer.config.retry_buffer_bytes)

    async def _iterate(self, requests: AsyncIterable[Any] | Iterable[Any]) -> AsyncIterator[Any]:
        """Yield the requests. As a method, this keeps the call alive meanwhile, as gRPC does."""
        if isinstance(requests, AsyncIterable):
            async for request in requests:
                yield request
        else:
            for request in requests:
                yield request

    def _require_writes(self) -> _Writes:
        if self._writes is None:
            raise grpc.aio.UsageError("The iterator and read/write APIs may not be mixed on a single RPC.")
        return self._writes

    async def write(self, request: Any) -> None:
        writes = self._require_writes()
        if writes.is_closed:
            raise asyncio.InvalidStateError("RPC already finished." if self.done() else "RPC is half closed.")
        if not (self._has_serializer or isinstance(request, bytes | None)):  # later, gRPC would cancel the call
            raise TypeError(f"a method without a request serializer takes bytes, not {type(request).__name__}")
        if not await self._cancel_with_caller(writes.write(request, self.done)):
            await self._progress.raise_for_status()

    async def done_writing(self) -> None:
        self._require_writes().close()


class UnaryUnaryCall(_UnaryResponse, grpc.aio.UnaryUnaryCall):  # type: ignore[type-arg]  # not generic in old grpcio
    """A call with one request and one response."""


class UnaryStreamCall(_StreamResponse, grpc.aio.UnaryStreamCall):  # type: ignore[type-arg]  # as above
    """A call with a response stream."""


class StreamUnaryCall(_StreamRequest, _UnaryResponse, grpc.aio.StreamUnaryCall):  # type: ignore[type-arg]  # as above
    """A call with a request stream."""


class StreamStreamCall(_StreamRequest, _StreamResponse, grpc.aio.StreamStreamCall):  # type: ignore[type-arg]  # as above
    """A bidirectional call."""


_CALLS: dict[str, type[_Call]] = {
    "unary_unary": UnaryUnaryCall,
    "unary_stream": UnaryStreamCall,
    "stream_unary": StreamUnaryCall,
    "stream_stream": StreamStreamCall,
}

_POSITIONAL_OPTIONS = "timeout", "metadata", "credentials", "wait_for_ready", "compression"


class AsyncMethod:
    """The callable of a stub, for all four kinds of method.

    Args:
        admit_call: raises if the channel accepts no call, and otherwise returns its waits.
    """

    def __init__(self, method: Method, admit_call: Callable[[], AsyncWaits]) -> None:
        self._method = method
        self._admit_call = admit_call

    def __call__(self, request: Any = None, *args: Any, request_iterator: Any = None, **options: Any) -> Any:
        """Start a call."""
        options.update(zip(_POSITIONAL_OPTIONS, args, strict=False))
        request = request_iterator if request is None else request
        return _CALLS[self._method.kind](self._method, self._admit_call(), request, options)
