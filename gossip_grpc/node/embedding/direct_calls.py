"""Runs an embedded node's most frequent calls without a coroutine or a response message.

The servicers still validate and apply each request. Only the last step differs from a remote call: the result is built
from the store's records instead of being encoded and decoded again.

A call is looked up by its response reader, because each function here computes what that reader would have returned. A
call with another reader, such as one that a mirror has wrapped, takes the ordinary path.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from gossip_grpc.client import limiter_transport as limiter_calls
from gossip_grpc.client.limiter.node.calls import NodeAnswer
from gossip_grpc.client.operations import counters, kv
from gossip_grpc.client.results import Dot, Entry, LimitResult, Origin, Session
from gossip_grpc.core.model import records
from gossip_grpc.gen.gossip.v1 import counter_pb2, kv_pb2
from gossip_grpc.node.server.transport.listeners import Servicers
from gossip_grpc.node.wire.common import clamp_int64

type DirectRead = Callable[[Servicers, Any, float], Any]
"""Takes the servicers, a request and the time, and returns the call's result. It must not change any state."""

type DirectWrite = Callable[[Servicers, Any, float], Any]
"""Takes the same arguments, and returns the call's result."""


@lru_cache(1024)
def _convert_origin(origin: records.Origin) -> Origin:
    return Origin(*origin)


def _get_entry(servicers: Servicers, request: kv_pb2.KeyValueServiceGetRequest, now: float) -> Entry:
    record = servicers.kv.read_record(request.key, now)
    content, dot = record.content, Dot(_convert_origin(record.origin), record.sequence)
    lineage, clock = record.lineage, record.clock
    flags, version = (0, clock) if lineage is None else (lineage.flags, lineage.ordinal or clock)
    if type(content) is not records.Lease:
        return Entry(record.slot, content, dot, clock, None, False, flags, version)
    value, expires_at, node_bound, _ = content
    return Entry(record.slot, value, dot, clock, expires_at / 1000 or None, node_bound, flags, version)


def _get_counter(servicers: Servicers, request: counter_pb2.CounterServiceGetRequest, _now: float) -> int:
    return servicers.counter.read_value(request.key)


def _put_entry(servicers: Servicers, request: kv_pb2.KeyValueServicePutRequest, now: float) -> Session:
    record = servicers.kv.apply_put(request, now)
    return Session(record.clock, (Dot(_convert_origin(record.origin), record.sequence),))


def _add_to_counter(servicers: Servicers, request: counter_pb2.CounterServiceAddRequest, now: float) -> int:
    value, _, _ = servicers.counter.apply_add(request, now)
    servicers.counter.record_embedded_call(now)
    return value


def _add_to_window(servicers: Servicers, request: counter_pb2.CounterServiceAddWindowRequest, now: float) -> int:
    value, _, _ = servicers.counter.apply_add_window(request, now)
    servicers.counter.record_embedded_call(now)
    return value


def _check_limit(servicers: Servicers, request: counter_pb2.CounterServiceLimitRequest, now: float) -> LimitResult:
    (allowed, remaining, reset_after), _ = servicers.counter.apply_limit(request, now)
    servicers.counter.record_embedded_call(now)
    return LimitResult(allowed, clamp_int64(remaining), reset_after / 1000)


def _decide_for_limiter(
    servicers: Servicers, request: counter_pb2.CounterServiceLimitRequest, now: float
) -> NodeAnswer:
    decision, _ = servicers.counter.apply_limit(request, now)
    servicers.counter.record_embedded_call(now)
    return decision, 0


DIRECT_READS: dict[object, DirectRead] = {
    kv.read_get_response: _get_entry,
    counters.read_counter_response: _get_counter,
}

DIRECT_WRITES: dict[object, DirectWrite] = {
    kv.read_put_response: _put_entry,
    counters.read_add_response: _add_to_counter,
    counters.read_add_window_response: _add_to_window,
    counters.read_limit_response: _check_limit,
    limiter_calls.read_decision: _decide_for_limiter,
}
