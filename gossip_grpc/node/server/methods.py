"""A listener's method table, which dispatches all calls regardless of their transport.

A call can arrive as a gRPC call, in a pipeline message, or over HTTP. Each transport passes in bytes or a message with
a `Caller`, and gets back messages or a `ProtocolError`, so limits, permissions and errors are the same for all. This
module does not depend on gRPC.
"""

import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from gossip_grpc.common.responses import CLUSTER
from gossip_grpc.errors import LimitError, LocalError, ProtocolError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.node.calls.caller import Caller
from gossip_grpc.node.calls.stream_checks import StreamCheck, StreamChecker
from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES, NoRoomError, Reservation
from gossip_grpc.node.server.access.stream_limit import StreamLimit
from gossip_grpc.node.wire.item_counts import has_more_items
from gossip_grpc.process.config.rules import format_value
from gossip_grpc.process.runtime.logs import get_logger
from gossip_grpc.version import __version__

MAX_DATA_REQUEST_BYTES = 8 << 20
"""Largest request that is decoded. A decoded message can take many times as much memory."""

MAX_QUERY_REQUEST_BYTES = 1 << 20
"""Largest request that carries no data. No valid one is larger, and decoding a million fields stalls the node."""

MAX_REQUEST_ITEMS = 1 << 16
"""Items in all lists and maps of a client's request. They take up to 10 MiB, and the largest batch has about half."""

_ESSENTIAL_METHODS = frozenset(
    {
        *("Check", "GetStatus"),
        *("Delete", "DeleteMany", "Remove", "Deregister", "DeregisterScoped", "Unlock", "Leave"),
        *("Heartbeat", "Lock", "Register", "Touch"),
    }
)
"""Probes, deletes, releases and renewals, in any service. They have room in the memory budget when others have none."""

type Request = bytes | Message
"""A request as bytes or as a message."""


def _check_cluster(caller: Caller, own: str) -> None:
    """Reject a call that is meant for another cluster, whose node used to have this address.

    Raises:
        LocalError: the caller names another cluster.
    """
    for name, value in caller.invocation_metadata() or ():
        if name == CLUSTER and value != own:
            raise LocalError(
                f"this node belongs to the cluster {own!r}, and the "
                f"caller to {format_value(value)}; nothing was done; remove this address from the caller's list, or "
                "restart the caller if its cluster was renamed",
                reason=Reason.FOREIGN_CLUSTER,
            )


@dataclass(frozen=True, slots=True)
class RpcMethod:
    """One RPC method.

    Attributes:
        name: the gRPC path, such as `/gossip.v1.KeyValueService/Put`.
        request: the request class.
        response: the response class.
        client_streaming: whether the method takes a stream of requests.
        server_streaming: whether the method returns a stream of responses.
        handler: the servicer's method. It receives the request or an iterator of requests, and the caller.
        max_request_bytes: the size limit of each request.
        needs_message: whether a call without a request is rejected, because an empty one could be another write.
        is_read: whether the handler may run twice for one call.
        is_paged: whether it returns a page of a listing.
        can_conflict: whether its response may have a `conflict` with a large value, in which case it may too.
        is_essential: whether it is a probe, a delete, a release or a renewal.
        can_wait: whether its request may ask the node to wait, as for a lock.
        is_for_peers: whether only members may call it, whose chunks are bounded by their bytes alone.
    """

    name: str
    request: type[Message]
    response: type[Message]
    client_streaming: bool
    server_streaming: bool
    handler: Callable[[Any, Any], Any]
    max_request_bytes: int = MAX_QUERY_REQUEST_BYTES
    needs_message: bool = False
    is_read: bool = False
    is_paged: bool = False
    can_conflict: bool = False
    is_essential: bool = False
    can_wait: bool = False
    is_for_peers: bool = False

    @property
    def is_unary(self) -> bool:
        """Whether it has one request and one response."""
        return not (self.client_streaming or self.server_streaming)

    def has_wait(self, request: Request) -> bool:
        """Whether a request, which may still be encoded, asks the node to wait."""
        if not self.can_wait:
            return False
        try:
            message: Any = self.decode(request) if isinstance(request, bytes) else request
        except DecodeError, LimitError:
            return False
        return bool(message.wait.ByteSize()) and not getattr(message, "token", 0)  # a renewal never waits

    def decode(self, raw: bytes) -> Message:
        """Decode a request, or raise DecodeError. Raise LimitError if it would take far more memory than its bytes."""
        may_exceed = len(raw) > MAX_REQUEST_ITEMS and not self.is_for_peers
        if may_exceed and has_more_items(self.request.DESCRIPTOR, raw, MAX_REQUEST_ITEMS):
            raise LimitError(
                f"the message has more than {MAX_REQUEST_ITEMS:,} items in its lists and maps; nothing was done; "
                "split it into several calls",
                reason=Reason.MESSAGE_LIMIT,
            )
        return self.request.FromString(raw)


type Authorize = Callable[[RpcMethod, Any, Caller], None]
"""Called with each request before it is handled. It raises ProtocolError to reject the request."""

type Admit = Callable[[RpcMethod, Caller], None]
"""Called with each call before its request is read. It raises ProtocolError if every request would be rejected."""

type Follow = Callable[[RpcMethod, Any, Caller], StreamCheck | None]
"""Called once per response stream.

It may return a check that runs before each response, and that raises ProtocolError to end the stream.
"""

type Traced = Callable[[str, Callable[[Any, Any], Any]], Callable[[Any, Any], Any]]
"""Given the name of a method and its handler, returns the handler to use."""


def serialize(message: Message) -> bytes:
    return message.SerializeToString()


class MethodTable:
    """The methods of one listener.

    Args:
        servicers: the servicer of each service.
        listener: describes the listener in the error for an unknown method.
        limits: describes the size limits in the error for an oversized request.
        cluster: the cluster name, if callers of other clusters are to be rejected.
        refused: called with the caller and each error that its request has caused.
        admit: checks a caller before its requests are read.
        authorize: checks each request.
        follow: detect that a stream must end, for example because its caller has lost its permission. With these and
            `admit`, an idle stream of requests also ends once an empty request would be rejected.
        traced: wraps the handlers of single-response methods to record spans; None if tracing is off.

    Attributes:
        calls: the number of calls, by method name.
        failures: the number of failed calls, by reason.
        unary_names: the names of the methods that have one request and one response.
        essential_names, waiting_names: those of the methods with `is_essential`, and with `can_wait`.
    """

    def __init__(
        self,
        servicers: Mapping[ServiceDescriptor, object],
        *,
        listener: str,
        limits: str,
        cluster: str = "",
        refused: Callable[[Caller, ProtocolError], None] | None = None,
        admit: Admit | None = None,
        authorize: Authorize | None = None,
        follow: Sequence[Follow] = (),
        traced: Traced | None = None,
    ) -> None:
        self._listener = listener
        self._limits = limits
        self._cluster = cluster
        self._on_rejected = refused
        self._admit = admit
        self._authorize = authorize
        self._follow = follow
        self._checker = StreamChecker()
        self._stream_limit = StreamLimit()
        self.calls: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        self._log = get_logger()
        self._methods = {
            method.name: method
            for service, servicer in servicers.items()
            for method in (_build_method(each, servicer, traced) for each in service.methods)
        }
        self.unary_names = frozenset(method.name for method in self if method.is_unary)
        self.essential_names = frozenset(method.name for method in self if method.is_essential)
        self.waiting_names = frozenset(method.name for method in self if method.can_wait)

    def add_service_alias(self, service: str, name: str) -> None:
        """Serve a service under a second name."""
        for method in list(self):
            if method.name.startswith(f"/{service}/"):
                other = replace(method, name=f"/{name}/{method.name.rpartition('/')[2]}")
                self._methods[other.name] = other

    def __iter__(self) -> Iterator[RpcMethod]:
        return iter(self._methods.values())

    def find(self, name: str) -> RpcMethod:
        """Look up a method by name.

        Raises:
            LocalError: the method does not exist.
        """
        method = self._methods.get(name)
        if method is None:
            raise LocalError(self._describe_unknown_method(name), reason=Reason.NOT_IMPLEMENTED)
        return method

    def _describe_unknown_method(self, name: str) -> str:
        """Blame the port only if it lacks the whole service."""
        problem = f"version {__version__} has no method {format_value(name.removeprefix('/'))}"
        service = name.rpartition("/")[0]
        siblings = [known.rpartition("/")[2] for known in self._methods if known.startswith(f"{service}/")]
        if service and siblings:
            return f"{problem}; the methods of that service are {', '.join(siblings)}"
        return f"{self._listener}; {problem} there"

    def admit(self, method: RpcMethod, caller: Caller, reserve: Callable[[], None] | None = None) -> None:
        """Reject a caller before reading its requests, if none of them could be accepted.

        Args:
            reserve: reserves room for an authenticated call, or raises ProtocolError.

        Raises:
            ProtocolError: the caller is rejected.
        """
        try:
            if self._cluster:
                _check_cluster(caller, self._cluster)
            if self._admit is not None:
                self._admit(method, caller)
            if reserve is not None:
                reserve()
        except ProtocolError as error:
            self.calls[method.name] += 1
            self.record_failure(error, caller)
            raise

    def authorize(self, name: str, request: Message, caller: Caller) -> None:
        """Raise the error that a request would get for its size or its permissions, without handling it."""
        try:
            self._decode_request(self.find(name), request, caller)
        except ProtocolError as error:
            self.calls[name] += 1
            self.record_failure(error, caller)
            raise

    async def handle_unary(self, name: str, request: Request | AsyncIterator[Request], caller: Caller) -> Any:
        """Handle a call that has a single response.

        Args:
            name: the method's name.
            request: the request, or an iterator of requests for a client-streaming method.
            caller: the caller.

        Raises:
            ProtocolError: the call failed.
        """
        method = self._methods.get(name) or self.find(name)
        decode: Any = self._decode_requests if method.client_streaming else self._decode_request
        self.calls[name] += 1
        try:
            return await method.handler(decode(method, request, caller), caller)
        except NoRoomError:
            raise
        except ProtocolError as error:
            self.record_failure(error, caller)
            raise  # as its own cause it would be a cycle, which keeps the request until a garbage collection
        except Exception as error:
            raise self.record_failure(error, caller) from error

    async def build_response(
        self,
        name: str,
        request: Request | AsyncIterator[Request],
        reservation: Reservation,
        encode: Callable[[Any], bytes] = serialize,
    ) -> bytes:
        """Like `handle_unary`, for a transport, which must pass a large result to `Reservation.start_write`.

        A call that has written nothing is repeated later if its response finds no room, so that it waits without one.
        """
        caller, method = reservation.caller, self.find(name)
        if not (method.is_read or method.can_conflict):
            if (budget := reservation.budget).used and 2 * budget.used > budget.limit:
                await reservation.wait_for_room()
            return encode(await self.handle_unary(name, request, caller))
        while True:
            given = copy(request) if isinstance(request, Message) else request  # authorization narrows it in place
            if method.is_paged:  # for `require_room`, which is too costly for every small read
                reservation.bind_task(is_stream=False)
            try:
                data = encode(response := await self.handle_unary(name, given, caller))
                has_written = method.can_conflict and not response.HasField("conflict")
                if len(data) <= FREE_RESPONSE_BYTES or has_written or reservation.try_reserve(len(data)):
                    if reservation.reserved > len(data):
                        reservation.shrink(len(data))
                    return data
                del data, response
            except NoRoomError:
                pass
            finally:
                if method.is_paged:  # the task's next call may be another
                    reservation.unbind_task()
            await reservation.wait_for_room()
            self.calls[name] -= 1

    async def handle_stream(
        self, name: str, request: Request | AsyncIterator[Request], caller: Caller
    ) -> AsyncGenerator[Any]:
        """Like `handle_unary`, for a stream of responses. Closing the generator ends the call."""
        method = self.find(name)
        decode: Any = self._decode_requests if method.client_streaming else self._decode_request
        self.calls[name] += 1
        try:
            sent = copy(request) if isinstance(request, Message) else request
            given, checks = decode(method, request, caller), []
            if self._follow and not method.client_streaming:  # authorization has narrowed `given` in place
                original = method.request.FromString(sent) if isinstance(sent, bytes) else sent
                checks = [follow(method, original, caller) for follow in self._follow]
            responses = method.handler(given, caller)
            for check in filter(None, checks):
                responses = self._checker.guard_stream(responses, check)
            async with contextlib.aclosing(responses):
                with self._stream_limit.admit_stream(name, caller):
                    async for response in responses:
                        yield response
                        del response  # an idle stream must not keep it
        except ProtocolError as error:
            self.record_failure(error, caller)
            raise
        except Exception as error:
            raise self.record_failure(error, caller) from error

    async def _decode_requests(
        self, method: RpcMethod, requests: AsyncGenerator[Request], caller: Caller
    ) -> AsyncIterator[Any]:
        if self._follow and self._admit is not None:
            check = partial(self._decode_request, method, b"", caller)
            requests = self._checker.guard_stream(requests, check, checks_items=False)
        async for request in requests:
            try:
                message = self._decode_request(method, request, caller)
            except DecodeError:
                # Converted here, because the handler that reads the stream may add metadata to the error.
                raise _undecodable_request_error() from None
            yield message

    def _decode_request(self, method: RpcMethod, request: Request, caller: Caller) -> Any:
        size = len(request) if isinstance(request, bytes) else request.ByteSize()
        if size > method.max_request_bytes:
            raise LimitError(
                f"the message has {size:,} bytes; at most {method.max_request_bytes:,} are allowed: {self._limits}",
                reason=Reason.MESSAGE_LIMIT,
            )
        message: Any = method.decode(request) if isinstance(request, bytes) else request
        if self._authorize is not None:
            self._authorize(method, message, caller)
        return message

    def record_failure(self, error: Exception, caller: Caller) -> ProtocolError:
        """Count a failure, and return the error for the caller.

        An unexpected exception is logged and becomes INTERNAL.
        """
        if isinstance(error, DecodeError):
            error = _undecodable_request_error()
        self.failures[error.reason if isinstance(error, ProtocolError) else Reason.INTERNAL] += 1
        if isinstance(error, ProtocolError):
            if self._on_rejected is not None:
                self._on_rejected(caller, error)
            return error
        self._log.error("handler failed", error=repr(error), exc_info=error)
        return ProtocolError("internal error; see the node's log", reason=Reason.INTERNAL)


def slow_consumer_error(response: Any, patience: float) -> LimitError:
    """Return the error for a caller that has not read a response for `patience` seconds."""
    token = getattr(response, "resume_token", "")
    return LimitError(
        f"the caller has read nothing for {patience:g} s; "
        + ("resume with the token" if token else "start over")
        + ", and read faster",
        reason=Reason.SLOW_WATCHER,
        metadata={"resume_token": token} if token else {},
    )


def _build_method(descriptor: MethodDescriptor, servicer: object, traced: Traced | None) -> RpcMethod:
    name = f"/{descriptor.containing_service.full_name}/{descriptor.name}"
    handler = getattr(servicer, descriptor.name)
    rule = descriptor.GetOptions().Extensions[common_pb2.rule]
    is_write = rule.retry not in (common_pb2.RETRY_UNSPECIFIED, common_pb2.RETRY_READ_ONLY)
    return RpcMethod(
        name,
        GetMessageClass(descriptor.input_type),
        GetMessageClass(descriptor.output_type),
        descriptor.client_streaming,
        descriptor.server_streaming,
        handler if traced is None or descriptor.server_streaming else traced(name, handler),
        MAX_DATA_REQUEST_BYTES if rule.carries_data else MAX_QUERY_REQUEST_BYTES,
        needs_message=is_write and bool(descriptor.input_type.fields),
        is_read=rule.retry == common_pb2.RETRY_READ_ONLY and not descriptor.client_streaming,
        is_paged="page_size" in descriptor.input_type.fields_by_name,
        can_conflict="conflict" in descriptor.output_type.fields_by_name,
        is_essential=descriptor.name in _ESSENTIAL_METHODS,
        can_wait="wait" in descriptor.input_type.fields_by_name,
        is_for_peers=descriptor.containing_service.name.startswith("Peer"),
    )


def _undecodable_request_error() -> RemoteError:
    return RemoteError("the request is not a message of this method's type; check the client's stubs")
