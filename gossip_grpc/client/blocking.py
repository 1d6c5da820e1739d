"""`Client`, which executes the operations of `operations/` in the calling thread."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Self, TypeVar

import grpc

from gossip_grpc.client.base import BaseClient, RetryState, record_failure
from gossip_grpc.client.calls import CancelToken, ClientCall, RequestStream, Stream, Stubs
from gossip_grpc.client.groups import Cluster
from gossip_grpc.client.limiter import LimiterTransport
from gossip_grpc.client.transport import forks
from gossip_grpc.client.transport.connections import (
    DEFAULT_ADDRESS,
    add_route,
    needs_route,
)
from gossip_grpc.client.transport.failover import PROBE_TIMEOUT, NextStep, Target
from gossip_grpc.client.transport.failures import (
    Failure,
    partition_failure,
)
from gossip_grpc.client.transport.monitor import HEALTH_REQUEST
from gossip_grpc.client.transport.pipeline import Pipeline
from gossip_grpc.common.responses import is_empty
from gossip_grpc.errors import GossipError
from gossip_grpc.runtime.fork_safety import release_grpc, use_threads
from gossip_grpc.runtime.green_threads import call_in_native_thread, is_grpc_blocking
from gossip_grpc.security import Credentials, tls

T = TypeVar("T")

_INSIDE_GRPC = ContextVar("inside", default=False)
"""Whether this thread is inside a gRPC call. Threads that the call starts inherit the value."""


class Client(BaseClient[grpc.Channel], Cluster):
    """A blocking client for a cluster. It is thread-safe and fork-safe, so create one per process.

    Data methods are grouped under `kv`, `counter`, `set` and `event`. Membership and service discovery methods are on
    the client itself. The client connects on first use; close it with `close` or a `with` block.

    ```python
    with Client("127.0.0.1:7947") as client:
        client.kv.put("greeting", "hello")
    ```

    Any call may raise `UnavailableError`, `DeadlineError`, `PermissionDeniedError` or `InvalidArgumentError`. Calls
    that carry a session may also raise `SessionLostError`.

    Args:
        address: a node's client address as HOST:PORT, or several as a list or separated by commas. Calls go to one
            node, and fail over to the next. `srv:NAME` stands for the addresses in the DNS SRV records of NAME.
        timeout: the default deadline of a call in seconds, including retries. It applies to each page of a listing.
            Methods accept their own `timeout`.
        channel: an existing gRPC channel to use. The client does not close it.
        session: another client's session token, whose writes and reads this client must see.
        sessions: whether calls carry a session. Without one, a node responds with its current data and never waits.
        shuffle: whether to start with a random address instead of the first.
        retries: whether to retry failed calls where that is safe.
        security: `ClusterKeyFile("cluster.key")` or `CertificateFiles(...)`; None for nodes without TLS. Changed files
            are reloaded for new connections.
        token: the bearer token for nodes with an access file: the text that `gossip-grpc token new` prints, or the
            `Path` of a file that contains it and is reloaded when it changes. Not needed with a cluster key.
        tracing: whether to record calls as OpenTelemetry spans and propagate the trace context. Requires the `otel`
            extra, and disables pipelining.
        fail_fast: whether to use a circuit breaker. A call then tries each address only once. After one call has found
            no node, the others raise `UnavailableError` immediately, until a background health check finds one.
        prefer_in_sync: whether to move calls, streams and registrations away from a node that is partitioned from its
            cluster, if another address has a node that is in sync. By default the client moves only if that node has
            the writes of its session. With True it moves regardless, and may then raise `SessionLostError`.

    Raises:
        InvalidArgumentError: an argument is invalid.
        ConfigError: a key, certificate or token cannot be used.
    """

    def run(self, call: ClientCall[T], /) -> T:
        """Execute one unary operation of `operations/`, with retries and failover. Used by the public methods."""
        if isinstance(call.request, RequestStream):
            use_threads("put_many")
        if not _INSIDE_GRPC.get():
            return self._run(call)
        twin = object.__new__(Client)
        self._check_fork()
        vars(twin).update(vars(self), _reload_at=math.inf)
        twin._reset_connections()
        twin._monitor = self._monitor
        try:
            return twin._run(call)
        finally:
            twin._disconnect()

    def _run(self, call: ClientCall[T]) -> T:
        attempts = self._new_attempts(call)
        try:
            while True:
                step = self._monitor.next_step(attempts)
                if handover := self._monitor.claim_handover(call, attempts):
                    with self._monitor.hand_over(call, attempts) as (put, timeout):
                        stubs = self._stubs_of(handover.target)
                        result = call.read(self._call_grpc(put.method(stubs), put.request, timeout=timeout))
                        if self._monitor.finish_handover(handover, result):
                            return result
                    continue
                if (target := self._prepare_attempt(step, attempts, call.request)) is None:
                    continue
                timeout = min(step.timeout, attempts.time_left()) if step.probe else step.timeout
                try:
                    stubs = self._stubs_of(target)
                    response = self._call_grpc(call.method(stubs), call.request_for_attempt(), timeout=timeout)
                except grpc.RpcError as error:
                    self._on_failure(attempts, target, self._classify_call_error(error, target, timeout), error)
                    continue
                attempts.on_success(target)
                return self._read_response(call, response)
        finally:
            self._monitor.open_calls.discard(attempts)

    def stream(self, stream: Stream[T], /, *, ending: CancelToken | None = None) -> Generator[T, None, None]:
        """Execute one streaming operation of `operations/`, until the generator is closed or `ending` cancels it."""
        use_threads("a stream, such as a watch, a mirror or a registration,")
        ending, process = ending or CancelToken(), os.getpid()
        with self._track_stream(stream) as resumable:
            while not ending.is_set:
                request, step = resumable.next_request(), resumable.next_step()
                if (target := self._prepare_attempt(step, resumable, request)) is None:
                    continue
                resumable.record_attempt(target, step)
                stubs = self._stubs_of(target)
                call = self._call_grpc(stream.method(stubs), request, timeout=stream.timeout)
                try:
                    ending.set_callback(cancel := partial(self._enter_grpc, call.cancel))
                    resumable.on_connect(target, cancel)
                    while (response := self._enter_grpc(next, call, None)) is not None:
                        if not self._cluster.metadata:
                            self._cluster.pin_from_metadata(self._enter_grpc(call.initial_metadata))
                        if not is_empty(response):
                            yield from resumable.on_event(target, stream.read(response))
                        if process != os.getpid():
                            raise GossipError(
                                "this stream belongs to the parent process; open a new one after the fork"
                            )
                    if resumable.on_end(target):
                        return
                except grpc.RpcError as error:
                    if not ending.is_set:
                        failure = self._classify_error(error, target, stream.timeout or self.timeout)
                        failure = partition_failure(target.address) if resumable.is_moving else failure
                        self._on_failure(resumable, target, failure, error)
                finally:
                    resumable.on_disconnect()
                    if process == os.getpid():
                        self._enter_grpc(call.cancel)
                    else:
                        forks.keep_inherited(call)

    def _call_grpc(self, method: Callable[..., T], request: Any, **options: Any) -> T:
        with forks.guard_call():
            return self._enter_grpc(method, request, **options)

    def _enter_grpc(self, function: Callable[..., T], *args: Any, **options: Any) -> T:
        """Call into gRPC with `_INSIDE_GRPC` set, so that a re-entrant call can detect it."""
        context = copy_context()
        context.run(_INSIDE_GRPC.set, True)
        try:
            return context.run(function, *args, **options)
        except ValueError as error:  # the channel has just been closed
            self._check_open(error)
            raise

    def _prepare_attempt(self, step: NextStep, attempts: RetryState, request: Any) -> Target | None:
        """Back off or probe, as the step requires. Return the address to call, or None to take the next step."""
        if (target := step.target) is None:
            self._closed.wait(step.timeout)
            self._check_open(None)
            return None
        if step.probe and (unfit := self._probe_health(target, step)) is not None:
            self._on_failure(attempts, target, unfit, None)
            return None
        if self._user_channel is None and needs_route(request):
            add_route(request, target.address)
        return target

    def _probe_health(self, target: Target, step: NextStep) -> Failure | None:
        try:
            stubs = self._stubs_of(target)
            health, call = self._call_grpc(stubs.check_health.with_call, HEALTH_REQUEST, timeout=step.probe)
        except grpc.RpcError as error:
            self._check_open(error)
            return self._monitor.read_health_error(target, error, step.probe).failure
        trailers = call.trailing_metadata()
        return self._monitor.read_health(target, health, trailers, must_serve=step.must_serve).failure

    @contextmanager
    def _open_monitor_stubs(self, target: Target) -> Iterator[Stubs]:
        """Give a check in a native thread its own channel: a green lock that two threads contend for deadlocks."""
        shared, process = self._stubs_of(target), os.getpid()
        if self._user_channel is not None or not is_grpc_blocking():
            yield shared
            return
        credentials = None if self._certificates is None else self._certificates.current
        channel = self._open_channel(target, credentials)
        try:
            yield Stubs(self._add_metadata(channel, credentials), channel, None)
        finally:
            (self._close_channel if process == os.getpid() else forks.keep_inherited)(channel)

    def _send_probe(self, target: Target, method: Callable[[Stubs], Any], request: object) -> Any:
        try:
            with self._open_monitor_stubs(target) as stubs:
                return call_in_native_thread(partial(self._call_grpc, method(stubs), request, timeout=PROBE_TIMEOUT))
        except grpc.RpcError as error:
            self._check_open(error)
            failure = self._monitor.read_health_error(target, error, PROBE_TIMEOUT).failure
            if failure is not None and not failure.was_closed and self._needs_diagnosis(target, failure):
                self._diagnose_failure(target, failure, PROBE_TIMEOUT)
            raise

    def _renew_connection(self, target: Target) -> None:
        if self._user_channel is None and is_grpc_blocking():  # otherwise the check has used the channel of the calls
            self._forget_connection(target)

    def _on_failure(self, attempts: RetryState, target: Target, failure: Failure, cause: Exception | None) -> None:
        found = (
            self._diagnose_failure(target, failure, attempts.time_left())
            if self._needs_diagnosis(target, failure)
            else failure
        )
        record_failure(attempts, target, found, cause)

    def _open_limiter_transport(self, timeout: float) -> LimiterTransport:
        return open_limiter_transport(
            self.addresses, **self._clone.keywords, channel=self._user_channel, timeout=timeout
        )

    def _connect(self, address: str, options: tls.Options, credentials: Credentials | None) -> grpc.Channel:
        return tls.connect(address, options, credentials)

    def _close_channel(self, channel: grpc.Channel) -> None:
        with forks.guard_call():
            self._enter_grpc(channel.close)

    def _new_pipeline(self, channel: Any) -> Pipeline:
        return Pipeline(channel, self._session.attach, shares=not self._tracing)

    def close(self) -> None:
        """Close all connections. Later calls raise `GossipError`. Closing a closed client does nothing."""
        self._closed.cancel()
        self._monitor.stop()
        if _INSIDE_GRPC.get():  # gRPC would deadlock, waiting for the interrupted call
            threading.Thread(target=self._disconnect, name="gossip-grpc close", daemon=True).start()
        else:
            self._enter_grpc(self._disconnect)

    def _blocking_channels(self) -> Sequence[grpc.Channel]:
        return list(self._channels) if self._process == os.getpid() else ()

    def _disconnect(self) -> None:
        self._check_fork()
        for opened in (*self._pipelines.values(), *self._channels):
            opened.close()
        release_grpc()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _LimiterClient(Client):
    _returns_to_first = True


def open_limiter_transport(address: Sequence[str] = DEFAULT_ADDRESS, **options: Any) -> LimiterTransport:
    """Create a limiter's own client. Processes that prefer the same node get an exact limit, so it does not shuffle."""
    options |= {"sessions": False, "shuffle": False, "fail_fast": True}
    client = _LimiterClient(address, **options)
    return LimiterTransport(client.run, stream=client.stream, close=client.close)
