"""Operations on sets."""

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

from google.protobuf.message import Message

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import (
    DEFAULT_RECONNECT,
    ClientCall,
    Listing,
    Stream,
    paged_call,
    resumable_stream,
    unary_call,
)
from gossip_grpc.client.operations.fields import (
    enum_reader,
    read_dot,
    read_session,
    read_sync,
    read_time,
    read_value,
    select_method,
)
from gossip_grpc.client.results import (
    SetEvent,
    SetEventKind,
    SetSummary,
    Value,
)
from gossip_grpc.gen.gossip.v1 import set_pb2

_read_set_kind = enum_reader(set_pb2.SetEventKind, SetEventKind)
_read_set_change_reason = enum_reader(set_pb2.SetChangeReason, SetEventKind)


def list_elements(key: str, *, timeout: float | None = None) -> Listing[Value]:
    """Returns the elements of a set. A set that was never added to is empty.

    A large set is fetched in pages, which are not a snapshot: concurrent writes may or may not appear.
    """
    return _list_elements(checked.check_text("key", key), timeout, only_hidden=False)


def list_hidden_elements(key: str) -> Listing[Value]:
    """Iterates over the node-bound elements that are hidden while their node is down."""
    return _list_elements(key, None, only_hidden=True)


def _list_elements(key: str, timeout: float | None, *, only_hidden: bool) -> Listing[Value]:
    return paged_call(
        lambda stubs: stubs.set.Get,
        lambda token: set_pb2.SetServiceGetRequest(key=key, page_token=token, only_hidden=only_hidden),
        lambda response: [value.text or value.data for value in response.elements],
        read_session,
        timeout=timeout,
    )


def has_element(key: str, element: Value, *, timeout: float | None = None) -> ClientCall[bool]:
    """Returns whether a set has an element, at a cost that does not depend on its size. Text never equals bytes."""
    request = set_pb2.SetServiceContainsRequest(
        key=checked.check_text("key", key), elements=[checked.encode_value("element", element)]
    )
    return _check_elements(request, lambda found: found[0], timeout)


def has_elements(key: str, *elements: Value, timeout: float | None = None) -> ClientCall[list[bool]]:
    """Returns whether a set has each of up to 1,000 elements, in their order."""
    request = set_pb2.SetServiceContainsRequest(key=checked.check_text("key", key))
    return _check_elements(checked.add_elements(request, elements), list, timeout)


def _check_elements[T](
    request: set_pb2.SetServiceContainsRequest, read: Callable[[Sequence[bool]], T], timeout: float | None
) -> ClientCall[T]:
    return unary_call(
        lambda stubs: stubs.set.Contains,
        request,
        lambda response: read(response.found),
        read_session,
        timeout=timeout,
    )


def add_elements(
    key: str,
    *elements: Value,
    ttl: float | timedelta | None = None,
    node_bound: bool = False,
    durability: str | None = None,
    timeout: float | None = None,
) -> ClientCall[int]:
    """Adds elements to a set, all or none. Returns how many of them were new to the node.

    With `ttl` (seconds) the elements expire unless they are added again. With `node_bound` they are hidden while the
    node is dead or has left. An element is present as long as any node's addition of it is.

    A call that a node may have received is not retried, because a retry could restore an element that another client
    has removed.
    """
    fields: dict[str, Any] = {
        "key": checked.check_text("key", key),
        "durability": checked.encode_durability(durability),
    }
    is_ephemeral = checked.check_flag("node_bound", node_bound) or ttl is not None
    if is_ephemeral:
        lifetime = checked.encode_expiry("ttl", ttl)
        request: Message = set_pb2.SetServiceAddEphemeralRequest(**fields, ttl=lifetime, node_bound=node_bound)
    else:
        request = set_pb2.SetServiceAddRequest(**fields)
    return unary_call(
        select_method("set", "AddEphemeral" if is_ephemeral else "Add"),
        checked.add_elements(request, elements),
        lambda response: response.added,
        read_session,
        timeout=timeout,
    )


def remove_elements(
    key: str, *elements: Value, durability: str | None = None, timeout: float | None = None
) -> ClientCall[int]:
    """Removes elements from a set. Returns how many of them the node had.

    A call that a node may have received is not retried, because a retry could remove an element that another client has
    added.
    """
    request = set_pb2.SetServiceRemoveRequest(
        key=checked.check_text("key", key), durability=checked.encode_durability(durability)
    )
    return unary_call(
        lambda stubs: stubs.set.Remove,
        checked.add_elements(request, elements),
        lambda response: response.removed,
        read_session,
        timeout=timeout,
    )


def list_sets(prefix: str = "", page_size: int = 0, *, timeout: float | None = None) -> Listing[SetSummary]:
    """Iterates over all non-empty sets whose keys have the prefix, in key order."""
    prefix, page_size = checked.check_text("prefix", prefix), checked.check_page_size(page_size)
    return _list_sets(prefix, page_size, timeout, only_hidden=False)


def list_hidden_sets(prefix: str) -> Listing[SetSummary]:
    """Iterates over the sets that have hidden elements. Their sizes are 0."""
    return _list_sets(prefix, 0, None, only_hidden=True)


def _list_sets(prefix: str, page_size: int, timeout: float | None, *, only_hidden: bool) -> Listing[SetSummary]:
    return paged_call(
        lambda stubs: stubs.set.List,
        lambda token: set_pb2.SetServiceListRequest(
            prefix=prefix, page_size=page_size, page_token=token, only_hidden=only_hidden
        ),
        lambda response: (SetSummary(summary.key, summary.size) for summary in response.sets),
        timeout=timeout,
    )


def watch_sets(
    prefix: str = "", token: str = "", *, reconnect: float = DEFAULT_RECONNECT, report_sync: bool = False
) -> Stream[SetEvent]:
    """Streams all elements of the sets with the prefix, and then their changes as the node sees them.

    Pass the token of the last received event to resume after it. If the node no longer has the later events, it sends
    RESET and then all elements again. After a lost connection, the stream reconnects for up to `reconnect` seconds.
    With `report_sync`, a SYNC event reports each change of the node's sync status.
    """
    return resumable_stream(
        lambda stubs: stubs.set.Watch,
        set_pb2.SetServiceWatchRequest(
            prefix=checked.check_text("prefix", prefix),
            resume_token=checked.check_text("token", token),
            report_sync=checked.check_flag("report_sync", report_sync),
        ),
        _read_set_event,
        _reset_sets,
        reconnect=reconnect,
    )


def _read_set_event(response: set_pb2.SetServiceWatchResponse) -> SetEvent:
    reason = _read_set_change_reason(response.reason)
    return SetEvent(
        kind=_read_set_kind(response.kind) if reason is SetEventKind.UNKNOWN else reason,
        key=response.key,
        element=read_value(response.element) if response.HasField("element") else None,
        dot=read_dot(response.dot) if response.HasField("dot") else None,
        clock=response.clock,
        token=response.resume_token,
        cause=response.cause,
        happened_at=read_time(response, "observe_time"),
        sync=read_sync(response),
    )


def _reset_sets(cause: str) -> SetEvent:
    return SetEvent(SetEventKind.RESET, "", None, None, 0, "", cause)
