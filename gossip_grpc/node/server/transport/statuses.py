"""Converts an error to the google.rpc.Status for its caller, whichever transport the call used."""

import asyncio
from urllib.parse import quote

import grpc
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status as RpcStatus

from gossip_grpc.common.responses import DOMAIN
from gossip_grpc.errors import ProtocolError, Reason

__all__ = ["MESSAGE_BYTES", "RETRY_SECONDS", "STATUS", "code_of", "reason_of", "status_of"]

STATUS: dict[Reason, grpc.StatusCode] = {
    Reason.INVALID_ARGUMENT: grpc.StatusCode.INVALID_ARGUMENT,
    Reason.KEY_NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    Reason.MEMBER_NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    Reason.MEMBER_ALIVE: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.MEMBER_UNREACHABLE: grpc.StatusCode.UNAVAILABLE,
    Reason.JOIN_FAILED: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.CONDITION_FAILED: grpc.StatusCode.ABORTED,
    Reason.LOCK_HELD: grpc.StatusCode.ABORTED,
    Reason.LOCK_LOST: grpc.StatusCode.ABORTED,
    Reason.OUTCOME_UNKNOWN: grpc.StatusCode.UNKNOWN,
    Reason.NO_MAJORITY: grpc.StatusCode.UNAVAILABLE,
    Reason.NO_VOTERS: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.COPIES_MISSING: grpc.StatusCode.DEADLINE_EXCEEDED,
    Reason.COUNTER_OVERFLOW: grpc.StatusCode.OUT_OF_RANGE,
    Reason.RECORD_LIMIT: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.SYNC_LIMIT: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.MESSAGE_LIMIT: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.WATCH_LIMIT: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.QUERY_LIMIT: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.QUEUE_LIMIT: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.DECISION_LIMIT: grpc.StatusCode.RESOURCE_EXHAUSTED,  # a retry delay would hold back the other calls too
    Reason.SLOW_WATCHER: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.SESSION_BEHIND: grpc.StatusCode.DEADLINE_EXCEEDED,
    Reason.SESSION_LOST: grpc.StatusCode.DATA_LOSS,
    Reason.SESSION_LIMIT: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.NOT_READY: grpc.StatusCode.UNAVAILABLE,
    Reason.STOPPING: grpc.StatusCode.UNAVAILABLE,
    Reason.OUT_OF_SYNC: grpc.StatusCode.UNAVAILABLE,
    Reason.CLOCK_WRONG: grpc.StatusCode.UNAVAILABLE,
    Reason.FOREIGN_CLUSTER: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.WRONG_CERTIFICATE: grpc.StatusCode.PERMISSION_DENIED,
    Reason.UNAUTHENTICATED: grpc.StatusCode.UNAUTHENTICATED,
    Reason.PERMISSION_DENIED: grpc.StatusCode.PERMISSION_DENIED,
    Reason.INCOMPATIBLE_PROTOCOL: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.MALFORMED: grpc.StatusCode.INVALID_ARGUMENT,
    Reason.CLOCK_POISON: grpc.StatusCode.INVALID_ARGUMENT,
    Reason.BROKEN_TRANSFER: grpc.StatusCode.ABORTED,
    Reason.NO_DISK: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.NO_HISTORY: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.DISK_FAILED: grpc.StatusCode.UNAVAILABLE,
    # Not UNAVAILABLE, which invites a retry: the write has been applied in memory.
    Reason.NOT_ON_DISK: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.NOT_IMPLEMENTED: grpc.StatusCode.UNIMPLEMENTED,
    Reason.INTERNAL: grpc.StatusCode.INTERNAL,
}

# After these errors the same call may succeed later, unchanged and without a duplicate effect.
#
# Four other errors may be temporary too, but are not listed. MEMBER_UNREACHABLE is the result that Ping asked for,
# and has a delay only after a conditional write (`ProtocolError.retry_after`).
# RECORD_LIMIT needs deletions and a day's wait. After BROKEN_TRANSFER the transfer restarts, not the call. NOT_ON_DISK
# concerns a write that is in memory, which a retry would duplicate.
RETRY_SECONDS = {
    Reason.NOT_READY: 1,
    # Another node may respond at this address, or this one after a restart.
    Reason.STOPPING: 1,
    Reason.OUT_OF_SYNC: 1,
    Reason.SYNC_LIMIT: 1,
    Reason.QUERY_LIMIT: 1,
    Reason.QUEUE_LIMIT: 1,
    # The node continues to fetch the session's writes, so the next attempt may succeed.
    Reason.SESSION_BEHIND: 1,
    Reason.SESSION_LIMIT: 1,
    # The watcher's position in the log is kept, so it misses nothing if it resumes with its token.
    Reason.SLOW_WATCHER: 1,
    # Watches are long-lived, and a vanished watcher is detected only after 30 s.
    Reason.WATCH_LIMIT: 5,
    Reason.DISK_FAILED: 1,
    Reason.NO_MAJORITY: 1,
    # Clients that do not know this reason fail over because of the delay.
    Reason.CLOCK_WRONG: 5,
}
"""The retry delay in seconds for each retryable reason. Sent as google.rpc.RetryInfo."""

MESSAGE_BYTES = 1000
"""Maximum length of an error message, which may quote arbitrarily long input."""

METADATA_BYTES = 1600
"""Maximum length of a value in an error's metadata. Any list of lost writes fits, so only a key is ever cut."""

TRAILER_BYTES = 3500
"""Maximum encoded size of an error's message and details, which leaves room for the other headers in 4 KiB.

That is nginx's default buffer. It takes a larger response for a failure of the node.
"""


def status_of(error: ProtocolError) -> RpcStatus:
    """Return the google.rpc.Status of an error: ErrorInfo, plus BadRequest and RetryInfo where they apply."""
    message_bytes = MESSAGE_BYTES
    while True:
        status = _build_status(error, message_bytes)
        # gRPC sends the message percent-encoded, and the whole status again in base64.
        size = len(quote(status.message, safe=" ")) + status.ByteSize() * 4 // 3
        if size <= TRAILER_BYTES or message_bytes <= MESSAGE_BYTES // 8:
            return status
        message_bytes //= 2


def _build_status(error: ProtocolError, message_bytes: int) -> RpcStatus:
    message = _clip(str(error), message_bytes)
    metadata = {name: _clip(text, METADATA_BYTES) for name, text in error.metadata.items()}
    details: list[Message] = [ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=metadata)]
    if error.field:
        violation = BadRequest.FieldViolation(field=_clip(error.field, message_bytes), description=message)
        details.append(BadRequest(field_violations=[violation]))
    if seconds := RETRY_SECONDS.get(error.reason, error.retry_after):
        retry = RetryInfo()
        retry.retry_delay.FromSeconds(seconds)
        details.append(retry)
    packed = []
    for detail in details:
        box = AnyMessage()
        box.Pack(detail)
        packed.append(box)
    number, _ = STATUS[error.reason].value
    return RpcStatus(code=number, message=message, details=packed)


def reason_of(status: RpcStatus) -> str:
    """Return the reason in a status, or an empty string if it has none."""
    info = ErrorInfo()
    for detail in status.details:
        if detail.Unpack(info):
            return str(info.reason)
    return ""


def code_of(error: BaseException) -> grpc.StatusCode:
    """Return the status code that a caller receives for any exception of a handler."""
    if isinstance(error, ProtocolError):
        return STATUS[error.reason]
    return grpc.StatusCode.CANCELLED if isinstance(error, asyncio.CancelledError) else grpc.StatusCode.INTERNAL


def _clip(text: str, max_bytes: int) -> str:
    raw = text.encode(errors="replace")
    return text if len(raw) <= max_bytes else raw[: max_bytes - 3].decode(errors="ignore") + "..."
