"""The rate limit middleware and view decorator, for synchronous and asynchronous views."""

import inspect
from collections.abc import Callable, Iterable
from functools import wraps
from typing import Any, cast

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured, MiddlewareNotUsed
from django.http import HttpRequest, HttpResponse
from django.utils.decorators import sync_and_async_middleware
from django.utils.module_loading import import_string

from gossip_grpc.client import LimitResult
from gossip_grpc.common import parsing
from gossip_grpc.integrations.django.conf import SiteOptions, get_state
from gossip_grpc.integrations.django.view_names import find_dotted_path, name_view, unwrap_view
from gossip_grpc.integrations.http_limits import REJECTION_BODY, RequestRate, RequestSummary, is_exempt_path

type KeyFunction = Callable[[HttpRequest], object]


@sync_and_async_middleware
def rate_limit_middleware(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """Apply `RATE_LIMIT` to every request outside `EXEMPT_PATHS`."""
    state = get_state()
    check_middleware_options(state)
    if not state.rates:
        raise MiddlewareNotUsed

    def name_limit(request: HttpRequest) -> str | None:
        root = request.path.removesuffix(request.path_info)
        return None if is_exempt_path(state.exempt_paths, root, request.path_info) else "site"

    return _limit_handler(get_response, state.rates, name_limit, _find_key_function(state.options["RATE_LIMIT_KEY"]))


def check_middleware_options(site: SiteOptions) -> None:
    """Raise `ImproperlyConfigured` if the middleware lacks its rate, or cannot import its key function."""
    if "RATE_LIMIT" not in getattr(settings, "GOSSIP_GRPC", ()):
        raise ImproperlyConfigured("GOSSIP_GRPC: the middleware needs RATE_LIMIT, such as '100/minute', or None")
    if site.rates:
        _find_key_function(site.options["RATE_LIMIT_KEY"])


def rate_limit[V: Callable[..., Any]](
    rate: str, *, key: str | KeyFunction = "ip", methods: Iterable[str] = (), name: str = ""
) -> Callable[[V], V]:
    """Limit the requests to one view. For a class-based view, use it with `method_decorator` or on `as_view()`.

    Args:
        rate: the limit, such as `100/minute`, `5/10s` or `1/second; 100/day`.
        key: `ip`; `user`, which falls back to the IP address; or a function or its dotted path. The function maps a
            request to the name under which it counts, or to None to exempt it.
        methods: the HTTP methods that count. Default: all.
        name: views with the same name and rate share their limit. By default, each view has its own.

    Raises:
        ConfigError: the rate is invalid.
        ImproperlyConfigured: the key is invalid.
    """
    parsed, find_client = RequestRate.parse_many(rate), _find_key_function(key)
    counted = sorted(map(str.upper, parsing.split_list(methods) if isinstance(methods, str) else methods))

    def decorate(view: V) -> V:
        # Stacked limits must count separately, even if their key functions have the same name, as lambdas do.
        position = _count_decorators(view)
        suffix = ":".join([str(position), find_dotted_path(find_client).rpartition(".")[2], *counted])
        find_name = name_view(view, getattr(inspect.currentframe(), "f_back", None))

        def name_limit(request: HttpRequest) -> str | None:
            return None if counted and request.method not in counted else name or f"{find_name(request)}:{suffix}"

        return cast("V", wraps(view)(_limit_handler(view, parsed, name_limit, find_client)))

    return decorate


def find_address(request: HttpRequest, trusted_hops: int = 0) -> str:
    """Return the client's IP address, as far as trusted proxies vouch for it."""
    peer, forwarded_for = request.META.get("REMOTE_ADDR"), request.META.get("HTTP_X_FORWARDED_FOR", "")
    return get_state().proxies.find_client(peer, forwarded_for, trusted_hops=trusted_hops)


def _find_user(request: HttpRequest) -> str:
    if not hasattr(request, "user"):
        raise ImproperlyConfigured("a rate limit with the key 'user' must come after AuthenticationMiddleware")
    return f"user:{request.user.pk}" if request.user.is_authenticated else find_address(request)


def _find_key_function(key: str | KeyFunction) -> KeyFunction:
    try:
        found = key if callable(key) else {"ip": find_address, "user": _find_user}.get(key) or import_string(str(key))
    except ImportError as error:
        raise ImproperlyConfigured(f"a rate limit's key must be 'ip', 'user' or a function: {error}") from error
    if not callable(found):
        raise ImproperlyConfigured(f"a rate limit's key must be 'ip', 'user' or a function, not {found!r}")
    if iscoroutinefunction(found):
        raise ImproperlyConfigured("a rate limit's key function must not be async; async views run it in a thread")
    return cast("KeyFunction", found)


def _count_decorators(view: Any) -> int:
    return 1 + _count_decorators(view.__wrapped__) if hasattr(view, "__wrapped__") else 0


def _is_async(view: Any) -> bool:
    """Whether a view returns an awaitable. The `dispatch` of an async class does, although it is a plain method."""
    inner = unwrap_view(view)
    is_dispatch = inspect.ismethod(inner) and inner.__name__ == "dispatch"
    return iscoroutinefunction(view) or (is_dispatch and getattr(inner.__self__, "view_is_async", False))


def _limit_handler(
    handler: Callable[..., Any],
    rates: list[RequestRate],
    name_limit: Callable[[HttpRequest], str | None],
    find_client: KeyFunction,
) -> Callable[..., Any]:
    """Wrap a view or the rest of the middleware chain. Either function exempts a request by returning None."""

    def handle(request: HttpRequest, /, *args: Any, **kwargs: Any) -> HttpResponse:
        if (name := name_limit(request)) is None or (client := find_client(request)) is None:
            return handler(request, *args, **kwargs)
        counter, hits = get_state().counter, []
        for rate in rates:
            key = rate.build_key(name, client)
            result = counter.count_request(rate, key)
            hits.append((rate, key, result))
            if not result.allowed:
                return _add_headers(request, _reject(), hits)
        return _add_headers(request, handler(request, *args, **kwargs), hits)

    async def find_client_async(request: HttpRequest) -> object:
        # Other key functions may query the database, which Django forbids in an event loop.
        return find_client(request) if find_client is find_address else await sync_to_async(find_client)(request)

    async def handle_async(request: HttpRequest, /, *args: Any, **kwargs: Any) -> HttpResponse:
        if (name := name_limit(request)) is None or (client := await find_client_async(request)) is None:
            return await handler(request, *args, **kwargs)
        counter, hits = get_state().counter, []
        for rate in rates:
            key = rate.build_key(name, client)
            result = await counter.count_request_async(rate, key)
            hits.append((rate, key, result))
            if not result.allowed:
                return _add_headers(request, _reject(), hits)
        return _add_headers(request, await handler(request, *args, **kwargs), hits)

    return handle_async if _is_async(handler) else handle


def _reject() -> HttpResponse:
    return HttpResponse(REJECTION_BODY, status=429, content_type="application/json")


def _add_headers(
    request: HttpRequest, response: HttpResponse, hits: list[tuple[RequestRate, str, LimitResult]]
) -> HttpResponse:
    meta, counter = request.META, get_state().counter
    summary = RequestSummary(
        (request.method, request.path, meta.get("QUERY_STRING")),
        "HTTP_ORIGIN" in meta,
        lambda: ((name, str(value)) for name, value in meta.items() if name.startswith("HTTP_")),
    )
    for hit in reversed(hits):
        for name, value in counter.build_headers(*hit, summary, response.status_code, response.get).items():
            response[name] = value
    return response
