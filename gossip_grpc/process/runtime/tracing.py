"""OpenTelemetry tracing: from a client's call, through the node that serves it, to every node that receives its write.

This module has the client's spans, and what the node's spans share with them. It is imported only if `tracing` is on.
Spans go to the process's tracer provider. A daemon sets one up; applications that embed a node or a client provide
their own.

Attribute names and the definition of an error follow the semantic conventions for RPC, version 1.45.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import grpc.aio

from gossip_grpc.errors import ConfigError, without_extra
from gossip_grpc.version import __version__

try:
    from opentelemetry import trace as trace  # noqa: PLC0414  the node's spans get it from here, with this error
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ModuleNotFoundError as error:
    raise ConfigError(f"tracing: {without_extra('opentelemetry-api', 'otel')}") from error

lazy from opentelemetry.context import Context

PARENT, STATE = "traceparent", "tracestate"
"""The W3C headers for the caller's span and for vendor-specific state: https://www.w3.org/TR/trace-context/."""

PROPAGATOR = TraceContextTextMapPropagator()

_FAULTS = frozenset(
    grpc.StatusCode[name]
    for name in ("UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS")
)
"""The status codes that count as errors in a server span. In a client span, every code but OK does."""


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
        attributes = {**rpc_attributes(path), **self._server}
        with record_call(self._tracer, path, None, trace.SpanKind.CLIENT, attributes, _client_code):
            yield [(header, value) for header, value in zip((PARENT, STATE), trace_headers(None), strict=True) if value]


@contextmanager
def record_call(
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


def rpc_attributes(path: str) -> Mapping[str, str]:
    """Return the span attributes that are known before a call is made."""
    return {"rpc.system.name": "grpc", "rpc.method": path[1:]}


def trace_headers(context: Context | None) -> tuple[str, str]:
    """Return the span of a context, or the current span, as `traceparent` and `tracestate` values."""
    headers: dict[str, str] = {}
    PROPAGATOR.inject(headers, context)
    return headers.get(PARENT, ""), headers.get(STATE, "")
