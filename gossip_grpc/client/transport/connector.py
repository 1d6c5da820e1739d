"""The settings that all connections of one client share, in every process and event loop."""

import logging
import os
import time
from dataclasses import replace
from typing import Any, NamedTuple

from gossip_grpc.client.arguments import check_text, invalid_argument
from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.logs import log_visibly
from gossip_grpc.client.sessions import SessionState
from gossip_grpc.client.transport import connections
from gossip_grpc.client.transport.connections import PinnedCluster, closed_error
from gossip_grpc.client.transport.failover import PROBE_TIMEOUT, Target
from gossip_grpc.client.transport.failures import FULL, Failure, Obstacle, unreachable_failure
from gossip_grpc.client.transport.retries import FailureClass
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.security import Credentials, ReloadingCredentials, ReloadingValue, Source, TokenFile
from gossip_grpc.process.security.sources import check_token

CREDENTIALS_POLL_INTERVAL = 2.0
"""Seconds between checks for a changed key, certificate or token file. Each routine check of the monitor makes one."""

type _OptionalCredentials = Credentials | None  # a named tuple evaluates its annotations, which would import the class


class DialSettings(NamedTuple):
    """The settings of a connection that can change while a client runs. The pool then replaces the connection."""

    token: str
    credentials: _OptionalCredentials
    resolved: str

    def has_identity(self, other: DialSettings) -> bool:
        """Whether both prove the same identity, so that a node revokes both or neither."""
        mine, theirs = self.credentials, other.credentials
        if mine is not None and theirs is not None and mine.tokens:  # a cluster key issues a new certificate daily
            return (self.token, mine.tokens[:1]) == (other.token, theirs.tokens[:1])
        return (self.token, mine) == (other.token, theirs)


class NodePreferences(NamedTuple):
    """A client's options for the choice of its node.

    Attributes:
        prefer_in_sync: as in `Client`.
        returns_to_first: whether to keep calls and streams at the first address that is in sync.
        can_rebalance: whether several nodes may suit the client equally well.
    """

    prefer_in_sync: bool | None
    returns_to_first: bool = False
    can_rebalance: bool = False


class Connector:
    """A client's credentials, session and cluster name. `Client` documents the arguments.

    Attributes:
        user_channel: the application's own channel, which is used instead of dialling, and is never closed.
        has_node_state: whether the client has left state at its node, so that it makes no optional move.
        has_fixed_credentials: whether no credential comes from a file.
        introduction: the metadata with the client's name.
        closed: set when the client is closed.
    """

    def __init__(
        self,
        session: SessionState,
        *,
        channel: Any,
        security: Source | None,
        token: str | os.PathLike[str],
        tracing: bool,
        client_name: str,
    ) -> None:
        if isinstance(security, str | os.PathLike):
            raise invalid_argument("security", "must be ClusterKeyFile(path) or CertificateFiles(...), not a path")
        if security is not None and not hasattr(security, "load"):
            raise invalid_argument(
                "security", f"must be ClusterKeyFile(path) or CertificateFiles(...), not {type(security).__name__}"
            )
        if not isinstance(token, str | bytes | os.PathLike):
            raise invalid_argument("token", f'must be text, a Path, or "" for no token, not {type(token).__name__}')
        self.session = session
        self.user_channel = channel
        self.tracing = tracing
        # The application's own channel may be a wrapper that accepts no metadata.
        is_named = bool(check_text("client_name", client_name)) or channel is None
        self.introduction = (connections.introduce_client(client_name),) if is_named else ()
        self.cluster = PinnedCluster()
        self.has_node_state = False
        self.closed = CancelToken()
        self._certificates = None if security is None else ReloadingCredentials(security)
        self._token_file = None if isinstance(token, str) else ReloadingValue(TokenFile(os.fspath(token)))
        self._token = check_token(token, "token") if isinstance(token, str) and token else ""
        self.has_fixed_credentials = self._certificates is None and self._token_file is None
        self._reload_at = 0.0
        self._reload_problems: list[str] = []

    def check_open(self, cause: Exception | None = None) -> None:
        """Raise ClosedError if the client is closed."""
        if self.closed.is_set:
            raise closed_error() from cause

    @property
    def can_reload(self) -> bool:
        """Whether the credentials come from files, and so may change."""
        return self.user_channel is None and not self.has_fixed_credentials

    def reload_credentials(self) -> None:
        """Reload changed certificates and tokens, if a check is due. Invalid files are logged once, and ignored."""
        if self.has_fixed_credentials or (now := time.monotonic()) < self._reload_at:
            return
        self._reload_at = now + CREDENTIALS_POLL_INTERVAL
        problems = []
        for source in (self._token_file, self._certificates):
            try:
                if source is not None:
                    source.refresh()
            except ConfigError as error:
                problems.append(str(error))
        if problems and problems != self._reload_problems:
            log_visibly(logging.WARNING, "keeping the previous credentials: %s", "; ".join(problems))
        self._reload_problems = problems

    def settings_for(self, target: Target) -> DialSettings:
        """Return the settings with which a connection to an address would be opened now."""
        credentials = None if self._certificates is None else self._certificates.current
        token = self._token_file.current if self._token_file else self._token
        if not token and credentials is not None and credentials.tokens:
            token = credentials.tokens[0]
        return DialSettings(token, credentials, target.resolved)

    def needs_diagnosis(self, target: Target, failure: Failure) -> bool:
        """Whether `diagnose_failure` may learn more about a failure than gRPC has reported."""
        if self.user_channel is not None or failure.error.reason is not None:
            return False
        has_moved = bool(target.resolved) and failure.effect is FailureClass.UNREACHABLE
        return has_moved or failure.obstacle is Obstacle.UNRESOLVED or failure.was_closed


def diagnose_failure(target: Target, failure: Failure, seconds: float) -> Failure | None:
    """Return a more precise failure, or None if the cause is fixed and the attempt should be retried.

    This probes the address or resolves its name, so it blocks.
    """
    if failure.was_closed:
        if time.monotonic() > target.probed_at + PROBE_TIMEOUT:  # probe once if many calls fail together
            target.probed_at = time.monotonic()
            target.closes_connections = connections.is_full(target.address)
        if target.closes_connections:
            return replace(failure, error=unreachable_failure(target.address, FULL).error, problem=FULL)
        return failure
    resolved = connections.look_up(target.address, min(seconds, PROBE_TIMEOUT))
    if resolved in ("", target.resolved):
        is_fixed = resolved and failure.obstacle is Obstacle.UNRESOLVED  # by a concurrent call
        return None if is_fixed else failure
    target.resolved = resolved
    return None
