"""The spans of a node, and their export from a daemon. Imported only if `tracing` is on."""

import os
import threading
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from importlib.metadata import entry_points
from typing import Any

import grpc

from gossip_grpc.errors import ConfigError, without_extra
from gossip_grpc.process.runtime.tracing import (
    PARENT,
    PROPAGATOR,
    STATE,
    record_call,
    rpc_attributes,
    trace,
    trace_headers,
)
from gossip_grpc.version import __version__
lazy from gossip_grpc.node.wire.links import Stamp

_PROTOCOLS = {"grpc": "otlp_proto_grpc", "http/protobuf": "otlp_proto_http"}
"""The OTLP exporter for each value of OTEL_EXPORTER_OTLP_PROTOCOL."""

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
        attributes = {**rpc_attributes(name), "gossip.node": self._node_id}

        async def traced_handler(request: Any, caller: Any) -> Any:
            headers = defaultdict(list)
            for key, value in () if caller is None else caller.invocation_metadata() or ():
                headers[key].append(value)
            if PARENT not in headers:  # a node never starts a trace
                return await handler(request, caller)
            parent = PROPAGATOR.extract(headers)
            with record_call(self._tracer, name, parent, trace.SpanKind.SERVER, attributes, self._code_of):
                return await handler(request, caller)

        return traced_handler

    def current_span(self) -> tuple[str, str]:
        """Return the current span as `traceparent` and `tracestate` values; empty if it is not sampled."""
        return trace_headers(None) if trace.get_current_span().get_span_context().trace_flags.sampled else ("", "")

    def record_arrival(self, stamp: Stamp, sender: str) -> tuple[str, str]:
        """Record a span for a write that has arrived from a neighbour, and return that span's headers."""
        attributes = {"gossip.node": self._node_id, "gossip.sender": sender, "gossip.write": str(stamp.dot)}
        parent = PROPAGATOR.extract({PARENT: stamp.span, STATE: stamp.state})
        span = self._tracer.start_span("take a write", parent, trace.SpanKind.CONSUMER, attributes)
        span.end()
        return trace_headers(trace.set_span_in_context(span))
