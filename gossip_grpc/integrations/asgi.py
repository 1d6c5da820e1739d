"""A rate limit middleware for FastAPI, Starlette and any other ASGI application. It imports no framework."""

import asyncio
import inspect
import logging
import traceback
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from functools import partial, wraps
from typing import Any, cast

from gossip_grpc import AsyncClient, BlockingNode, Client, Node
from gossip_grpc.client.limiter.engine import OutagePolicy
from gossip_grpc.client.limiter.limiter import make_rule
from gossip_grpc.errors import ConfigError, GossipError
from gossip_grpc.integrations import http_limits
from gossip_grpc.integrations._application_names import derive_asgi_prefix

__all__ = ["RateLimitMiddleware"]

type _Scope = MutableMapping[str, Any]
type _Message = MutableMapping[str, Any]
type _Receive = Callable[[], Awaitable[_Message]]
type _Send = Callable[[_Message], Awaitable[None]]

_log = logging.getLogger("gossip_grpc.limiter")


def _defer_errors_to_startup[Init: Callable[..., None]](init: Init) -> Init:
    """Keep an invalid argument's error for the startup event, if Starlette is creating the middleware.

    It does so inside the lifespan call. A server takes an exception there to mean that the application has no
    lifespan, starts nonetheless, and then fails every request.
    """

    @wraps(init)
    def guarded(self: RateLimitMiddleware, /, *args: Any, **kwargs: Any) -> None:
        try:
            init(self, *args, **kwargs)
        except (ConfigError, GossipError, TypeError) as error:
            callers = (frame.f_code.co_name for frame, _ in traceback.walk_stack(inspect.currentframe()))
            if "build_middleware_stack" not in callers:
                raise
            self._startup_error = error

    return cast("Init", guarded)


class RateLimitMiddleware:
    """Limits the HTTP requests and WebSocket handshakes of each client, across all workers and hosts.

    Args:
        app: the application to wrap.
        rate: the limit, such as `100/minute`, `5/10s` or `1/second; 100/day`.
        client: a client or an embedded node, which the middleware does not close. Default: `Client.from_env()`.
        embedded: seed addresses, such as `127.0.0.1:7950`, to count without a daemon or a `client`.
        key: a function or coroutine function that maps an ASGI scope to the name under which the request counts, or
            to None to exempt it. Default: the client's IP address.
        trusted_proxies: the addresses or networks whose `X-Forwarded-For` counts; `unix` for a Unix socket.
        exempt_paths: path prefixes without a limit.
        sliding: whether to use a sliding window instead of a fixed one.
        on_outage: what the limiter does while no node is reachable.
        timeout: seconds that a request waits for a node before `on_outage` applies.
        key_prefix: the prefix of the counters. Applications with the same prefix and rate share their limits.
            Default: `ratelimit/` and a hash of the application's title and routes.

    Raises:
        ConfigError: an argument is invalid. With `add_middleware`, the application's startup fails instead.
    """

    _startup_error: Exception | None = None

    @_defer_errors_to_startup
    def __init__(
        self,
        app: Callable[[_Scope, _Receive, _Send], Awaitable[None]],
        rate: str,
        *,
        client: Client | AsyncClient | Node | BlockingNode | None = None,
        embedded: str | None = None,
        key: Callable[[_Scope], str | Awaitable[str | None] | None] | None = None,
        trusted_proxies: Iterable[str] = (),
        exempt_paths: Iterable[str] = (),
        sliding: bool = False,
        on_outage: OutagePolicy = "local",
        timeout: float | None = None,
        key_prefix: str | None = None,
    ) -> None:
        self.app = app
        self._rates = http_limits.RequestRate.parse_many(rate)
        self._proxies = http_limits.TrustedProxies(trusted_proxies)
        self._exempt_paths = http_limits.check_path_prefixes(exempt_paths)
        self._key = key or self._find_client
        if not callable(self._key):
            raise ConfigError(f"key must be a function of the ASGI scope, not {key!r}")
        make_rule(1, 1, sliding)  # validates the flag
        self._is_prefix_provisional = key_prefix is None  # the application may still get routes
        key_prefix = derive_asgi_prefix(app) if key_prefix is None else key_prefix
        http_limits.check_key_prefix(key_prefix)
        if client and not hasattr(client, "counter"):
            raise ConfigError(f"client must be a Client or a Node, not {client!r}")
        if client and embedded is not None:
            raise ConfigError("give either client or embedded, not both")
        new_limiter = (
            (client or Client.from_env()).counter.limiter
            if embedded is None
            else partial(http_limits.open_host_limiter, embedded)
        )
        self._new_limiter = partial(new_limiter, on_outage=on_outage, timeout=timeout)
        self._sliding = sliding
        self._open_counter(key_prefix)
        _warn_about_inner_cors(app)

    def _open_counter(self, key_prefix: str) -> None:
        self._key_prefix = key_prefix
        self._counter = http_limits.RequestCounter(self._new_limiter(key_prefix), key_prefix, sliding=self._sliding)

    async def _settle_prefix(self, scope: _Scope) -> None:
        self._is_prefix_provisional, unused = False, self._counter.limiter
        if (key_prefix := derive_asgi_prefix(self.app, scope.get("app"))) != self._key_prefix:
            self._open_counter(key_prefix)
            await asyncio.to_thread(unused.close)

    async def __call__(self, scope: _Scope, receive: _Receive, send: _Send) -> None:
        """Handle one ASGI connection."""
        if (error := self._startup_error) is not None:
            if scope["type"] == "lifespan":
                await receive()
                await send({"type": "lifespan.startup.failed", "message": f"RateLimitMiddleware: {error}"})
            raise error.with_traceback(None)
        if scope["type"] == "lifespan":
            return await self.app(scope, partial(self._receive_lifespan_event, receive), send)
        is_limited = scope["type"] in ("http", "websocket") and not self._is_exempt(scope)
        client = self._key(scope) if is_limited else None
        if inspect.isawaitable(client):
            client = await client
        if client is None:
            return await self.app(scope, receive, send)
        if self._is_prefix_provisional:
            await self._settle_prefix(scope)
        request = _summarize_request(scope)
        for rate in self._rates:
            key = rate.build_key("site", client)
            result = await self._counter.count_request_async(rate, key)
            send = partial(_send_with_headers, send, partial(self._counter.build_headers, rate, key, result, request))
            if not result.allowed:
                return await _send_rejection(scope, send)
        return await self.app(scope, receive, send)

    def _is_exempt(self, scope: _Scope) -> bool:
        path, root = scope["path"], scope.get("root_path", "").rstrip("/")
        if f"{path}/".startswith(f"{root}/"):  # only some servers and routers include the root path
            path = path.removeprefix(root) or "/"
        # In a mounted application, the root path is that of the server followed by that of the mount.
        mount = root.removeprefix(scope.get("app_root_path", "").rstrip("/"))
        return any(http_limits.is_exempt_path(self._exempt_paths, one, path) for one in {root, mount})

    def _find_client(self, scope: _Scope) -> str:
        peer, _ = scope.get("client") or ("", 0)
        return self._proxies.find_client(peer, _read_header(scope["headers"], "X-Forwarded-For"))

    async def _receive_lifespan_event(self, receive: _Receive) -> _Message:
        """Report the last hits at shutdown, because uvicorn then exits by a signal, without running exit handlers."""
        message = await receive()
        if message["type"] == "lifespan.shutdown":
            # A test client may start the application again.
            limiter, self._counter.limiter = self._counter.limiter, self._new_limiter(self._key_prefix)
            await asyncio.to_thread(limiter.close)
        return message


def _warn_about_inner_cors(app: object) -> None:
    for _ in range(100):  # a mock's chain has no end
        if type(app).__name__ == "CORSMiddleware":
            _log.warning(
                "the rate limit counts CORS preflights, and pages of other origins cannot read its 429 responses; "
                "call add_middleware for RateLimitMiddleware first, so that CORSMiddleware wraps it"
            )
        app = getattr(app, "app", None)


def _summarize_request(scope: _Scope) -> http_limits.RequestSummary:
    headers = scope.get("headers", ())
    return http_limits.RequestSummary(
        (scope.get("method"), scope["path"], scope.get("query_string")),
        bool(_read_header(headers, "Origin")),
        lambda: ((name.decode("latin-1"), value.decode("latin-1")) for name, value in headers),
    )


async def _send_with_headers(
    send: _Send, build_headers: Callable[[int, http_limits.ReadHeader], dict[str, str]], message: _Message
) -> None:
    if message["type"] in ("http.response.start", "websocket.http.response.start"):
        headers = list(message.get("headers", ()))
        added = _encode_headers(build_headers(message["status"], partial(_read_header, headers)))
        kept = [(name, value) for name, value in headers if name.lower() not in added]
        message = {**message, "headers": [*kept, *added.items()]}
    await send(message)


async def _send_rejection(scope: _Scope, send: _Send) -> None:
    kind = "http.response" if scope["type"] == "http" else "websocket.http.response"
    if scope["type"] == "websocket" and kind not in (scope.get("extensions") or ()):
        await send({"type": "websocket.close"})  # the server responds with 403
        return
    headers = {"Content-Type": "application/json", "Content-Length": str(len(http_limits.REJECTION_BODY))}
    await send({"type": f"{kind}.start", "status": 429, "headers": list(_encode_headers(headers).items())})
    await send({"type": f"{kind}.body", "body": http_limits.REJECTION_BODY})


def _read_header(headers: Iterable[tuple[bytes, bytes]], name: str) -> str:
    wanted = name.lower().encode()
    return b",".join(value for found, value in headers if found.lower() == wanted).decode("latin-1")


def _encode_headers(headers: dict[str, str]) -> dict[bytes, bytes]:
    return {name.lower().encode(): value.encode() for name, value in headers.items()}
