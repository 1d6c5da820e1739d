"""Serves the state-of-the-world variant of the Aggregated Discovery Service (ADS), the one that gRPC clients use.

Protocol: https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol

Every valid service name has a listener and a cluster, so a client may start before the service does. Endpoints that the
catalog does not know are withheld, not sent as empty, so that a client keeps those that it has cached. A new
server also briefly withholds an empty service from a reconnecting client, since its node may have restarted too.
"""

import asyncio
import itertools
import logging
import re
from collections.abc import AsyncIterator, Iterator
from typing import Any, NoReturn

import grpc
from envoy_data_plane.envoy.service.discovery.v3 import DiscoveryRequest, DiscoveryResponse
from envoy_data_plane.google import protobuf

from gossip_grpc import AsyncClient, ConfigError
from gossip_grpc.common.instance_lists import is_service_name
from gossip_grpc.common.platforms.sockets import shut_down_accepted_connections
from gossip_grpc.integrations.xds import resources
from gossip_grpc.integrations.xds.catalog import EndpointCatalog

ADS_SERVICE = "envoy.service.discovery.v3.AggregatedDiscoveryService"

MAX_STREAMS = 10_000
"""Concurrent ADS streams. Further ones fail with RESOURCE_EXHAUSTED."""

MAX_SUBSCRIPTIONS = 1_000
"""Resource names of one type in one stream."""

MAX_REQUEST_BYTES = 256 * 1024

SHUTDOWN_GRACE_PERIOD = 1.0
"""Seconds for streams to end by themselves. gRPC logs a traceback for each one that it has to cancel."""

_SERVER_OPTIONS = (
    ("grpc.so_reuseport", 0),  # otherwise a second server silently shares the port
    ("grpc.max_receive_message_length", MAX_REQUEST_BYTES),
    # All clients reconnect together after a restart. By default, gRPC cancels calls when 1,000 wait to be accepted.
    ("grpc.server.max_pending_requests", MAX_STREAMS),
    ("grpc.server.max_pending_requests_hard_limit", MAX_STREAMS),
    ("grpc.server_max_unrequested_time_in_server", 600),  # seconds of that wait; 30 by default
    ("grpc.keepalive_time_ms", 60_000),  # frees the streams of clients that have vanished
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 10_000),  # the default equals the clients' ping interval
)

_NAME_WITH_PORT = re.compile(r".*:[0-9]+")

_log = logging.getLogger(__package__)


class AdsStream:
    """The subscriptions of one client, and the resources that it was last sent.

    Attributes:
        wakeup: set when the client may need a response, or the stream has ended.
        subscriptions: by type URL, each subscribed name with the encoded resource last sent; None before the first.
        cached_services: the services whose endpoints the client may still have from an earlier stream.
    """

    def __init__(self, peer: str) -> None:
        self.client_name = peer
        self.zone = ""
        self.wakeup = asyncio.Event()
        self.subscriptions: dict[str, dict[str, bytes | None]] = {
            type_url: {} for type_url in (resources.LISTENER_TYPE, resources.CLUSTER_TYPE, resources.ENDPOINTS_TYPE)
        }
        self.cached_services: set[str] = set()
        self.versions = itertools.count(1)
        self._peer = peer
        self._has_logged_invalid_name = False

    def on_request(self, request: DiscoveryRequest) -> None:
        """Apply a subscription change, and log a rejected update (NACK). A rejected resource is not sent again.

        Raises:
            ValueError: the request has too many names.
        """
        if request.node is not None:
            self.client_name = f"{request.node.id[:200]!r} at {self._peer}"
            self.zone = request.node.locality.zone if request.node.locality else ""
        if request.error_detail is not None:
            kind, reason = request.type_url.rpartition(".")[2][:100], request.error_detail.message[:1_000]
            _log.warning("client %s rejected an update of %r: %r", self.client_name, kind, reason)
        if request.type_url not in self.subscriptions:
            return
        if len(request.resource_names) > MAX_SUBSCRIPTIONS:
            raise ValueError(f"a client may subscribe to at most {MAX_SUBSCRIPTIONS:,} services")
        previous = self.subscriptions[request.type_url]
        current = self.subscriptions[request.type_url] = {}
        for name in request.resource_names:
            if is_valid := is_service_name(name):
                current[name] = previous.get(name)
            if (not is_valid or _NAME_WITH_PORT.fullmatch(name)) and not self._has_logged_invalid_name:
                self._has_logged_invalid_name = True
                _log.warning(
                    "client %s requested %r, which is %s a service name. Dial xds:///NAME, without a port",
                    self.client_name,
                    name[:200],
                    "probably not" if is_valid else "not",
                )
        if request.type_url == resources.ENDPOINTS_TYPE and request.version_info and not request.response_nonce:
            self.cached_services = set(current)
        self.wakeup.set()


class XdsServer:
    """An ADS server for the services of one cluster. Create it in a running event loop.

    Args:
        listen: HOST:PORT; port 0 picks a free one.
        credentials: TLS for the listener; None for plaintext.

    Attributes:
        port: the bound port.

    Raises:
        ConfigError: the address cannot be bound.
    """

    def __init__(self, listen: str, credentials: grpc.ServerCredentials | None = None) -> None:
        self._catalog = EndpointCatalog(self._on_catalog_change)
        self._streams: set[AdsStream] = set()
        self._is_stopping = False
        self._encoded: dict[str, resources.EncodedEndpoints] = {}
        """The requested services that have endpoints. All streams share their encoding."""
        handler: Any = grpc.stream_stream_rpc_method_handler(self._serve_stream, DiscoveryRequest.parse, bytes)
        self._server = grpc.aio.server(
            handlers=[grpc.method_handlers_generic_handler(ADS_SERVICE, {"StreamAggregatedResources": handler})],
            options=_SERVER_OPTIONS,
            maximum_concurrent_rpcs=MAX_STREAMS,
        )
        try:
            if credentials is None:
                self.port = self._server.add_insecure_port(listen)
            else:
                self.port = self._server.add_secure_port(listen, credentials)
        except RuntimeError:
            raise ConfigError(f"cannot listen on {listen}: the port is in use, or the address is not local") from None

    async def serve_forever(self, client: AsyncClient) -> NoReturn:
        """Serve the instances that `client` reports, until cancelled.

        Raises:
            GossipError: a node rejected the first watch.
        """
        await self._server.start()
        try:
            await self._catalog.watch_services(client)
        finally:
            self._is_stopping = True
            for stream in self._streams:
                stream.wakeup.set()
            await self._stop_server()

    async def _stop_server(self) -> None:
        # gRPC closes a connection only after its last write, which never ends if the other process is frozen.
        closing = asyncio.get_running_loop().call_later(
            2 * SHUTDOWN_GRACE_PERIOD, shut_down_accepted_connections, {("::", self.port)}
        )
        try:
            await self._server.stop(SHUTDOWN_GRACE_PERIOD)
        finally:
            closing.cancel()

    def _on_catalog_change(self) -> None:
        changed = self._catalog.take_changes()
        for service in list(self._encoded) if changed is None else changed:
            self._encoded.pop(service, None)
        for stream in self._streams:
            if changed is None or not stream.subscriptions[resources.ENDPOINTS_TYPE].keys().isdisjoint(changed):
                stream.wakeup.set()

    async def _serve_stream(self, requests: AsyncIterator[DiscoveryRequest], context: Any) -> None:
        """Write all responses of a stream. A slow client skips intermediate states, so nothing queues up."""
        stream = AdsStream(context.peer())

        async def read_requests() -> None:
            async for request in requests:
                stream.on_request(request)

        reader = asyncio.create_task(read_requests())
        reader.add_done_callback(lambda _: stream.wakeup.set())
        self._streams.add(stream)
        try:
            while not (reader.done() or self._is_stopping):
                await stream.wakeup.wait()
                stream.wakeup.clear()
                for response in self._pending_responses(stream):
                    await context.write(response)
            if self._is_stopping:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the xDS server is stopping")
            if (error := reader.exception()) is not None:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"invalid discovery request: {error}"[:500])
        finally:
            self._streams.discard(stream)
            reader.cancel()

    def _pending_responses(self, stream: AdsStream) -> Iterator[DiscoveryResponse]:
        for type_url in stream.subscriptions:
            sent = stream.subscriptions[type_url]
            current = {name: self._encode_resource(type_url, name, stream) for name in sent}
            changed = {name: raw for name, raw in current.items() if raw is not None and raw != sent[name]}
            if not changed:
                continue
            sent.update(changed)
            # A listener or cluster that is missing from a response counts as deleted. Endpoints do not.
            included = changed if type_url == resources.ENDPOINTS_TYPE else sent
            version = str(next(stream.versions))
            yield DiscoveryResponse(
                type_url=type_url,
                version_info=version,
                nonce=version,
                resources=[protobuf.Any(type_url=type_url, value=raw) for raw in included.values() if raw],
            )

    def _encode_resource(self, type_url: str, service: str, stream: AdsStream) -> bytes | None:
        if type_url == resources.LISTENER_TYPE:
            return resources.encode_listener(service)
        if type_url == resources.CLUSTER_TYPE:
            return resources.encode_cluster(service)
        if service in stream.cached_services and self._catalog.is_awaiting_instances(service):
            return None
        endpoints = self._catalog.endpoints_of(service)
        if not endpoints:  # not cached, because clients choose these names
            return None if endpoints is None else resources.EncodedEndpoints(service, ()).encode_for_zone("")
        if service not in self._encoded:
            self._encoded[service] = resources.EncodedEndpoints(service, endpoints)
        return self._encoded[service].encode_for_zone(stream.zone)
