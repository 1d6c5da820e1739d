"""A rate limit middleware for FastAPI, Starlette and any other ASGI application. It imports no framework."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from functools import partial
from typing import Any, TypeAlias

from gossip_grpc import AsyncClient, BlockingNode, Client, Node
from gossip_grpc.client.limiter.limiter import OutagePolicy
from gossip_grpc.errors import ConfigError
from gossip_grpc.integrations import http_limits

__all__ = ["RateLimitMiddleware"]

_Scope: TypeAlias = MutableMapping[str, Any]
_Message: TypeAlias = MutableMapping[str, Any]
_Receive: TypeAlias = Callable[[], Awaitable[_Message]]
_Send: TypeAlias = Callable[[_Message], Awaitable[None]]


class RateLimitMiddleware:
    """Limits the HTTP requests and WebSocket handshakes of each client, across all workers and hosts.

    Args:
        app: the application to wrap.
        rate: the limit, such as `100/minute` or `5/10s`.
        client: a client or an embedded node, which the middleware does not close. Default: `Client.from_env()`.
        key: a function or coroutine function that maps an ASGI scope to the name under which the request counts, or
            to None to exempt it. Default: the client's IP address.
        trusted_proxies: the addresses or networks whose `X-Forwarded-For` counts; `unix` for a Unix socket.
        exempt_paths: path prefixes without a limit.
        sliding: whether to use a sliding window instead of a fixed one.
        on_outage: what the limiter does while no node is reachable.
        timeout: seconds that a request waits for a node before `on_outage` applies.
        key_prefix: the prefix of the counters. Applications with the same prefix and rate share their limits.

    Raises:
        ConfigError: an argument is invalid.
    """

    def __init__(
        self,
        app: Callable[[_Scope, _Receive, _Send], Awaitable[None]],
        rate: str,
        *,
        client: Client | AsyncClient | Node | BlockingNode | None = None,
        key: Callable[[_Scope], str | Awaitable[str | None] | None] | None = None,
        trusted_proxies: Iterable[str] = (),
        exempt_paths: Iterable[str] = (),
        sliding: bool = False,
        on_outage: OutagePolicy = "local",
        timeout: float | None = None,
        key_prefix: str = http_limits.DEFAULT_KEY_PREFIX,
    ) -> None:
        self.app = app
        self._rate = http_limits.RequestRate.parse(rate)
        self._proxies = http_limits.TrustedProxies(trusted_proxies)
        self._exempt_paths = http_limits.check_path_prefixes(exempt_paths)
        self._key = key or self._find_client
        if not callable(self._key):
            raise ConfigError(f"key must be a function of the ASGI scope, not {key!r}")
        self._sliding = sliding
        self._client = client or Client.from_env()
        self._new_limiter = partial(self._client.counter.limiter, key_prefix, on_outage=on_outage, timeout=timeout)
        self._limiter = self._new_limiter()

    async def __call__(self, scope: _Scope, receive: _Receive, send: _Send) -> None:
        """Handle one ASGI connection."""
        if scope["type"] == "lifespan":
            return await self.app(scope, partial(self._receive_lifespan_event, receive), send)
        is_limited = scope["type"] in ("http", "websocket") and not self._is_exempt(scope)
        client = self._key(scope) if is_limited else None
        if inspect.isawaitable(client):
            client = await client
        if client is None:
            return await self.app(scope, receive, send)
        rate = self._rate
        result = await self._limiter.hit_async(
            rate.build_key("site", client), rate.limit, window=rate.window, sliding=self._sliding
        )
        if not result.allowed:
            return await _send_rejection(scope, send, rate.build_headers(result))

        async def send_with_headers(message: _Message) -> None:
            if message["type"] == "http.response.start":
                headers = list(message.get("headers", ()))
                added = _encode_headers(rate.build_headers(result, _read_header(headers, http_limits.REMAINING_HEADER)))
                kept = [(name, value) for name, value in headers if name.lower() not in added]
                message = {**message, "headers": [*kept, *added.items()]}
            await send(message)

        return await self.app(scope, receive, send_with_headers)

    def _is_exempt(self, scope: _Scope) -> bool:
        """Match with and without the root path, which only some servers and routers include in the path."""
        path: str = scope["path"]
        exempt = self._exempt_paths
        return path.startswith(exempt) or path.removeprefix(scope.get("root_path", "")).startswith(exempt)

    def _find_client(self, scope: _Scope) -> str:
        peer, _ = scope.get("client") or ("", 0)
        return self._proxies.find_client(peer, _read_header(scope["headers"], "X-Forwarded-For"))

    async def _receive_lifespan_event(self, receive: _Receive) -> _Message:
        """Report the last hits at shutdown, because uvicorn then exits by a signal, without running exit handlers."""
        message = await receive()
        if message["type"] == "lifespan.shutdown":
            limiter, self._limiter = self._limiter, self._new_limiter()  # a test client may start the application again
            await asyncio.to_thread(limiter.close)
        return message


async def _send_rejection(scope: _Scope, send: _Send, headers: dict[str, str]) -> None:
    kind = "http.response" if scope["type"] == "http" else "websocket.http.response"
    if scope["type"] == "websocket" and kind not in (scope.get("extensions") or ()):
        await send({"type": "websocket.close"})  # the server responds with 403
        return
    headers |= {"Content-Type": "application/json", "Content-Length": str(len(http_limits.REJECTION_BODY))}
    await send({"type": f"{kind}.start", "status": 429, "headers": list(_encode_headers(headers).items())})
    await send({"type": f"{kind}.body", "body": http_limits.REJECTION_BODY})


def _read_header(headers: Iterable[tuple[bytes, bytes]], name: str) -> str:
    wanted = name.lower().encode()
    return b",".join(value for found, value in headers if found.lower() == wanted).decode("latin-1")


def _encode_headers(headers: dict[str, str]) -> dict[bytes, bytes]:
    return {name.lower().encode(): value.encode() for name, value in headers.items()}
