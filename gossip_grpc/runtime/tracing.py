"""OpenTelemetry tracing: from a client's call, through the node that serves it, to every node that receives its write.

Imported only if `tracing` is on. Spans go to the process's tracer provider. A standalone node sets one up
(`export_spans`); applications that embed a node or a client provide their own.

Attribute names and the definition of an error follow the semantic conventions for RPC, version 1.45.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Any

import grpc.aio

from gossip_grpc.errors import ConfigError, without_extra
from gossip_grpc.version import __version__

try:
    from opentelemetry import trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ModuleNotFoundError as error:
    raise ConfigError(f"tracing: {without_extra('opentelemetry-api', 'otel')}") from error

if TYPE_CHECKING:
    from opentelemetry.context import Context

    from gossip_grpc.wire.links import Stamp

PARENT, STATE = "traceparent", "tracestate"
"""The W3C headers for the caller's span and for vendor-specific state: https://www.w3.org/TR/trace-context/."""

_PROPAGATOR = TraceContextTextMapPropagator()

_PROTOCOLS = {"grpc": "otlp_proto_grpc", "http/protobuf": "otlp_proto_http"}
"""The OTLP exporter for each value of OTEL_EXPORTER_OTLP_PROTOCOL."""

_FAULTS = frozenset(
    grpc.StatusCode[name]
    for name in ("UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS")
)
"""The status codes that count as errors in a server span. In a client span, every code but OK does."""

SPAN_FLUSH_TIMEOUT = 1.0
"""Seconds for which the exiting process waits for the collector to accept the last spans."""


@contextmanager
def export_spans(node_id: str) -> Iterator[None]:
    """Export the process's spans inside this block, as the OTEL_* variables specify; by default with OTLP over gRPC.

    Raises:
        ConfigError: the required packages are not installed.
    """
    try:
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource  # noqa: PLC0415
        from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415
        from opentelemetry.sdk.trace.export import BatchSpanProcessor  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise ConfigError(f"tracing: {without_extra('opentelemetry-sdk', 'otel')}") from error
    given = OTELResourceDetector().detect().attributes  # the user's resource attributes take precedence
    resource = Resource.create({"service.name": "gossip-grpc", "service.instance.id": node_id, **given})
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)  # a shutdown may take 30 s
    for exporter in _load_exporters():
        provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    try:
        yield
    finally:
        # The SDK ignores the timeout of a flush and keeps retrying.
        # unsupervised: the process exits whether or not it finishes
        flush = threading.Thread(target=provider.force_flush, daemon=True)
        flush.start()
        flush.join(SPAN_FLUSH_TIMEOUT)


def _load_exporters() -> Iterator[Any]:
    """Yield the configured span exporters."""
    for name in filter(None, map(str.strip, _read_variable("OTEL_TRACES_EXPORTER", "otlp").split(","))):
        if name == "none":
            continue
        protocol = _read_variable(
            "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", _read_variable("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
        )
        if name == "otlp" and protocol not in _PROTOCOLS:
            raise ConfigError(f"tracing: OTEL_EXPORTER_OTLP_PROTOCOL is {protocol!r}; use {' or '.join(_PROTOCOLS)}")
        kind = _PROTOCOLS[protocol] if name == "otlp" else name
        found = tuple(entry_points(group="opentelemetry_traces_exporter", name=kind))
        if not found:
            package = f"opentelemetry-exporter-{kind.replace('_', '-')}"
            raise ConfigError(f"tracing: there is no exporter {kind}; install {package} in gossip-grpc's environment")
        yield found[0].load()()


def _read_variable(name: str, default: str) -> str:
    return os.environ.get(name, "").strip() or default


class NodeSpans:
    """Records the spans of one node.

    Args:
        node_id: the node's id.
        code_of: maps a handler's exception to the status code that the caller receives.
    """

    def __init__(self, node_id: str, code_of: Callable[[BaseException], grpc.StatusCode]) -> None:
        self._tracer = trace.get_tracer("gossip-grpc", __version__)
        self._node_id = node_id
        self._code_of = code_of

    def wrap_handler(self, name: str, handler: Callable[[Any, Any], Awaitable[Any]]) -> Callable[[Any, Any], Any]:
        """Wrap the handler of a single-response method, so that each call from a traced client gets a span."""
        attributes = {**_rpc_attributes(name), "gossip.node": self._node_id}

        async def traced_handler(request: Any, caller: Any) -> Any:
            headers = defaultdict(list)
            for key, value in () if caller is None else caller.invocation_metadata() or ():
                headers[key].append(value)
            if PARENT not in headers:  # a node never starts a trace
                return await handler(request, caller)
            parent = _PROPAGATOR.extract(headers)
            with _record_call(self._tracer, name, parent, trace.SpanKind.SERVER, attributes, self._code_of):
                return await handler(request, caller)

        return traced_handler

    def current_span(self) -> tuple[str, str]:
        """Return the current span as `traceparent` and `tracestate` values; empty if it is not sampled."""
        return _trace_headers(None) if trace.get_current_span().get_span_context().trace_flags.sampled else ("", "")

    def record_arrival(self, stamp: Stamp, sender: str) -> tuple[str, str]:
        """Record a span for a write that has arrived from a neighbour, and return that span's headers."""
        attributes = {"gossip.node": self._node_id, "gossip.sender": sender, "gossip.write": str(stamp.dot)}
        parent = _PROPAGATOR.extract({PARENT: stamp.span, STATE: stamp.state})
        span = self._tracer.start_span("take a write", parent, trace.SpanKind.CONSUMER, attributes)
        span.end()
        return _trace_headers(trace.set_span_in_context(span))


class TracedChannel:
    """Wraps a blocking or asyncio channel to record client spans and propagate them. Implements what stubs need.

    Args:
        channel: the channel to wrap.
        address: the channel's target.
        is_async: whether the channel's calls are awaited.
    """

    def __init__(self, channel: Any, address: str, *, is_async: bool) -> None:
        self._channel = channel
        self._is_async = is_async
        host, _, port = address.rpartition(":")
        self._server: dict[str, str | int] = {"server.address": address}
        if port.isdecimal():
            self._server = {"server.address": host.strip("[]"), "server.port": int(port)}
        self._tracer = trace.get_tracer("gossip-grpc", __version__)
        self.unary_stream = channel.unary_stream
        self.stream_stream = channel.stream_stream

    def unary_unary(self, path: str, **coders: Any) -> Callable[..., Any]:
        """Return a traced callable for a unary method."""
        return self._wrap_method(path, self._channel.unary_unary(path, **coders))

    def stream_unary(self, path: str, **coders: Any) -> Callable[..., Any]:
        """Return a traced callable for a client-streaming method."""
        return self._wrap_method(path, self._channel.stream_unary(path, **coders))

    def _wrap_method(self, path: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(request: Any, *, timeout: float, metadata: tuple[tuple[str, str], ...] = ()) -> Any:
            with self._client_span(path) as headers:
                return method(request, timeout=timeout, metadata=(*metadata, *headers))

        async def call_async(request: Any, *, timeout: float, metadata: tuple[tuple[str, str], ...] = ()) -> Any:  # noqa: ASYNC109  gRPC's own parameter
            with self._client_span(path) as headers:
                return await method(request, timeout=timeout, metadata=(*metadata, *headers))

        return call_async if self._is_async else call

    @contextmanager
    def _client_span(self, path: str) -> Iterator[list[tuple[str, str]]]:
        """Record a client span, and yield the headers that propagate it."""
        attributes = {**_rpc_attributes(path), **self._server}
        with _record_call(self._tracer, path, None, trace.SpanKind.CLIENT, attributes, _client_code):
            yield [
                (header, value) for header, value in zip((PARENT, STATE), _trace_headers(None), strict=True) if value
            ]


@contextmanager
def _record_call(
    tracer: trace.Tracer,
    path: str,
    parent: Context | None,
    kind: trace.SpanKind,
    attributes: Mapping[str, Any],
    code_of: Callable[[BaseException], grpc.StatusCode],
) -> Iterator[None]:
    """Record a span for a call, with its status."""
    code = grpc.StatusCode.OK
    with tracer.start_as_current_span(
        path[1:], parent, kind, attributes, record_exception=False, set_status_on_exception=False
    ) as span:
        try:
            yield
        except BaseException as error:
            code = code_of(error)
            if kind is trace.SpanKind.CLIENT or code in _FAULTS:
                span.record_exception(error)
                span.set_attribute("error.type", code.name)
                span.set_status(trace.StatusCode.ERROR, str(error))
            raise
        finally:
            span.set_attribute("rpc.status_code", code.name)


def _client_code(error: BaseException) -> grpc.StatusCode:
    """Return the status code for an exception on the client side."""
    if isinstance(error, grpc.RpcError):
        return error.code()
    return grpc.StatusCode.CANCELLED if isinstance(error, asyncio.CancelledError) else grpc.StatusCode.UNKNOWN


def _rpc_attributes(path: str) -> Mapping[str, str]:
    """Return the span attributes that are known before a call is made."""
    return {"rpc.system.name": "grpc", "rpc.method": path[1:]}


def _trace_headers(context: Context | None) -> tuple[str, str]:
    """Return the span of a context, or the current span, as `traceparent` and `tracestate` values."""
    headers: dict[str, str] = {}
    _PROPAGATOR.inject(headers, context)
    return headers.get(PARENT, ""), headers.get(STATE, "")
