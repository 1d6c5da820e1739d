"""Operations on counters and rate limits."""

from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import compress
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
    read_seconds,
    read_session,
    read_sync,
    read_time,
    select_method,
)
from gossip_grpc.client.results import (
    Counter,
    CounterEvent,
    CounterEventKind,
    Deletion,
    LimitResult,
    Session,
)
from gossip_grpc.gen.gossip.v1 import counter_pb2

_read_counter_kind = enum_reader(counter_pb2.CounterEventKind, CounterEventKind)


def get_counter(
    key: str, *, window: float | timedelta | None = None, ago: int = 0, timeout: float | None = None
) -> ClientCall[int]:
    """Reads a counter's value at the node. A counter that was never incremented is 0.

    With `window` (seconds), reads the current window of a windowed counter or a rate limit, or the one `ago` windows
    earlier. A window reads as 0 once its `keep` has run out.
    """
    key = checked.check_text("key", key)
    _check_needs_window("ago", ago != 0, window)
    request: Message = counter_pb2.CounterServiceGetRequest(key=key)
    if window is not None:
        length, ago = checked.encode_duration("window", window), checked.check_integer("ago", ago, 32)
        request = counter_pb2.CounterServiceGetWindowRequest(key=key, window=length, ago=ago)
    return unary_call(
        select_method("counter", "Get" if window is None else "GetWindow"),
        request,
        read_counter_response if window is None else lambda response: read_number(response.counter),
        read_session,
        timeout=timeout,
    )


def add_to_counter(
    key: str,
    amount: int = 1,
    *,
    window: float | timedelta | None = None,
    keep: float | timedelta | None = None,
    request_id: str | None = None,
    durability: str | None = None,
    timeout: float | None = None,
) -> ClientCall[int]:
    """Adds to a counter, or subtracts from it. Returns the new value.

    With `window` (seconds, at most 366 days), adds to the current window of a windowed counter, which is separate from
    the permanent counter of that key. A window can be read for `keep` seconds after its end, by default for one more
    window. Then it is freed.

    `request_id` (at most 128 bytes) is an idempotency key: calls with the same key and id count once, whichever nodes
    they reach. By default the client generates an id for each call, so it can safely retry until the deadline. Pass
    your own id to retry a failed call yourself. An empty id disables deduplication, and a call that a node may have
    received is then not retried.

    Raises InvalidArgumentError (reason COUNTER_OVERFLOW) if the value would overflow int64.
    """
    _check_needs_window("keep", keep is not None, window)
    key, amount = checked.check_text("key", key), checked.check_integer("amount", amount, 64)
    level, given_id = checked.encode_durability(durability), checked.check_request_id(request_id)
    if window is None:
        request: Message = counter_pb2.CounterServiceAddRequest(
            key=key, amount=amount, durability=level, request_id=given_id
        )
    else:
        request = counter_pb2.CounterServiceAddWindowRequest(
            key=key,
            amount=amount,
            durability=level,
            request_id=given_id,
            keep=None if keep is None else checked.encode_duration("keep", keep),
            window=checked.encode_duration("window", window),
        )
    return unary_call(
        select_method("counter", "Add" if window is None else "AddWindow"),
        request,
        read_add_response if window is None else read_add_window_response,
        read_session,
        timeout=timeout,
        needs_request_id=request_id is None,
    )


def check_limit(
    key: str,
    limit: int,
    window: float | timedelta = 60,
    amount: int = 1,
    sliding: bool = False,
    *,
    request_id: str | None = None,
    durability: str | None = None,
    timeout: float | None = None,
) -> ClientCall[LimitResult]:
    """Checks a rate limit of `limit` hits in `window` seconds, and counts `amount` hits if they are within it.

    A rejected request counts nothing. `amount=0` only reads what remains. With `sliding`, the previous window counts
    too, weighted by the part of it that lies within `window` seconds from now.

    The limit is exact at one node. Other nodes' hits count once they have been replicated, so a cluster may admit
    slightly more, and each side of a partition admits the whole limit. `request_id` works as in `add`.

    Hits are not added to the client's session, so a failover neither waits for them nor fails if they are lost.
    """
    return unary_call(
        lambda stubs: stubs.counter.Limit,
        counter_pb2.CounterServiceLimitRequest(
            key=checked.check_text("key", key),
            limit=checked.check_integer("limit", limit, 64),
            window=checked.encode_duration("window", window),
            amount=checked.check_integer("amount", amount, 64),
            sliding=checked.check_flag("sliding", sliding),
            durability=checked.encode_durability(durability),
            request_id=checked.check_request_id(request_id),
        ),
        read_limit_response,
        timeout=timeout,
        needs_request_id=request_id is None,
    )


def reset_counter(
    key: str, *, window: float | timedelta | None = None, durability: str | None = None, timeout: float | None = None
) -> ClientCall[Session]:
    """Sets a counter to 0. Increments that the node has not seen yet survive.

    With `window`, resets the current and the previous window of a windowed counter, which lifts a rate limit.

    A call that a node may have received is not retried, because a retry could cancel later increments.
    """
    key, level = checked.check_text("key", key), checked.encode_durability(durability)
    request: Message = counter_pb2.CounterServiceResetRequest(key=key, durability=level)
    if window is not None:
        length = checked.encode_duration("window", window)
        request = counter_pb2.CounterServiceResetWindowRequest(key=key, window=length, durability=level)
    return unary_call(
        select_method("counter", "Reset" if window is None else "ResetWindow"),
        request,
        lambda response: Session.from_message(response.session),
        lambda _, session: session,
        timeout=timeout,
    )


def delete_counter(key: str, *, durability: str | None = None, timeout: float | None = None) -> ClientCall[Deletion]:
    """Deletes a permanent counter. Its records are freed after `tombstone_retention`.

    Increments that the node has not seen yet survive. A call that a node may have received is not retried, since it
    could delete later increments.
    """
    return unary_call(
        lambda stubs: stubs.counter.Delete,
        counter_pb2.CounterServiceDeleteRequest(
            key=checked.check_text("key", key), durability=checked.encode_durability(durability)
        ),
        lambda response: Deletion(response.found, Session.from_message(response.session)),
        lambda _, deletion: deletion.session,
        timeout=timeout,
    )


def delete_counters(keys: Sequence[str], *, durability: str | None = None) -> ClientCall[list[str]]:
    """Deletes up to 100 counters in one call, and returns the keys of those that the node had."""
    return unary_call(
        lambda stubs: stubs.counter.DeleteMany,
        counter_pb2.CounterServiceDeleteManyRequest(
            entries=[counter_pb2.DeletedCounter(key=checked.check_text("key", key)) for key in keys],
            durability=checked.encode_durability(durability),
        ),
        lambda response: list(compress(keys, response.found)),
        lambda response, _: Session.from_message(response.session),
        timeout=None,
    )


def compact_counter(key: str, *, durability: str | None = None, timeout: float | None = None) -> ClientCall[int]:
    """Folds up to 200 shares of past members into one, and returns how many. The value stays the same.

    Raises:
        InvalidArgumentError: the node is not the oldest member, is not in sync, or has no majority.
    """
    return unary_call(
        lambda stubs: stubs.counter.Compact,
        counter_pb2.CounterServiceCompactRequest(
            key=checked.check_text("key", key), durability=checked.encode_durability(durability)
        ),
        lambda response: response.shares,
        lambda response, _: Session.from_message(response.session),
        timeout=timeout,
    )


def list_counters(
    prefix: str = "",
    page_size: int = 0,
    *,
    window: float | timedelta | None = None,
    ago: int = 0,
    timeout: float | None = None,
) -> Listing[Counter]:
    """Iterates over the counters whose keys have the prefix, in order of the keys, page by page.

    With `window` and `ago`, as in `get`, lists the windowed counters of one window instead.
    """
    _check_needs_window("ago", ago != 0, window)
    fields: dict[str, Any] = {
        "prefix": checked.check_text("prefix", prefix),
        "page_size": checked.check_page_size(page_size),
    }
    make_request: Callable[..., Message] = counter_pb2.CounterServiceListRequest
    if window is not None:
        make_request = counter_pb2.CounterServiceListWindowRequest
        fields |= {"window": checked.encode_duration("window", window), "ago": checked.check_integer("ago", ago, 32)}
    return paged_call(
        select_method("counter", "List" if window is None else "ListWindow"),
        lambda token: make_request(**fields, page_token=token),
        lambda response: map(_read_counter, response.counters),
        timeout=timeout,
    )


def _check_needs_window(field: str, is_given: bool, window: object) -> None:
    if is_given and window is None:
        raise checked.invalid_argument(field, "applies only to windowed counters; give window too")


def watch_counters(
    prefix: str = "", token: str = "", *, reconnect: float = DEFAULT_RECONNECT, report_sync: bool = False
) -> Stream[CounterEvent]:
    """Streams all counters with the prefix, and then their changes as the node sees them, until it is closed.

    Pass the token of the last received event to resume after it. If the node no longer has the later events, it sends
    RESET and then all counters again. After a lost connection, the stream reconnects for up to `reconnect` seconds.
    With `report_sync`, a SYNC event reports each change of the node's sync status.
    """
    return resumable_stream(
        lambda stubs: stubs.counter.Watch,
        counter_pb2.CounterServiceWatchRequest(
            prefix=checked.check_text("prefix", prefix),
            resume_token=checked.check_text("token", token),
            report_sync=checked.check_flag("report_sync", report_sync),
        ),
        _read_counter_event,
        _reset_counters,
        reconnect=reconnect,
    )


def _read_counter(counter: counter_pb2.Counter) -> Counter:
    return Counter(counter.key, read_number(counter))


def _read_counter_event(response: counter_pb2.CounterServiceWatchResponse) -> CounterEvent:
    return CounterEvent(
        kind=CounterEventKind.DELETED if response.deleted else _read_counter_kind(response.kind),
        counter=_read_counter(response.counter) if response.HasField("counter") else None,
        old_value=read_number(response.old_counter),
        dot=read_dot(response.dot) if response.HasField("dot") else None,
        clock=response.clock,
        token=response.resume_token,
        cause=response.cause,
        happened_at=read_time(response, "observe_time"),
        sync=read_sync(response),
    )


def _reset_counters(cause: str) -> CounterEvent:
    return CounterEvent(CounterEventKind.RESET, None, 0, None, 0, "", cause)


def read_number(counter: counter_pb2.Counter) -> int:
    """Reads a counter's value, even if it exceeds int64."""
    return int(counter.exact_value) if counter.exact_value else counter.value


# An embedded node recognizes calls by the next readers, and computes their results directly (direct_calls.py).


def read_counter_response(response: counter_pb2.CounterServiceGetResponse) -> int:
    """Decodes the result of `counter.get` without a window."""
    return read_number(response.counter)


def read_add_response(response: counter_pb2.CounterServiceAddResponse) -> int:
    """Decodes the result of `counter.add` without a window."""
    return read_number(response.counter)


def read_add_window_response(response: counter_pb2.CounterServiceAddWindowResponse) -> int:
    """Decodes the result of `counter.add` with a window."""
    return read_number(response.counter)


def read_limit_response(response: counter_pb2.CounterServiceLimitResponse) -> LimitResult:
    """Decodes the result of `counter.limit`."""
    return LimitResult(response.allowed, response.remaining, read_seconds(response.reset_after))
