"""`AsyncClient`, which executes the operations of `operations/` with asyncio."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import ExitStack, aclosing
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, Self, TypeVar

import grpc

from gossip_grpc.client.base import BaseClient, RetryState, record_failure
from gossip_grpc.client.blocking import Client, open_limiter_transport
from gossip_grpc.client.calls import ClientCall, RequestStream, Stream, Stubs
from gossip_grpc.client.groups import AsyncCluster
from gossip_grpc.client.limiter import LimiterTransport
from gossip_grpc.client.streaming.streams import ResumableStream
from gossip_grpc.client.transport.connections import (
    add_route,
    closed_error,
    needs_route,
)
from gossip_grpc.client.transport.failover import NextStep, Target
from gossip_grpc.client.transport.failures import (
    Failure,
    partition_failure,
)
from gossip_grpc.client.transport.loop_copies import LoopCopies, call_in_loop
from gossip_grpc.client.transport.monitor import HEALTH_REQUEST
from gossip_grpc.client.transport.pipeline import AsyncPipeline, PipelineRpcError
from gossip_grpc.common.responses import is_empty, reading
from gossip_grpc.errors import GossipError
from gossip_grpc.runtime.fork_safety import use_asyncio
from gossip_grpc.security import Credentials, tls

T = TypeVar("T")

MAX_RESUMING_STREAMS = 8
"""Maximum streams of an AsyncClient that resume concurrently. Unlimited, a busy loop starts all and finishes none."""


class AsyncClient(BaseClient[grpc.aio.Channel], AsyncCluster):
    """An asyncio client for a cluster, with the same arguments, methods and errors as `Client`.

    Calls are coroutines, and listings and watches are async iterators. Each event loop that uses the client gets its
    own connections. The client does not survive `fork()`. Close it with `close` or an `async with` block.

    ```python
    async with AsyncClient("127.0.0.1:7947") as client:
        await client.kv.put("greeting", "hello")
    ```
    """

    def _reset_connections(self) -> None:
        self._closing_tasks: set[asyncio.Task[None]] = set()
        self._probes: dict[object, asyncio.Task[Failure | None]] = {}
        self._resuming = asyncio.Semaphore(MAX_RESUMING_STREAMS)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._prober: Client | None = None
        self._by_loop: LoopCopies[AsyncClient] = LoopCopies()
        super()._reset_connections()

    async def run(self, call: ClientCall[T], /) -> T:
        """Execute one unary operation of `operations/`, with retries and failover. Used by the public methods."""
        if self._loop is not asyncio.get_running_loop():
            return await (await self._for_running_loop()).run(call)
        attempts = self._new_attempts(call)
        try:
            while True:
                step = self._monitor.next_step(attempts)
                if handover := self._monitor.claim_handover(call, attempts):
                    with self._monitor.hand_over(call, attempts) as (put, timeout):
                        result = call.read(await self._send_attempt(put, handover.target, timeout))
                        if self._monitor.finish_handover(handover, result):
                            return result
                    continue
                if (target := await self._prepare_attempt(step, attempts, call.request)) is None:
                    continue
                timeout = min(step.timeout, attempts.time_left()) if step.probe else step.timeout
                try:
                    response = await self._send_attempt(call, target, timeout)
                except grpc.RpcError as error:
                    await self._on_failure(attempts, target, self._classify_call_error(error, target, timeout), error)
                    continue
                attempts.on_success(target)
                return self._read_response(call, response)
        finally:
            self._monitor.open_calls.discard(attempts)

    async def _send_attempt(self, call: ClientCall[Any], target: Target, seconds: float) -> Any:
        deadline = time.monotonic() + seconds
        try:
            stubs = self._stubs_in_loop(target)
            return await call.method(stubs)(call.request_for_attempt(), timeout=seconds)
        except asyncio.CancelledError:
            self._check_cancelled()
            if _is_task_cancelled() or not isinstance(call.request, RequestStream):
                raise
        # gRPC cancels an upload that fails while a request is being written, and hides its status.
        code = grpc.StatusCode.DEADLINE_EXCEEDED if time.monotonic() >= deadline else grpc.StatusCode.UNAVAILABLE
        raise PipelineRpcError(code, "the upload was interrupted")

    async def stream(self, stream: Stream[T], /) -> AsyncGenerator[T, None]:
        """Execute one streaming operation of `operations/`, until the generator is closed."""
        client = await self._for_running_loop()
        async with aclosing(client._stream(stream)) as events:  # noqa: SLF001  this client, or a copy
            async for event in events:
                yield event

    async def _stream(self, stream: Stream[T]) -> AsyncGenerator[T, None]:
        with self._track_stream(stream) as resumable, ExitStack() as permit:
            while True:
                step = await self._next_step(resumable, permit)
                request = resumable.next_request()
                if (target := await self._prepare_attempt(step, resumable, request)) is None:
                    continue
                resumable.record_attempt(target, step)
                stubs = self._stubs_in_loop(target)
                call = stream.method(stubs)(request, timeout=stream.timeout)
                try:
                    resumable.on_connect(target, partial(call_in_loop, asyncio.get_running_loop(), call.cancel))
                    async with reading(call) as responses:
                        async for response in responses:
                            permit.close()
                            if not self._cluster.metadata:
                                self._cluster.pin_from_metadata(await call.initial_metadata())
                            if is_empty(response):
                                continue
                            for event in resumable.on_event(target, stream.read(response)):
                                yield event
                    if resumable.on_end(target):
                        return
                except asyncio.CancelledError:
                    self._check_cancelled()
                    if not resumable.is_moving or _is_task_cancelled():
                        raise
                    resumable.on_failure(target, partition_failure(target.address))
                except grpc.RpcError as error:
                    await self._on_failure(
                        resumable, target, self._classify_error(error, target, stream.timeout or self.timeout), error
                    )
                finally:
                    resumable.on_disconnect()
                    call.cancel()

    async def _next_step(self, resumable: ResumableStream[Any], permit: ExitStack) -> NextStep:
        """Return a stream's next step. A resuming stream takes a permit, and holds it until a backoff or response."""
        permit.close()
        if resumable.is_reconnecting:
            await self._resuming.acquire()
            permit.callback(self._resuming.release)
        step = resumable.next_step()
        if step.target is None:
            permit.close()
        return step

    async def _prepare_attempt(self, step: NextStep, attempts: RetryState, request: Any) -> Target | None:
        """Back off or probe, as the step requires. Return the address to call, or None to take the next step."""
        if (target := step.target) is None:
            await asyncio.sleep(step.timeout)
            return None
        if step.probe and (unfit := await self._probe_health(target, step)) is not None:
            await self._on_failure(attempts, target, unfit, None)
            return None
        if self._user_channel is None and needs_route(request):
            await asyncio.to_thread(add_route, request, target.address)
        return target

    async def _probe_health(self, target: Target, step: NextStep) -> Failure | None:
        """Check a node's health. Concurrent calls share one check, since it costs more than a pipelined call."""
        stubs, probes, key = self._stubs_in_loop(target), self._probes, (target, step.must_serve, round(step.probe, 1))
        if key not in probes:
            probes[key] = asyncio.create_task(self._check_health(stubs, target, step))
            probes[key].add_done_callback(lambda _: probes.pop(key))
        try:
            failure = await asyncio.shield(probes[key])
        except asyncio.CancelledError:
            self._check_cancelled()
            raise
        self._check_open(None)
        return failure and replace(failure, error=copy(failure.error))  # each call adds its own attempts to the error

    async def _check_health(self, stubs: Stubs, target: Target, step: NextStep) -> Failure | None:
        if self._closed.is_set:
            return None
        try:
            call = stubs.check_health(HEALTH_REQUEST, timeout=step.probe)
            health = await call
        except grpc.RpcError as error:
            return self._monitor.read_health_error(target, error, step.probe).failure
        trailers = await call.trailing_metadata()
        return self._monitor.read_health(target, health, trailers, must_serve=step.must_serve).failure

    def _send_probe(self, target: Target, method: Callable[[Stubs], Any], request: object) -> Any:
        """Use a blocking client, because the monitor's thread has no event loop."""
        if self._user_channel is not None:  # only its own loop can use it
            return None
        if (prober := self._prober) is None:
            token = self._clone.keywords["token"]
            prober = self._prober = Client(self.addresses, security=self._security, token=token, prefer_in_sync=False)
            prober._cluster = self._cluster  # noqa: SLF001  the two clients share their base
        if self._closed.is_set:
            prober.close()
        if not target.is_from_srv:
            target = next(one for one in prober._targets.in_preferred_order() if one.address == target.address)  # noqa: SLF001  as above
        return prober._send_probe(target, method, request)  # noqa: SLF001  as above

    def _renew_connection(self, target: Target) -> None:
        if self._user_channel is None:
            for loop, client in self._by_loop.items():
                call_in_loop(loop, partial(client._replace_failed_channel, target))  # noqa: SLF001  a copy of this client

    def _replace_failed_channel(self, target: Target) -> None:
        handle = self._channel_by_target.get(target)
        if handle is not None and handle.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self._forget_connection(target)

    async def _on_failure(
        self, attempts: RetryState, target: Target, failure: Failure, cause: Exception | None
    ) -> None:
        found: Failure | None = failure
        if self._needs_diagnosis(target, failure):
            found = await asyncio.to_thread(self._diagnose_failure, target, failure, attempts.time_left())
        record_failure(attempts, target, found, cause)

    def _open_limiter_transport(self, timeout: float) -> LimiterTransport:
        return open_limiter_transport(self.addresses, **self._clone.keywords, timeout=timeout)

    def _connect(self, address: str, options: tls.Options, credentials: Credentials | None) -> grpc.aio.Channel:
        # Called on first use, because a channel belongs to the event loop in which it is created.
        return tls.connect_async(address, options, credentials)

    def _close_channel(self, channel: grpc.aio.Channel) -> None:
        task = asyncio.create_task(channel.close(None))
        self._closing_tasks.add(task)
        task.add_done_callback(self._closing_tasks.discard)

    def _new_pipeline(self, channel: Any) -> AsyncPipeline:
        return AsyncPipeline(channel, self._session.attach, shares=not self._tracing)

    def _stubs_in_loop(self, target: Target) -> Stubs:
        if self._process != os.getpid():
            use_asyncio("AsyncClient")
        return self._stubs_of(target)

    async def _for_running_loop(self) -> AsyncClient:
        """Return the client that has this loop's connections: this one for the first loop, and otherwise a copy.

        A copy shares the session, the addresses and the circuit breaker.
        """
        loop = asyncio.get_running_loop()
        self._check_open(None)
        self._check_fork()
        if (client := self._by_loop.get(loop)) is None:
            use_asyncio("AsyncClient")
            if self._by_loop.claim_original(loop):
                client = self
            elif self._user_channel is not None:
                raise GossipError("this client's channel belongs to another event loop; create a client for each loop")
            else:
                client = object.__new__(AsyncClient)
                vars(client).update(vars(self))
                client._reset_connections()
                client._monitor, client._open_streams = self._monitor, self._open_streams
            client._loop = loop
            self._by_loop.add(loop, client)
            await self._release_closed_loops()
        client.timeout = self.timeout
        return client

    async def _release_closed_loops(self) -> None:
        """Close the channels of event loops that have ended, so that short loops do not accumulate connections."""
        for client in self._by_loop.take_closed():
            for channel in client._channels:  # noqa: SLF001  a copy of this client
                await channel.close(None)

    def _check_cancelled(self) -> None:
        """Turn a cancellation that `close` caused into an error, because the calling task was not cancelled."""
        if self._closed.is_set and not _is_task_cancelled():
            raise closed_error() from None

    async def close(self) -> None:
        """Close all connections. Later calls raise `GossipError`. Closing a closed client does nothing."""
        self._closed.cancel()
        self._check_fork()
        self._monitor.stop()
        if self._prober is not None:
            self._prober.close()
        for loop, client in self._by_loop.items():
            if loop is asyncio.get_running_loop():
                await client._disconnect()  # noqa: SLF001  a copy of this client
            elif loop.is_running():
                call_in_loop(loop, client._disconnect_soon)  # noqa: SLF001  as above
        await self._release_closed_loops()

    async def _disconnect(self) -> None:
        for opened in (*self._pipelines.values(), *self._channels):
            await opened.close()
        await asyncio.gather(*self._closing_tasks)

    def _disconnect_soon(self) -> None:
        for channel in self._channels:
            self._close_channel(channel)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _is_task_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
