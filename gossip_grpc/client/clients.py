"""`Client` and `AsyncClient`, which execute the operations of `operations/` with threads and with asyncio.

`failover.py` decides where a call goes and when it is retried, and `streams.py` how a stream resumes. Neither does IO:
they return the next step, and the clients carry it out.

A client has no lock, because a signal handler or a finalizer may re-enter it at any line. If that line is inside gRPC
or a pipeline, the thread may hold their locks, so such a re-entrant call gets its own connection.
"""

from __future__ import annotations

import asyncio
import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, aclosing, contextmanager, suppress
from contextvars import ContextVar, copy_context
from copy import copy
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import Any, Generic, Self, TypeAlias, TypeVar
from uuid import uuid4

import grpc
from grpc_health.v1 import health_pb2

from gossip_grpc.client.arguments import check_flag, check_timeout, invalid_argument
from gossip_grpc.client.calls import CancelToken, ClientCall, RequestStream, Stream, Stubs
from gossip_grpc.client.groups import AsyncCluster, Cluster
from gossip_grpc.client.membership import Among
from gossip_grpc.client.results import Session
from gossip_grpc.client.sessions import SessionState
from gossip_grpc.client.streaming.streams import ResumableStream
from gossip_grpc.client.transport import connections, forks
from gossip_grpc.client.transport.connections import (
    DEFAULT_ADDRESS,
    DEFAULT_TIMEOUT,
    MetadataChannel,
    PinnedCluster,
    add_route,
    check_addresses,
    closed_error,
    needs_route,
)
from gossip_grpc.client.transport.environment import client_arguments
from gossip_grpc.client.transport.failover import PROBE_TIMEOUT, Attempts, NextStep, Target, Targets
from gossip_grpc.client.transport.failures import (
    FULL,
    UNRESOLVED,
    Failure,
    cut_off_failure,
    failure_of,
    unreachable_failure,
)
from gossip_grpc.client.transport.green_threads import call_in_native_thread
from gossip_grpc.client.transport.monitor import NodeHealth, NodeMonitor
from gossip_grpc.client.transport.open_channels import ChannelHandle, OpenChannels
from gossip_grpc.client.transport.pipeline import GRPC_CHANNEL_MODULE, AsyncPipeline, Pipeline
from gossip_grpc.client.transport.retries import FailureClass
from gossip_grpc.common.responses import CLUSTER, is_empty, reading
from gossip_grpc.errors import ConfigError, GossipError, InvalidArgumentError, Reason, ResourceExhaustedError
from gossip_grpc.runtime.fork_safety import release_grpc, use_asyncio, use_grpc, use_threads
from gossip_grpc.security import Credentials, ReloadingCredentials, ReloadingValue, Source, TokenFile, tls
from gossip_grpc.security.sources import check_token

with suppress(ImportError):  # during gRPC's lazy import, a signal handler could see the module half loaded
    import_module(GRPC_CHANNEL_MODULE)

T = TypeVar("T")
C = TypeVar("C", grpc.Channel, grpc.aio.Channel)

CREDENTIALS_POLL_INTERVAL = 5.0
"""Seconds between checks for a changed cluster key, certificate or token file."""

MAX_RESUMING_STREAMS = 8
"""Maximum streams of an AsyncClient that resume concurrently. Unlimited, a busy loop starts all and finishes none."""

_RetryState: TypeAlias = Attempts | ResumableStream[Any]

_INSIDE_GRPC = ContextVar("inside", default=False)
"""Whether this thread is inside a gRPC call. Threads that the call starts inherit the value."""

_HEALTH_REQUEST = health_pb2.HealthCheckRequest()


class _BaseClient(ABC, Generic[C]):
    """Addresses, session and channels, shared by both clients. `Client` documents the arguments."""

    def __init__(
        self,
        address: str | Sequence[str] = DEFAULT_ADDRESS,
        *,
        timeout: float = DEFAULT_TIMEOUT,
        channel: C | None = None,
        session: Session | None = None,
        sessions: bool = True,
        shuffle: bool = True,
        retries: bool = True,
        security: Source | None = None,
        token: str | os.PathLike[str] = "",
        tracing: bool = False,
        fail_fast: bool = False,
        prefer_in_sync: bool = True,
    ) -> None:
        super().__init__()
        self._clone: Callable[..., object] = partial(
            type(self),
            sessions=sessions,
            shuffle=shuffle,
            retries=retries,
            security=security,
            token=token,
            tracing=tracing,
            fail_fast=fail_fast,
            prefer_in_sync=prefer_in_sync,
        )
        self._session = SessionState(session, on=sessions)
        self.addresses = check_addresses(address)
        """All configured node addresses, in the order given."""
        self.timeout = _check_default_timeout(timeout)
        """The default deadline of each call, in seconds."""
        if channel is not None and len(self.addresses) > 1:
            raise invalid_argument("address", "must be a single address if channel is given; omit the channel")
        if isinstance(channel, grpc.Channel if isinstance(self, AsyncCluster) else grpc.aio.Channel):
            raise invalid_argument(
                "channel", "has the wrong type; Client needs a grpc.Channel, AsyncClient a grpc.aio.Channel"
            )
        if isinstance(security, str | os.PathLike):
            raise invalid_argument("security", "must be ClusterKeyFile(path) or CertificateFiles(...), not a path")
        self._targets = Targets(self.addresses, shuffle=shuffle)
        self._retries = retries
        self._fail_fast = check_flag("fail_fast", fail_fast)
        self._follows_sync = check_flag("prefer_in_sync", prefer_in_sync) and retries and len(self.addresses) > 1
        self._new_prober = partial(Client, self.addresses, security=security, prefer_in_sync=False)
        self._user_channel: C | None = channel
        self._certificates = None if security is None else ReloadingCredentials(security)
        self._token_file = None if isinstance(token, str) else ReloadingValue(TokenFile(os.fspath(token)))
        self._token = check_token(token, "token") if isinstance(token, str) and token else ""
        self._tracing = tracing
        self._reload_at = 0.0
        self._loaded = self._current_credentials()
        self._cluster = PinnedCluster()
        self._closed = CancelToken()
        self._reset_connections()
        forks.track(self)

    @classmethod
    def from_env(cls, **options: Any) -> Self:
        """Create a client from the environment variables that the command line uses.

        These are `GOSSIP_ADDRESS` (one address, or several in order of preference), `GOSSIP_CLUSTER_KEY_FILE`,
        `GOSSIP_TLS_CA`, `GOSSIP_TLS_CERT`, `GOSSIP_TLS_KEY`, `GOSSIP_TLS_NAME`, `GOSSIP_TOKEN_FILE` and `GOSSIP_TOKEN`.
        An empty variable counts as unset.

        Args:
            **options: constructor arguments, which override the variables.

        Raises:
            ConfigError: a variable is malformed, or names an unusable file.
        """
        return cls(**client_arguments() | options)

    def _reset_connections(self) -> None:
        self._channels: OpenChannels[C] = OpenChannels()
        self._channel_by_target: dict[Target, ChannelHandle[C]] = {}
        self._closing_tasks: set[asyncio.Task[None]] = set()
        self._stubs: dict[Target, Stubs] = {}
        self._pipelines: dict[Target, Any] = {}
        self._open_streams: set[ResumableStream[Any]] = set()
        self._probes: dict[object, asyncio.Task[Failure | None]] = {}
        self._resuming = asyncio.Semaphore(MAX_RESUMING_STREAMS)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._monitor = NodeMonitor(self, self._targets, follows_sync=self._follows_sync)
        self._prober: Client | None = None
        self._by_loop: dict[asyncio.AbstractEventLoop, AsyncClient] = {}
        self._first_loop: dict[None, asyncio.AbstractEventLoop] = {}  # `setdefault` decides a race of threads
        self._process = os.getpid()  # set last, so that no other thread continues with the parent's state

    def _reset_after_fork(self) -> None:
        """Switch to new connections, because the threads behind the inherited ones exist only in the parent."""
        forks.keep_inherited(vars(self).copy())
        self._reset_connections()

    def _blocking_channels(self) -> Sequence[grpc.Channel]:
        """Return the channels whose threads must be parked during a fork. An asyncio client has none."""
        return ()

    def _check_fork(self) -> None:
        """Detect a fork before a connection is used. Some servers, such as uWSGI, fork without Python's hooks."""
        if self._process != os.getpid():
            self._reset_after_fork()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the arguments and the session. The copy opens its own connections."""
        if self._user_channel is not None:
            raise TypeError("a client created with channel= cannot be pickled; create it with an address instead")
        return partial(self._clone, timeout=self.timeout, session=self.session), (self.addresses,)

    @property
    def address(self) -> str:
        """The address of the node that currently receives calls. It changes after a failover."""
        return self._targets.current.address

    @property
    def problem(self) -> str | None:
        """Why calls with `fail_fast` are being rejected, as readable text. None while they are sent."""
        self._check_fork()
        return self._monitor.breaker.problem

    @property
    def session(self) -> Session:
        """The session token: a summary of everything that this client has written and read.

        Every call carries the token, which gives read-your-writes and monotonic reads across nodes, and orders the
        client's writes after the values it has read. A node that lacks some of these writes waits for them. If they do
        not arrive before the deadline, the call raises `DeadlineError` (reason `SESSION_BEHIND`).

        If writes were lost with their node, one call raises `SessionLostError`, and the client drops them from its
        session. If several nodes were lost, the next call may report further writes.

        Assign to this property to replace the session; `Session()` resets it.
        """
        return self._session.session

    @session.setter
    def session(self, session: Session) -> None:
        self._session.replace(session)

    def adopt(self, session: Session) -> None:
        """Merge another client's session into this one, so that later calls see its writes and reads too.

        Args:
            session: the other client's `session`, the result of a write, or the result of `Session.parse`.
        """
        self._session.add_token(session)

    def _add_to_session(self, session: Session) -> None:
        self.adopt(session)

    def _default_timeout(self) -> float:
        return self.timeout

    def _is_candidate(self, among: Among) -> bool:
        return len(self.addresses) == 1 if isinstance(among, Mapping) else among is not None

    def _new_attempts(self, call: ClientCall[Any]) -> Attempts:
        request: Any = call.message
        if call.needs_request_id:
            request.request_id = str(uuid4())
        if isinstance(call.request, RequestStream):
            self._session.attach(request)  # a unary request gets the session when it is sent
        timeout = call.timeout or self.timeout
        breaker = None
        if self._fail_fast or call.fail_fast:
            self._check_open(None)
            self._check_fork()
            breaker = self._monitor.breaker
        return Attempts(
            self._targets, request, timeout=timeout, retries=self._retries, idempotent=call.idempotent, breaker=breaker
        )

    def _stream_targets(self) -> list[Target]:
        return [target for stream in self._open_streams.copy() if (target := stream.movable_from)]

    def _move_streams(self, target: Target) -> None:
        for stream in self._open_streams.copy():
            stream.move_away(target)

    @abstractmethod
    def _check_node(self, target: Target) -> NodeHealth:
        """Run a health check in the monitor's thread."""

    @abstractmethod
    def _renew_connection(self, target: Target) -> None:
        """Prepare for calls to a node that has passed a health check after an outage."""

    @contextmanager
    def _track_stream(self, stream: Stream[T]) -> Iterator[ResumableStream[T]]:
        """Register a stream while it is open, and enforce the limit on streams per client."""
        counted = self._open_streams
        if len(counted) >= connections.MAX_STREAMS and not stream.replaces:
            raise ResourceExhaustedError(
                f"this client already has {connections.MAX_STREAMS} registrations and watches, the limit for one "
                "connection; create another client for more",
                reason=Reason.WATCH_LIMIT,
            )
        resumable = ResumableStream(stream, self._targets, self._session, self.timeout, retries=self._retries)
        counted.add(resumable)
        try:
            yield resumable
        finally:
            counted.discard(resumable)

    def _check_open(self, cause: Exception | None) -> None:
        if self._closed.is_set:
            raise closed_error() from cause

    def _stubs_of(self, target: Target) -> Stubs:
        self._check_open(None)
        self._check_fork()
        if (self._certificates or self._token_file) and time.monotonic() >= self._reload_at:
            self._reload_credentials()
        return self._stubs.get(target) or self._new_stubs(target)

    def _new_stubs(self, target: Target) -> Stubs:
        """Create the stubs of an address. If threads race, the first wins, and the other channels never connect."""
        # Read before the credentials, which a reload replaces first
        stubs, shared, own = self._stubs, self._pipelines, self._channel_by_target
        credentials = None if self._certificates is None else self._certificates.current
        handle = own.get(target) if self._user_channel is None else ChannelHandle(self._user_channel)
        if handle is None:
            for unused in self._channels.take_unused():
                self._close_channel(unused)
            name: tls.Options = [("grpc.default_authority", target.address)] if target.resolved else []
            use_grpc()
            new_channel = self._connect(target.resolved or target.address, (*connections.OPTIONS, *name), credentials)
            handle = own.setdefault(target, self._channels.add(new_channel))
            self._check_open(None)
        self._monitor.start()
        channel: Any = handle.channel
        if self._tracing:
            from gossip_grpc.runtime.tracing import TracedChannel  # noqa: PLC0415  # optional dependency

            channel = TracedChannel(channel, target.address)
        token = self._token_file.current if self._token_file else self._token
        if not token and credentials is not None and credentials.tokens:
            token = credentials.tokens[0]
        channel = shared.setdefault(target, self._new_pipeline(MetadataChannel(channel, token, self._cluster)))
        return stubs.setdefault(target, Stubs(channel, handle.channel, handle))

    def _current_credentials(self) -> tuple[object, object]:
        return self._token_file and self._token_file.current, self._certificates and self._certificates.current

    def _reload_credentials(self) -> None:
        """Reload changed certificates and tokens. Invalid files are ignored."""
        self._reload_at = time.monotonic() + CREDENTIALS_POLL_INTERVAL
        for source in (self._token_file, self._certificates):
            with suppress(ConfigError):
                if source is not None:
                    source.refresh()
        # Compare, because the copy of this client in another event loop may have done the refresh.
        before, self._loaded = self._loaded, self._current_credentials()
        if self._loaded[1] is not before[1]:
            self._channel_by_target = {}
        if self._loaded[0] != before[0] or self._loaded[1] is not before[1]:
            old_pipelines, self._pipelines, self._stubs = self._pipelines, {}, {}
            for pipeline in list(old_pipelines.values()):
                pipeline.retire()

    def _needs_diagnosis(self, target: Target, failure: Failure) -> bool:
        """Whether `_diagnose_failure` may learn more about a failure than gRPC has reported."""
        if self._user_channel is not None or failure.error.reason is not None:
            return False
        has_moved = bool(target.resolved) and failure.effect is FailureClass.UNREACHABLE
        return has_moved or failure.problem == UNRESOLVED or failure.was_closed

    def _diagnose_failure(self, target: Target, failure: Failure, seconds: float) -> Failure | None:
        """Return a more precise failure, or None if the cause is fixed and the attempt should be retried.

        This probes the address or resolves its name, so it blocks.
        """
        if failure.was_closed:
            if time.monotonic() > target.probed_at + PROBE_TIMEOUT:  # probe once if many calls fail together
                target.probed_at = time.monotonic()
                target.is_full = connections.is_full(target.address)
            return (
                replace(failure, error=unreachable_failure(target.address, FULL).error, problem=FULL)
                if target.is_full
                else failure
            )
        resolved = connections.look_up(target.address, min(seconds, PROBE_TIMEOUT))
        if resolved in ("", target.resolved):
            return None if resolved and failure.problem == UNRESOLVED else failure  # a concurrent call has fixed it
        target.resolved = resolved
        self._forget_connection(target)
        return None

    def _forget_connection(self, target: Target) -> None:
        """Make the next call to an address open a new channel. The old one is closed after its last call."""
        for cache in (self._channel_by_target, self._pipelines, self._stubs):
            cache.pop(target, None)

    @abstractmethod
    def _connect(self, address: str, options: tls.Options, credentials: Credentials | None) -> C:
        """Create a channel of this client's kind, blocking or asyncio."""

    @abstractmethod
    def _close_channel(self, channel: C) -> None:
        """Close a channel that has no calls."""

    @abstractmethod
    def _new_pipeline(self, channel: Any) -> Any:
        """Wrap a channel in a pipeline, in which concurrent calls share one stream."""

    def _read_response(self, call: ClientCall[T], response: Any) -> T:
        result = call.read(response)
        if call.token is not None:
            token = call.token(response, result)
            if token is not None:
                self._session.add_token(token)
        return result

    def _classify_error(self, failed: Any, target: Target, timeout: float) -> Failure:
        self._check_open(failed)
        failure = failure_of(failed, address=target.address, timeout=timeout)
        if token := failure.error.metadata.get("session"):  # the key was deleted, and the deletion is a write too
            with suppress(InvalidArgumentError):  # a malformed token must not hide the error
                self._session.add_token(Session.parse(token))
        if failure.error.reason == Reason.FOREIGN_CLUSTER:
            self._cluster.log_foreign_node(target.address, failure.error)
        return failure

    def _classify_call_error(self, failed: Any, target: Target, timeout: float) -> Failure:
        """Classify a failed call. Lost writes leave the session only here, because a call reports them."""
        failure = self._classify_error(failed, target, timeout)
        if lost := failure.error.metadata.get("lost"):
            self._session.drop_lost_writes(lost)
            # The node's message is meant for clients that manage their session themselves.
            problem = (
                f"writes that this client made or read were lost with their node ({lost[:200]}); the call had no "
                "effect. The client has removed them from its session, so retry the call"
            )
            failure.error.args = (problem,)
            return replace(failure, problem=problem)
        return failure


class Client(_BaseClient[grpc.Channel], Cluster):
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
            node, and fail over to the next.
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
        prefer_in_sync: whether to move calls, streams and registrations away from a node that is cut off from its
            cluster, if another address has a node that is in sync.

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
        while True:
            step = attempts.next_step()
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
                call = self._call_grpc(stream.method(stubs), request)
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
                        failure = self._classify_error(error, target, self.timeout)
                        failure = cut_off_failure(target.address) if resumable.is_moving else failure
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

    def _prepare_attempt(self, step: NextStep, attempts: _RetryState, request: Any) -> Target | None:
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
            health, call = self._call_grpc(stubs.check_health.with_call, _HEALTH_REQUEST, timeout=step.probe)
        except grpc.RpcError as error:
            self._check_open(error)
            return _probe_failure(error, target, step)
        if (unfit := _not_serving_failure(health, target, step)) is None:
            self._cluster.pin_from_metadata(call.trailing_metadata())
        return unfit

    def _check_node(self, target: Target) -> NodeHealth:
        try:
            check = partial(self._call_grpc, self._stubs_of(target).check_health.with_call, timeout=PROBE_TIMEOUT)
            health, call = call_in_native_thread(partial(check, _HEALTH_REQUEST))
        except grpc.RpcError as error:
            self._check_open(error)
            failure = _probe_failure(error, target, NextStep(target, 0.0, PROBE_TIMEOUT))
            if failure is not None and not failure.was_closed and self._needs_diagnosis(target, failure):
                self._diagnose_failure(target, failure, PROBE_TIMEOUT)
            return NodeHealth(is_serving=failure is None)
        metadata = dict(call.trailing_metadata() or ())
        is_ours = all(metadata.get(CLUSTER, name) == name for _, name in self._cluster.metadata)
        is_serving = is_ours and health.status != health_pb2.HealthCheckResponse.NOT_SERVING
        return NodeHealth(is_serving, metadata.get("gossip-sync-status", ""))

    def _renew_connection(self, target: Target) -> None:
        """Do nothing, because the health check has used the same channel as the calls."""

    def _on_failure(self, attempts: _RetryState, target: Target, failure: Failure, cause: Exception | None) -> None:
        found = (
            self._diagnose_failure(target, failure, attempts.time_left())
            if self._needs_diagnosis(target, failure)
            else failure
        )
        _record_failure(attempts, target, found, cause)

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


class AsyncClient(_BaseClient[grpc.aio.Channel], AsyncCluster):
    """An asyncio client for a cluster, with the same arguments, methods and errors as `Client`.

    Calls are coroutines, and listings and watches are async iterators. Each event loop that uses the client gets its
    own connections. The client does not survive `fork()`. Close it with `close` or an `async with` block.

    ```python
    async with AsyncClient("127.0.0.1:7947") as client:
        await client.kv.put("greeting", "hello")
    ```
    """

    async def run(self, call: ClientCall[T], /) -> T:
        """Execute one unary operation of `operations/`, with retries and failover. Used by the public methods."""
        if self._loop is not asyncio.get_running_loop():
            return await (await self._for_running_loop()).run(call)
        attempts = self._new_attempts(call)
        while True:
            step = attempts.next_step()
            if (target := await self._prepare_attempt(step, attempts, call.request)) is None:
                continue
            timeout = min(step.timeout, attempts.time_left()) if step.probe else step.timeout
            try:
                stubs = self._stubs_in_loop(target)
                response = await call.method(stubs)(call.request_for_attempt(), timeout=timeout)
            except asyncio.CancelledError:
                self._check_cancelled()
                raise
            except grpc.RpcError as error:
                await self._on_failure(attempts, target, self._classify_call_error(error, target, timeout), error)
                continue
            attempts.on_success(target)
            return self._read_response(call, response)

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
                call = stream.method(stubs)(request)
                try:
                    resumable.on_connect(target, partial(_call_in_loop, asyncio.get_running_loop(), call.cancel))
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
                    resumable.on_failure(target, cut_off_failure(target.address))
                except grpc.RpcError as error:
                    await self._on_failure(resumable, target, self._classify_error(error, target, self.timeout), error)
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

    async def _prepare_attempt(self, step: NextStep, attempts: _RetryState, request: Any) -> Target | None:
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
            call = stubs.check_health(_HEALTH_REQUEST, timeout=step.probe)
            health = await call
        except grpc.RpcError as error:
            return _probe_failure(error, target, step)
        if (unfit := _not_serving_failure(health, target, step)) is None:
            self._cluster.pin_from_metadata(await call.trailing_metadata())
        return unfit

    def _check_node(self, target: Target) -> NodeHealth:
        """Use a blocking client, because the monitor's thread has no event loop."""
        if self._user_channel is not None:  # only its own loop can use it, so the next call has to be the check
            return NodeHealth(is_serving=True)
        if (prober := self._prober) is None:
            prober = self._prober = self._new_prober()
            prober._cluster = self._cluster  # noqa: SLF001  internal to this module
        if self._closed.is_set:
            prober.close()
        own = next(one for one in prober._targets.in_preferred_order() if one.address == target.address)  # noqa: SLF001  as above
        return prober._check_node(own)  # noqa: SLF001  as above

    def _renew_connection(self, target: Target) -> None:
        if self._user_channel is None:
            for loop, client in self._by_loop.copy().items():
                _call_in_loop(loop, partial(client._replace_failed_channel, target))  # noqa: SLF001  a copy of this client

    def _replace_failed_channel(self, target: Target) -> None:
        handle = self._channel_by_target.get(target)
        if handle is not None and handle.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self._forget_connection(target)

    async def _on_failure(
        self, attempts: _RetryState, target: Target, failure: Failure, cause: Exception | None
    ) -> None:
        found: Failure | None = failure
        if self._needs_diagnosis(target, failure):
            found = await asyncio.to_thread(self._diagnose_failure, target, failure, attempts.time_left())
        _record_failure(attempts, target, found, cause)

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
            if self._first_loop.setdefault(None, loop) is loop:
                client = self
            elif self._user_channel is not None:
                raise GossipError("this client's channel belongs to another event loop; create a client for each loop")
            else:
                client = object.__new__(AsyncClient)
                vars(client).update(vars(self))
                client._reset_connections()
                client._monitor, client._open_streams = self._monitor, self._open_streams
            client._loop, self._by_loop[loop] = loop, client
            await self._release_closed_loops()
        client.timeout = self.timeout
        return client

    async def _release_closed_loops(self) -> None:
        """Close the channels of event loops that have ended, so that short loops do not accumulate connections."""
        for loop in self._by_loop.copy():
            if loop.is_closed() and (client := self._by_loop.pop(loop, None)) is not None:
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
        for loop, client in self._by_loop.copy().items():
            if loop is asyncio.get_running_loop():
                await client._disconnect()  # noqa: SLF001  a copy of this client
            elif loop.is_running():
                _call_in_loop(loop, client._disconnect_soon)  # noqa: SLF001  as above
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


def _call_in_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # the loop is closed, and its calls with it
        loop.call_soon_threadsafe(function)


def _check_default_timeout(timeout: object) -> float:
    seconds = check_timeout(timeout)
    if seconds is None:
        raise invalid_argument("timeout", "must be a number of seconds above 0, not None")
    return seconds


def _record_failure(attempts: _RetryState, target: Target, failure: Failure | None, cause: Exception | None) -> None:
    try:
        if failure is not None:
            attempts.on_failure(target, failure)
    except GossipError as error:
        raise error from cause


def _probe_failure(failed: Any, target: Target, step: NextStep) -> Failure | None:
    """Classify a failed health check. A rejection counts as a response, since a node may lack that service."""
    if failed.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return unreachable_failure(target.address, f"no connection within {step.probe:.3g} s")
    failure = failure_of(failed, address=target.address, timeout=step.probe)
    if failure.effect is FailureClass.ELSEWHERE:
        return None
    return replace(unreachable_failure(target.address, failure.problem), was_closed=failure.was_closed)


def _not_serving_failure(health: health_pb2.HealthCheckResponse, target: Target, step: NextStep) -> Failure | None:
    if not step.must_serve or health.status != health_pb2.HealthCheckResponse.NOT_SERVING:
        return None
    return unreachable_failure(target.address, "the node is not serving: it is not ready yet, or is stopping")
