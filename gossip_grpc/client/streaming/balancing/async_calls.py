"""Runs the attempts of an asyncio call, and presents them as one gRPC call."""

import asyncio
import math
import sys
import time
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import grpc
import grpc.aio

from gossip_grpc.client.streaming.balancing.attempts import Attempts, Method, Wait
from gossip_grpc.client.streaming.balancing.balancer import Balancer
from gossip_grpc.client.streaming.balancing.requests import AsyncRequests, Requests, WrittenRequests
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
        has_interceptors: whether a tracing library has added interceptors to the subchannels.
    """

    def __init__(self, balancer: Balancer[Subchannel]) -> None:
        self.calls: set[_Progress] = set()
        self.has_interceptors = False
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
        self.has_interceptors |= any(getattr(one.channel, "_stream_unary_interceptors", ()) for one in self._watches)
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
                await asyncio.wait([self.loop.create_task(call.wait_for_end()) for call in self.calls], timeout=grace)
        finally:
            for call in list(self.calls):
                call.cancel()
            for subchannel in self._balancer.close():
                await subchannel.channel.close()


class _Progress:
    """Takes a call from attempt to attempt. The tasks refer to this object, and not to the application's.

    Attributes:
        call: gRPC's call: the current attempt or the placeholder. Once `is_done` is set, it has the outcome.
    """

    def __init__(self, attempts: Attempts, waits: AsyncWaits) -> None:
        self.attempts = attempts
        self.call: Any = None
        self.is_done = False
        self.callbacks: list[Callable[[], object]] = []
        self._waits = waits
        self._changed = _Signal()
        self._is_waiting = False
        self._tasks: list[asyncio.Task[None]] = []
        self._send(attempts.next_step())  # here, so that invalid arguments raise in the caller
        waits.calls.add(self)

    def _send(self, step: Subchannel | Wait) -> None:
        """Replace the current gRPC call with an attempt, or with a placeholder."""
        call = self.attempts.start_placeholder() if isinstance(step, Wait) else self.attempts.start(step)
        previous, self.call, self._is_waiting = self.call, call, isinstance(step, Wait)
        if previous is not None:
            previous.cancel()
        self._cancel_tasks()
        self._start_task(self._follow(call))
        if isinstance(step, Wait):
            self._start_task(self._wait_for_instance(step))
        self._changed.notify()

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(task := self._waits.loop.create_task(coroutine))
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """End the call if a task has ended without replacing gRPC's call, as all do at the end of `asyncio.run`."""
        if not task.cancelled() and (error := task.exception()) is not None and not self.is_done:
            message = "cannot send a call that has waited for an instance"
            self._waits.loop.call_exception_handler({"message": message, "exception": error})
        if task in self._tasks:
            self.cancel()

    def _cancel_tasks(self) -> None:
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            if task is not asyncio.current_task(self._waits.loop):
                task.cancel()

    async def _wait_for_instance(self, step: Subchannel | Wait) -> None:
        while isinstance(step, Wait):
            await self._waits.wait(Wait(step.state))  # the placeholder has the deadline
            step = self.attempts.next_step()
        self._send(step)

    async def _follow(self, call: Any) -> None:
        try:
            if isinstance(call, Awaitable):  # after an error in sending, no status ever arrives
                with suppress(grpc.RpcError):
                    await call
            code = await call.code()
        except Exception:  # noqa: BLE001  from invalid arguments or an interceptor; awaiting the call raises it again
            self.cancel()
            return
        if code is grpc.StatusCode.UNAVAILABLE and self.attempts.on_failure(code, await call.details()):
            self._send(self.attempts.next_step())
        else:
            self._finish()

    def _finish(self) -> None:
        self.is_done = True
        self._cancel_tasks()
        self.attempts.on_end()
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
        was_running = bool(self.call.cancel())
        self.attempts.requests.cancel_read()
        self._finish()
        return was_running

    async def wait_for_end(self) -> Any:
        """Return the gRPC call that has the outcome."""
        while not self.is_done:
            await self._changed.wait()
        return self.call

    async def _wait_for_attempt(self, other_than: Any = None) -> Any:
        while not self.is_done and (self._is_waiting or self.call is other_than):
            await self._changed.wait()
        return self.call

    async def apply(self, operation: Callable[[Any], Awaitable[Any]], *, commits: bool = False) -> Any:
        """Apply an operation to the current attempt, and again to the next one if the call starts over.

        Args:
            operation: takes gRPC's call.
            commits: whether the operation's success shows that the attempt has been sent.
        """
        attempt = await self._wait_for_attempt()
        while True:
            try:
                result = await operation(attempt)
            except (grpc.RpcError, asyncio.InvalidStateError) as error:
                if not attempt.done() or await self._wait_for_attempt(other_than=attempt) is attempt:
                    raise self.explain(error) from None
            else:
                if not attempt.done() or await self._wait_for_attempt(other_than=attempt) is attempt:
                    if commits:
                        self.attempts.requests.commit()
                    return result
            attempt = self.call

    def explain(self, error: Exception) -> Exception:
        """Return gRPC's error, with the channel's message if there was no instance to call."""
        details = self.attempts.explanation
        if details and isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.UNAVAILABLE:
            metadata = error.initial_metadata(), error.trailing_metadata()
            return grpc.aio.AioRpcError(error.code(), *metadata, details, error.debug_error_string())
        return error


class _Writes:
    """Turns the calls of `write` into a request iterator, for subchannels with interceptors.

    gRPC's `write` waits until the interceptors have returned, and OpenTelemetry's waits for the end of the call.
    """

    def __init__(self) -> None:
        self.is_closed = self._has_ended = False
        self._requests: deque[Any] = deque()  # the first one is being sent
        self._changed = _Signal()

    async def put(self, request: Any) -> bool:
        """Pass on a request or EOF. Return True once gRPC has sent it, or False if the call ends first."""
        self.is_closed |= request is grpc.aio.EOF
        self._requests.append(request)
        self._changed.notify()
        while self._requests and not self._has_ended:
            await self._changed.wait()
        return not self._requests

    def on_end(self) -> None:
        self.is_closed = self._has_ended = True
        self._changed.notify()

    async def __aiter__(self) -> AsyncIterator[Any]:
        while not self._has_ended:
            if not self._requests:
                await self._changed.wait()
                continue
            if (request := self._requests[0]) is not grpc.aio.EOF:
                yield request  # gRPC asks for the next request after it has sent this one
            self._requests.popleft()
            self._changed.notify()
            if request is grpc.aio.EOF:
                return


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
        return self._progress.is_done and bool(self._progress.call.cancelled())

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
        return await (await self._progress.wait_for_end()).code()

    async def details(self) -> Any:
        is_unavailable = await self.code() is grpc.StatusCode.UNAVAILABLE
        return (is_unavailable and self._progress.attempts.explanation) or await self._progress.call.details()

    async def debug_error_string(self) -> Any:
        return await (await self._progress.wait_for_end()).debug_error_string()

    async def trailing_metadata(self) -> Any:
        return await (await self._progress.wait_for_end()).trailing_metadata()

    async def initial_metadata(self) -> Any:
        return await self._progress.apply(lambda call: call.initial_metadata())

    async def wait_for_connection(self) -> None:
        await self._progress.apply(lambda call: call.wait_for_connection())

    async def _cancel_with_caller(self, operation: Any) -> Any:
        """Await an operation. As in gRPC, cancelling the task that waits for it cancels the call."""
        try:
            return await operation
        except asyncio.CancelledError:
            self.cancel()
            raise

    def __repr__(self) -> str:
        return repr(self._progress.call)


class _UnaryResponse(_Call):
    def __await__(self) -> Generator[Any, None, Any]:
        return self._wait_for_response().__await__()

    async def _wait_for_response(self) -> Any:
        call = await self._cancel_with_caller(self._progress.wait_for_end())
        try:
            return await call
        except grpc.RpcError as error:
            raise self._progress.explain(error) from None


async def _read_response(call: Any) -> Any:
    """Return the next response or EOF. gRPC's `read` would drop the responses that arrive with the status."""
    if (response := await anext(aiter(call), grpc.aio.EOF)) is grpc.aio.EOF:
        await call.wait_for_connection()  # raises the status, also if an earlier read has raised it
    return response


class _StreamResponse(_Call):
    async def __aiter__(self) -> AsyncIterator[Any]:
        while (response := await self.read()) is not grpc.aio.EOF:
            yield response

    async def read(self) -> Any:
        return await self._cancel_with_caller(self._progress.apply(_read_response, commits=True))

    def __del__(self, _is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not _is_finalizing() and hasattr(self, "_progress"):
            self._progress.cancel()


class _StreamRequest(_Call):
    def __init__(self, method: Method, waits: AsyncWaits, request: Any, options: dict[str, Any]) -> None:
        self._writes = _Writes() if request is None and waits.has_interceptors else None
        self._write_order = asyncio.Lock()
        super().__init__(method, waits, self._writes or request, options)
        if self._writes is not None:
            self._progress.callbacks.append(self._writes.on_end)

    def _keep_requests(self, method: Method, request: Any) -> Requests:
        if request is None:
            return WrittenRequests(method.serializer)
        return AsyncRequests(self._iterate(request), method.serializer, method.balancer.config.retry_buffer_bytes)

    async def _iterate(self, requests: AsyncIterable[Any] | Iterable[Any]) -> AsyncIterator[Any]:
        """Yield the requests. As a method, this keeps the call alive meanwhile, as gRPC does."""
        if isinstance(requests, AsyncIterable):
            async for request in requests:
                yield request
        else:
            for request in requests:
                yield request

    async def write(self, request: Any) -> None:
        was_done = self.done()
        try:
            await self._cancel_with_caller(self._write(request))
        except asyncio.InvalidStateError:
            if not self.done() or was_done:
                raise
            await self.wait_for_connection()  # as in gRPC, a write that has waited raises the call's status

    async def _write(self, request: Any) -> None:
        if self._writes is None:
            await self._send_in_order(lambda call: call.write(request))
        elif self._writes.is_closed or not await self._writes.put(request):
            raise asyncio.InvalidStateError("RPC already finished." if self.done() else "RPC is half closed.")

    async def _send_in_order(self, operation: Callable[[Any], Awaitable[None]]) -> None:
        """Wait for the writes of other tasks. gRPC's `done_writing` would overtake them, which drops their requests."""
        async with self._write_order:
            await self._progress.apply(operation, commits=True)

    async def done_writing(self) -> None:
        if self._writes is None:
            await self._cancel_with_caller(self._send_in_order(lambda call: call.done_writing()))
        elif not self._writes.is_closed:
            await self._cancel_with_caller(self._writes.put(grpc.aio.EOF))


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
