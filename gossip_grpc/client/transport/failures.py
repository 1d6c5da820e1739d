"""Converts a failed gRPC call to a client error, and classifies whether the call may have taken effect.

An error from a node has google.rpc.ErrorInfo in this project's domain, and keeps the node's message. Other failures
have none: the connection is refused, another server responds, or the deadline passes. This module writes their
messages.
"""

import errno
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto

import grpc
from google.protobuf.message import DecodeError
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo, RetryInfo
from grpc_status import rpc_status

from gossip_grpc.client.transport.retries import FailureClass, classify_code, classify_reason
from gossip_grpc.common.responses import DOMAIN
from gossip_grpc.errors import (
    ConditionFailedError,
    DeadlineError,
    GossipError,
    InvalidArgumentError,
    KeyNotFoundError,
    LockHeldError,
    LockLostError,
    MemberNotFoundError,
    PermissionDeniedError,
    Reason,
    ResourceExhaustedError,
    SessionLostError,
    UnavailableError,
)
from gossip_grpc.process.security import tls

_UNRESOLVED = "the name cannot be resolved"
NOT_SERVING = "the node is not serving: it is not ready yet, or is stopping"
FULL = "it closes new connections without reading, like a node with 10,000 clients or a proxy without a backend"
_NO_HANDSHAKE = "it accepts connections, but the handshake timed out; the node or this machine is overloaded or hung"

MAX_RETRY_DELAY = 3600.0
"""Upper bound in seconds on the retry delay that a node can request."""

_ERRORS: dict[grpc.StatusCode, type[GossipError]] = {
    grpc.StatusCode.INVALID_ARGUMENT: InvalidArgumentError,
    grpc.StatusCode.OUT_OF_RANGE: InvalidArgumentError,
    grpc.StatusCode.UNAVAILABLE: UnavailableError,
    grpc.StatusCode.CANCELLED: UnavailableError,  # the node stopped during the call
    grpc.StatusCode.RESOURCE_EXHAUSTED: ResourceExhaustedError,
    grpc.StatusCode.DEADLINE_EXCEEDED: DeadlineError,
    grpc.StatusCode.DATA_LOSS: SessionLostError,
    grpc.StatusCode.UNAUTHENTICATED: PermissionDeniedError,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDeniedError,
}
_ABORTED: dict[str, type[GossipError]] = {
    Reason.CONDITION_FAILED: ConditionFailedError,
    Reason.LOCK_HELD: LockHeldError,
    Reason.LOCK_LOST: LockLostError,
}
_NOT_FOUND: dict[str, type[GossipError]] = {
    Reason.KEY_NOT_FOUND: KeyNotFoundError,
    Reason.MEMBER_NOT_FOUND: MemberNotFoundError,
}
# grpcio reports a failed connection in two forms: "connect: Connection refused (111)", and the same without the system
# call and the number.
_CONNECT = re.compile(
    r"(?:Failed to connect to remote host: (?:.*: )?|(?:ConnectEx|all addresses.*WSAGetOverlappedResult): )"
    r"(?P<cause>[^:()]+?)(?: \(\d+\)| \([\s\S]* -- \d+\))?$"
)
"""gRPC's message when a connection attempt failed. On Windows, a translated text precedes the error number."""
_NEVER_CONNECTED = "failed to connect to all addresses"
"""gRPC's message when the call never had a connection."""
_NOT_STARTED = (grpc.StatusCode.CANCELLED, "CANCELLED")
"""gRPC's status for a call that a server had not started when it stopped (grpc/grpc#41785), or had over 1,000 queued.

A call that the server had started ends with UNAVAILABLE instead.
"""
_HALF_OPEN = re.compile("Handshake read failed|timed out before receiving SETTINGS")
"""gRPC's messages when a node accepted the connection but never completed the handshake: it is stopping or overloaded.
"""
_CONNECT_TIMED_OUT = re.compile(r"handshaker shutdown|FD Shutdown|Timeout occurred|connect\(\) timed out")
"""gRPC's messages when a connection attempt timed out: the host is gone or overloaded."""
_SLOW_HANDSHAKE = re.compile(r"Handshake read failed \(Endpoint closing\)|timed out before receiving SETTINGS")
"""gRPC's messages when its own timeout has ended the TLS or the HTTP/2 handshake."""
_CLOSED = re.compile("Socket closed|Handshake read failed|reset by peer|Broken pipe|End of TCP stream")
_TOO_LARGE = "message larger than max"
"""gRPC's message when it rejects a message because of its size."""
_REFUSED_STREAM = re.compile(r"RST_STREAM with error code 7\b")
"""gRPC's message for REFUSED_STREAM, which servers and proxies send only for unprocessed requests (RFC 9113, 8.7)."""
_RESOLVE = re.compile(r"resolv|resolution", re.IGNORECASE)
_UNKNOWN_SERVICE = re.compile(r"this port is for clients, .*; (?P<problem>version \S+ has no method \S+) there")
"""A node's message for a service that is newer than the node. It cannot know that, and so it suspects a wrong port."""


class Obstacle(Enum):
    """What has kept a call from a node, in the cases that the client treats differently."""

    REFUSED = auto()
    UNRESOLVED = auto()
    NOT_SERVING = auto()


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed attempt.

    Attributes:
        effect: whether a node may have executed the call, and what the client may do next.
        problem: a short description, without the address.
        retry_after: the node's minimum delay before another attempt, in seconds; None if it gave none.
        was_closed: whether the other side closed the connection before it could carry a call.
        is_slow_handshake: whether the node has accepted a connection, but gRPC has given up on the handshake.
        is_overload: whether the node is only full or slow, so that other calls should stay with it.
        obstacle: what has kept the call from the node; None for any other failure.
    """

    error: GossipError
    effect: FailureClass
    problem: str
    retry_after: float | None = None
    was_closed: bool = False
    is_slow_handshake: bool = False
    is_overload: bool = False
    obstacle: Obstacle | None = None

    @property
    def is_timeout(self) -> bool:
        """Whether the deadline has passed without any response."""
        return isinstance(self.error, DeadlineError) and self.error.reason is None


def failure_of(call: grpc.Call, *, address: str, timeout: float) -> Failure:
    """Classify a failed blocking or asyncio call; their errors have the same methods.

    `address` and `timeout` appear in the error message.
    """
    code, details = call.code(), call.details() or ""
    reason, fields, metadata, retry_after = _details_of(call)
    if reason:
        if found := _UNKNOWN_SERVICE.fullmatch(details):
            details = f"{address} is too old for this call: {found['problem']}; upgrade all nodes first"
        error = error_for(code, details, reason=reason, fields=fields, metadata=metadata)
        written = metadata.get("written", "0")
        effect = classify_reason(reason, written=int(written) if written.isdecimal() else 0, retry_after=retry_after)
        return Failure(error, effect, details, retry_after)
    error = error_for(
        code, _error_message(code, details, address, timeout), reason=None, fields=fields, metadata=metadata
    )
    effect = _classify_status(code, details)
    is_slow_handshake = _SLOW_HANDSHAKE.search(details) is not None
    was_closed = _NEVER_CONNECTED in details and _was_closed(details) and not is_slow_handshake
    # One address may be a load balancer with several nodes, in which case an immediate retry reaches another one.
    is_worth_again = effect is FailureClass.LATER or _is_connect_timeout(details)
    problem, obstacle = _describe_failure(code, details, timeout)
    if isinstance(error, UnavailableError):
        error.was_refused = obstacle is Obstacle.REFUSED
    retry_after = 0.0 if is_worth_again else None
    return Failure(error, effect, problem, retry_after, was_closed, is_slow_handshake, obstacle=obstacle)


def _was_closed(details: str) -> bool:
    # gRPC quotes the C library, whose messages follow the locale.
    translated = (os.strerror(errno.ECONNRESET), os.strerror(errno.EPIPE))
    return _CLOSED.search(details) is not None or any(words in details for words in translated)


def _is_connect_timeout(details: str) -> bool:
    return _NEVER_CONNECTED in details and _CONNECT_TIMED_OUT.search(details) is not None


def unreachable_failure(address: str, problem: str, obstacle: Obstacle | None = None) -> Failure:
    error = UnavailableError(f"cannot reach {address}: {problem}")
    error.was_refused = obstacle is Obstacle.REFUSED
    return Failure(error, FailureClass.UNREACHABLE, problem, obstacle=obstacle)


def move_failure(address: str, problem: str) -> Failure:
    """The failure of a stream that the client has interrupted, in order to resume it at a better node."""
    return Failure(UnavailableError(f"moving away from {address}: {problem}"), FailureClass.UNKNOWN, problem)


def check_member(node_id: str, address: str, answered: str | None = None) -> None:
    """Check that a member can be called directly, and that the node at its address is that member.

    Args:
        address: the client address that the member advertises.
        answered: the id of the node that responded there; None before the call.

    Raises:
        UnavailableError: the member advertises no address, or a different node responded.
    """
    if not address:
        raise UnavailableError(
            f"{node_id} accepts only local clients; run this on its "
            "machine, or start it with --client-listen 0.0.0.0:7947"
        )
    if answered not in (None, node_id):
        raise UnavailableError(
            f"{node_id} advertises the client address {address}, but {answered} responds there; start {node_id} with "
            "--advertise-client HOST:PORT"
        )


def error_of(call: grpc.Call, *, address: str, timeout: float) -> GossipError:
    return failure_of(call, address=address, timeout=timeout).error


def error_for(
    code: grpc.StatusCode,
    message: str,
    *,
    reason: str | None,
    fields: Mapping[str, str],
    metadata: Mapping[str, str],
) -> GossipError:
    """Return the exception for a status code, with the node's reason if it gave one."""
    kind = _ERRORS.get(code, GossipError)
    if code is grpc.StatusCode.NOT_FOUND:
        kind = _NOT_FOUND.get(reason or "", GossipError)
    elif code is grpc.StatusCode.ABORTED:
        kind = _ABORTED.get(reason or "", kind)
    return kind(message, reason=reason, fields=fields, metadata=metadata)


def _details_of(call: grpc.Call) -> tuple[str | None, dict[str, str], dict[str, str], float | None]:
    """Return the reason, field violations, metadata and retry delay from a call's status details.

    The reason is None if the error does not come from a gossip-grpc node.
    """
    try:
        status = rpc_status.from_call(call)
        info, request, retry = ErrorInfo(), BadRequest(), RetryInfo()
        retry_after = None
        for detail in status.details if status else ():
            detail.Unpack(info)
            detail.Unpack(request)
            if detail.Unpack(retry):
                delay = retry.retry_delay
                retry_after = min(max(delay.seconds + delay.nanos / 1e9, 0.0), MAX_RETRY_DELAY)
    except ValueError, DecodeError:
        # The details are malformed or contradict the status, so a proxy has rewritten them.
        return None, {}, {}, None
    if info.domain != DOMAIN:
        return None, {}, {}, None
    fields = {violation.field: violation.description for violation in request.field_violations}
    return info.reason, fields, dict(info.metadata), retry_after


def _classify_status(code: grpc.StatusCode, details: str) -> FailureClass:
    if (code, details) == _NOT_STARTED:
        return FailureClass.LATER
    if code is grpc.StatusCode.UNAVAILABLE and (_HALF_OPEN.search(details) or _REFUSED_STREAM.search(details)):
        return FailureClass.LATER
    if code is grpc.StatusCode.UNAVAILABLE and (
        _CONNECT.search(details) or _RESOLVE.search(details) or _NEVER_CONNECTED in details
    ):
        return FailureClass.UNREACHABLE
    return FailureClass.REFUSED if _TOO_LARGE in details else classify_code(code)


def _describe_failure(code: grpc.StatusCode, details: str, timeout: float) -> tuple[str, Obstacle | None]:
    """Return a short description of a failure that no node has explained, and its obstacle."""
    if code is grpc.StatusCode.UNAVAILABLE:
        if _is_connect_timeout(details):
            return "the host does not respond", None
        if _SLOW_HANDSHAKE.search(details):
            return _NO_HANDSHAKE, None
        if found := _CONNECT.search(details):
            problem = found["cause"].lower()
            is_refused = problem in ("connection refused", os.strerror(errno.ECONNREFUSED).lower())
            return problem, Obstacle.REFUSED if is_refused else None
        if distrusted := tls.explain_tls_failure(details):
            return distrusted, None
        return (_UNRESOLVED, Obstacle.UNRESOLVED) if _RESOLVE.search(details) else (details, None)
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return f"no response within {timeout:.3g} s", None
    return f"{code.name} ({details})", None


def _error_message(code: grpc.StatusCode, details: str, address: str, timeout: float) -> str:
    if code is grpc.StatusCode.UNAVAILABLE:
        if _is_connect_timeout(details):
            return f"cannot reach {address}: the host does not respond; it may be down, overloaded or behind a firewall"
        if _SLOW_HANDSHAKE.search(details):
            return f"cannot reach {address}: {_NO_HANDSHAKE}"
        if found := _CONNECT.search(details):
            return f"cannot reach {address}: {found['cause'].lower()}; is the node running?"
        if distrusted := tls.explain_tls_failure(details):
            return f"no secure connection to {address}: {distrusted}"
        if _RESOLVE.search(details):
            return f"cannot reach {address}: the name cannot be resolved; check its spelling"
        return f"cannot reach {address}: {details}; is a node running there?"
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return (
            f"{address} did not respond within {timeout:.3g} s; a write may or may not have taken effect; "
            "check the address, or increase the timeout"
        )
    if (code, details) == _NOT_STARTED:
        return f"{address} stopped before starting the call, or has too many calls queued; the call had no effect"
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return f"{address} does not implement this method ({details}); is it the client address of a gossip-grpc node?"
    if _TOO_LARGE in details:
        return f"the message is too large for {address} ({details}); it far exceeds the size limit for values"
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        return f"{address} rejected the size or number of requests ({details}); send smaller or fewer requests"
    where = "check the log of the node, or of a proxy in front of it"
    return f"the call to {address} failed with {code.name} ({details}); {where}"
