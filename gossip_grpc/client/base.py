"""The state that `Client` and `AsyncClient` share: addresses, session, credentials and channels.

`failover.py` decides where a call goes and when it is retried, and `streams.py` how a stream resumes. Neither does IO:
they return the next step, and the clients carry it out.

A client has no lock, because a signal handler or a finalizer may re-enter it at any line. If that line is inside gRPC
or a pipeline, the thread may hold their locks, so such a re-entrant call gets its own connection.
"""

from __future__ import annotations

import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import Any, Generic, Self, TypeAlias, TypeVar
from uuid import uuid4

import grpc

from gossip_grpc.client.arguments import check_flag, check_timeout, invalid_argument
from gossip_grpc.client.calls import CancelToken, ClientCall, RequestStream, Stream, Stubs
from gossip_grpc.client.groups import AsyncCluster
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
    check_addresses,
    closed_error,
)
from gossip_grpc.client.transport.environment import client_arguments
from gossip_grpc.client.transport.failover import PROBE_TIMEOUT, Attempts, Target, Targets
from gossip_grpc.client.transport.failures import (
    FULL,
    UNRESOLVED,
    Failure,
    failure_of,
    unreachable_failure,
)
from gossip_grpc.client.transport.monitor import NodeMonitor
from gossip_grpc.client.transport.open_channels import ChannelHandle, OpenChannels
from gossip_grpc.client.transport.pipeline import GRPC_CHANNEL_MODULE
from gossip_grpc.client.transport.retries import FailureClass
from gossip_grpc.client.transport.srv_targets import SrvTargets
from gossip_grpc.common.request_ids import format_request_id
from gossip_grpc.common.srv_names import is_srv_name
from gossip_grpc.errors import ConfigError, GossipError, InvalidArgumentError, Reason, ResourceExhaustedError
from gossip_grpc.gen.gossip.v1 import event_pb2
from gossip_grpc.runtime.fork_safety import use_grpc
from gossip_grpc.security import Credentials, ReloadingCredentials, ReloadingValue, Source, TokenFile, tls
from gossip_grpc.security.sources import check_token

with suppress(ImportError):  # during gRPC's lazy import, a signal handler could see the module half loaded
    import_module(GRPC_CHANNEL_MODULE)

T = TypeVar("T")
C = TypeVar("C", grpc.Channel, grpc.aio.Channel)

CREDENTIALS_POLL_INTERVAL = 5.0
"""Seconds between checks for a changed cluster key, certificate or token file."""

RetryState: TypeAlias = Attempts | ResumableStream[Any]


class BaseClient(ABC, Generic[C]):
    """Addresses, session and channels, shared by both clients. `Client` documents the arguments."""

    _returns_to_first = False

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
        prefer_in_sync: bool | None = None,
    ) -> None:
        super().__init__()
        self._clone: partial[Any] = partial(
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
        has_srv_name = any(map(is_srv_name, self.addresses))
        self._targets = (SrvTargets if has_srv_name else Targets)(self.addresses, shuffle=shuffle)
        if channel is not None and len(self._targets) > 1:
            raise invalid_argument("address", "must be a single address if channel is given; omit the channel")
        if isinstance(channel, grpc.Channel if isinstance(self, AsyncCluster) else grpc.aio.Channel):
            raise invalid_argument(
                "channel", "has the wrong type; Client needs a grpc.Channel, AsyncClient a grpc.aio.Channel"
            )
        if isinstance(security, str | os.PathLike):
            raise invalid_argument("security", "must be ClusterKeyFile(path) or CertificateFiles(...), not a path")
        if security is not None and not hasattr(security, "load"):
            raise invalid_argument(
                "security", f"must be ClusterKeyFile(path) or CertificateFiles(...), not {type(security).__name__}"
            )
        if not isinstance(token, str | bytes | os.PathLike):
            raise invalid_argument("token", f'must be text, a Path, or "" for no token, not {type(token).__name__}')
        self._retries = retries
        self._fail_fast = check_flag("fail_fast", fail_fast)
        self._prefer_in_sync = None if prefer_in_sync is None else check_flag("prefer_in_sync", prefer_in_sync)
        self._security = security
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
        self._stubs: dict[Target, Stubs] = {}
        self._pipelines: dict[Target, Any] = {}
        self._open_streams: set[ResumableStream[Any]] = set()
        can_move = self._retries and len(self._targets) > 1
        self._monitor = NodeMonitor(
            self,
            self._targets,
            self._session,
            self._cluster,
            prefer_in_sync=can_move and self._prefer_in_sync,
            returns_to_first=can_move and self._returns_to_first,
        )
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
        return len(self._targets) == 1 if isinstance(among, Mapping) else among is not None

    def _new_attempts(self, call: ClientCall[Any]) -> Attempts:
        request: Any = call.message
        timeout = call.timeout or self.timeout
        if call.needs_request_id:
            is_event = isinstance(request, event_pb2.EventServicePublishRequest)  # subscribers see its ID
            request.request_id = str(uuid4()) if is_event else format_request_id(uuid4().hex, timeout)
        if isinstance(call.request, RequestStream):
            self._session.attach(request)  # a unary request gets the session when it is sent
        breaker = None
        if self._fail_fast or call.fail_fast:
            self._check_open(None)
            self._check_fork()
            breaker = self._monitor.breaker
        return Attempts(
            self._targets,
            request,
            timeout=timeout,
            retries=self._retries,
            idempotent=call.idempotent,
            breaker=breaker,
            waits_for_restart=call.waits_for_restart,
        )

    def _stream_targets(self) -> list[Target]:
        return [target for stream in self._open_streams.copy() if (target := stream.movable_from)]

    def _move_streams(self, target: Target) -> None:
        for stream in self._open_streams.copy():
            stream.move_away(target)

    @abstractmethod
    def _send_probe(self, target: Target, method: Callable[[Stubs], Any], request: object) -> Any:
        """Make a call in the monitor's thread."""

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
            for other in own.copy():
                if other.is_removed:
                    self._forget_connection(other)
            for unused in self._channels.take_unused():
                self._close_channel(unused)
            handle = own.setdefault(target, self._channels.add(self._open_channel(target, credentials)))
            self._check_open(None)
        self._monitor.start()
        channel: Any = handle.channel
        if self._tracing:
            from gossip_grpc.runtime.tracing import TracedChannel  # noqa: PLC0415  # optional dependency

            channel = TracedChannel(channel, target.address)
        channel = shared.setdefault(target, self._new_pipeline(self._add_metadata(channel, credentials)))
        return stubs.setdefault(target, Stubs(channel, handle.channel, handle))

    def _add_metadata(self, channel: Any, credentials: Credentials | None) -> Any:
        token = self._token_file.current if self._token_file else self._token
        if not token and credentials is not None and credentials.tokens:
            token = credentials.tokens[0]
        return MetadataChannel(channel, token, self._cluster)

    def _open_channel(self, target: Target, credentials: Credentials | None) -> C:
        name: tls.Options = [("grpc.default_authority", target.address)] if target.resolved else []
        use_grpc()
        return self._connect(target.resolved or target.address, (*connections.OPTIONS, *name), credentials)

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
                self._session.add_token(token, call.overwritten_key)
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


def _check_default_timeout(timeout: object) -> float:
    seconds = check_timeout(timeout)
    if seconds is None:
        raise invalid_argument("timeout", "must be a number of seconds above 0, not None")
    return seconds


def record_failure(attempts: RetryState, target: Target, failure: Failure | None, cause: Exception | None) -> None:
    """Count a failed attempt, unless its cause is fixed. Raises the final error if no retry may follow."""
    try:
        if failure is not None:
            attempts.on_failure(target, failure)
    except GossipError as error:
        raise error from cause
