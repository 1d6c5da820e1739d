"""Serves a request under `/v1/` within the limits of the HTTP port, with Consul's headers and statuses."""

from contextlib import closing
from http import HTTPStatus

from gossip_grpc.errors import NotReadyError, ProtocolError, Reason
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.response_budget import FREE_RESPONSE_BYTES, Reservation
from gossip_grpc.node.server.access.admission import SMALL_MESSAGE_BYTES, AdmissionControl
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.transport.statuses import RETRY_SECONDS, status_of
from gossip_grpc.node.web.calls import CODES, HttpCaller, JsonCalls, read_body
from gossip_grpc.node.web.consul import keys
from gossip_grpc.node.web.consul.blocking import QueryRun
from gossip_grpc.node.web.consul.requests import ConsulRequest
from gossip_grpc.node.web.consul.results import Result, encode_error
from gossip_grpc.node.web.consul.routes import PREFIX, ReadRoute, WriteRoute, find_routes
from gossip_grpc.node.web.http import HttpExchange

_STATUSES = {
    "invalid_argument": HTTPStatus.BAD_REQUEST,
    "not_found": HTTPStatus.NOT_FOUND,
    "permission_denied": HTTPStatus.FORBIDDEN,
    "resource_exhausted": HTTPStatus.TOO_MANY_REQUESTS,
    "unauthenticated": HTTPStatus.FORBIDDEN,
    "unimplemented": HTTPStatus.NOT_IMPLEMENTED,
}
"""By gRPC code. Any other failure is 500, the status after which Consul's clients retry."""

_INERT_HEADERS = [("x-content-type-options", "nosniff"), ("content-security-policy", "sandbox")]
"""A raw value must not run as a page, because it has the origin of the web UI."""


def is_consul_path(path: str) -> bool:
    return path.startswith(PREFIX)


def adopt_token(exchange: HttpExchange) -> None:
    """Let Consul's header stand for the bearer token. Spring sends an empty one if it has none."""
    if token := exchange.headers.get("x-consul-token"):
        exchange.headers["authorization"] = f"Bearer {token}"


class ConsulApi:
    """Serves Consul's API for one run of a node. The port has checked TLS and the origin."""

    def __init__(self, node: RunningNode, methods: MethodTable, calls: JsonCalls) -> None:
        self._node = node
        self._methods = methods
        self._calls = calls
        self._admission = AdmissionControl()

    async def handle_request(self, exchange: HttpExchange) -> None:
        caller, clients = HttpCaller(exchange), self._node.clients
        try:
            self._methods.admit(self._methods.find("/gossip.v1.ClusterService/GetStatus"), caller)
        except ProtocolError as error:
            await self.reject(exchange, error, is_counted=True)
            return
        with closing(Reservation(clients.responses, clients.find_client(caller), caller, PREFIX)) as reservation:
            try:
                await self._serve(exchange, reservation)
            except ProtocolError as error:
                reservation.release()
                await _send_error(exchange, error)

    async def reject(self, exchange: HttpExchange, error: ProtocolError, *, is_counted: bool = False) -> None:
        """Like `JsonCalls.reject`."""
        caller = HttpCaller(exchange)
        if not is_counted:
            self._node.clients.count_failure(caller, error)
        with self._node.clients.open_call(caller, exchange.path) as call:
            await call.delay_rejection(caller)
        await _send_error(exchange, error)

    async def _serve(self, exchange: HttpExchange, reservation: Reservation) -> None:
        routes, name = find_routes(exchange.path)
        if (route := routes.get(exchange.method)) is None:
            exchange.extra_headers.append(("allow", allowed := ", ".join(routes)))
            await _send(exchange, encode_error(f"this endpoint requires {allowed}", HTTPStatus.METHOD_NOT_ALLOWED))
            return
        request = ConsulRequest(self._node, self._methods, exchange, name, route.parameters)
        has_value = isinstance(route, WriteRoute) and route.write is keys.put_key
        limit = self._node.limits.max_value_bytes if has_value else SMALL_MESSAGE_BYTES
        with await self._admission.acquire_permit(client_of(request.caller), reservation.client) as permit:
            body = await permit.read_request(read_body(exchange, limit))
            if await request.caller.has_given_up():
                raise NotReadyError("the client has closed the connection, so nothing was done")
            if isinstance(route, WriteRoute):
                request.body = body
                await _send(exchange, await route.write(request))
                return
        del body  # a sleeping query must not keep it
        await self._serve_query(exchange, request, route, reservation)

    async def _serve_query(
        self, exchange: HttpExchange, request: ConsulRequest, route: ReadRoute, reservation: Reservation
    ) -> None:
        run = QueryRun(request, route.build_query(request), reservation)
        result = await run.read_if_changed()

        async def wait_in_turns() -> None:
            nonlocal result
            with self._node.clients.open_call(request.caller, exchange.path) as call:
                call.start_stream()
                result = await call.run(run.wait_for_change(), is_stream=True)

        if result is None:
            with self._calls.admit_long_call(exchange):
                await exchange.run_while_connected(wait_in_turns())
        if result is None:  # the client has left
            return
        state = self._node.sync_state
        has_leader = result.is_confirmed or state.has_majority
        age = 0.0 if result.is_confirmed or state.is_in_sync else max(self._node.driver.now() - state.since, 0.0)
        exchange.extra_headers += [
            ("x-consul-index", str(result.index)),
            ("x-consul-knownleader", "true" if has_leader else "false"),
            ("x-consul-lastcontact", str(round(age * 1000))),
        ]
        if len(result.body) > FREE_RESPONSE_BYTES:
            reservation.start_write(result.body)
        await _send(exchange, result)


async def _send(exchange: HttpExchange, result: Result) -> None:
    headers = [("content-type", result.media), *_INERT_HEADERS] if result.body else []
    await exchange.respond(result.status, result.body, headers)


async def _send_error(exchange: HttpExchange, error: ProtocolError) -> None:
    native = status_of(error)
    status = _STATUSES.get(CODES[native.code][0], HTTPStatus.INTERNAL_SERVER_ERROR)
    if error.reason is Reason.MESSAGE_LIMIT:
        status = HTTPStatus.CONTENT_TOO_LARGE
    if error.reason in RETRY_SECONDS:
        exchange.extra_headers.append(("retry-after", str(RETRY_SECONDS[error.reason])))
    await _send(exchange, encode_error(native.message, status))
