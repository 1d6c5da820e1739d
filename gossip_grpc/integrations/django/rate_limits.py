"""The rate limit middleware and view decorator, for synchronous and asynchronous views."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from functools import partial, wraps
from typing import Any, TypeAlias, TypeVar, cast

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured, MiddlewareNotUsed
from django.http import HttpRequest, HttpResponse
from django.utils.decorators import sync_and_async_middleware
from django.utils.module_loading import import_string

from gossip_grpc.client import LimitResult
from gossip_grpc.common import parsing
from gossip_grpc.integrations.django.conf import get_state
from gossip_grpc.integrations.http_limits import REJECTION_BODY, REMAINING_HEADER, RequestRate

KeyFunction: TypeAlias = Callable[[HttpRequest], object]
V = TypeVar("V", bound=Callable[..., Any])


@sync_and_async_middleware
def rate_limit_middleware(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """Apply `RATE_LIMIT` to every request outside `EXEMPT_PATHS`."""
    state = get_state()
    if state.rate is None:
        if "RATE_LIMIT" in getattr(settings, "GOSSIP_GRPC", ()):
            raise MiddlewareNotUsed
        raise ImproperlyConfigured("GOSSIP_GRPC: the middleware needs RATE_LIMIT, such as '100/minute', or None")

    def name_limit(request: HttpRequest) -> str | None:
        return None if request.path_info.startswith(state.exempt_paths) else "site"

    return _limit_handler(get_response, state.rate, name_limit, _find_key_function(state.options["RATE_LIMIT_KEY"]))


def rate_limit(
    rate: str, *, key: str | KeyFunction = "ip", methods: Iterable[str] = (), name: str = ""
) -> Callable[[V], V]:
    """Limit the requests to one view. For a class-based view, use it with `method_decorator` or on `as_view()`.

    Args:
        rate: the limit, such as `100/minute` or `5/10s`.
        key: `ip`; `user`, which falls back to the IP address; or a function or its dotted path. The function maps a
            request to the name under which it counts, or to None to exempt it.
        methods: the HTTP methods that count. Default: all.
        name: views with the same name and rate share their limit. Default: the view's dotted path.

    Raises:
        ConfigError: the rate is invalid.
        ImproperlyConfigured: the key is invalid.
    """
    parsed, find_client = RequestRate.parse(rate), _find_key_function(key)
    counted = sorted(map(str.upper, parsing.split_list(methods) if isinstance(methods, str) else methods))

    def decorate(view: V) -> V:
        # Stacked limits must count separately, even if their key functions have the same name, as lambdas do.
        position = _count_decorators(view)
        default_name = ":".join([_name_view(view), str(position), _name_view(find_client).rpartition(".")[2], *counted])

        def name_limit(request: HttpRequest) -> str | None:
            return None if counted and request.method not in counted else name or default_name

        return cast("V", wraps(view)(_limit_handler(view, parsed, name_limit, find_client)))

    return decorate


def find_address(request: HttpRequest) -> str:
    """Return the client's IP address, as far as trusted proxies vouch for it."""
    meta = request.META
    return get_state().proxies.find_client(meta.get("REMOTE_ADDR", ""), meta.get("HTTP_X_FORWARDED_FOR", ""))


def count_request(rate: RequestRate, name: str, client: object) -> LimitResult:
    """Count a request of a synchronous view."""
    state = get_state()
    key = rate.build_key(name, client)
    return state.limiter.hit(key, rate.limit, window=rate.window, sliding=state.options["SLIDING"])


def _find_user(request: HttpRequest) -> str:
    if not hasattr(request, "user"):
        raise ImproperlyConfigured("a rate limit with the key 'user' must come after AuthenticationMiddleware")
    return f"user:{request.user.pk}" if request.user.is_authenticated else find_address(request)


def _find_key_function(key: str | KeyFunction) -> KeyFunction:
    try:
        found = key if callable(key) else {"ip": find_address, "user": _find_user}.get(key) or import_string(str(key))
    except ImportError as error:
        raise ImproperlyConfigured(f"a rate limit's key must be 'ip', 'user' or a function: {error}") from error
    if iscoroutinefunction(found):
        raise ImproperlyConfigured("a rate limit's key function must not be async; async views run it in a thread")
    return cast("KeyFunction", found)


def _count_decorators(view: Any) -> int:
    return 1 + _count_decorators(view.__wrapped__) if hasattr(view, "__wrapped__") else 0


def _unwrap_view(view: Any) -> Any:
    """Return the function or bound method behind decorators and partials, such as those of `method_decorator`."""
    inner = inspect.unwrap(view, stop=lambda one: isinstance(one, partial) or inspect.ismethod(one))
    return _unwrap_view(inner.func) if isinstance(inner, partial) else inner


def _name_view(view: Any) -> str:
    """Return a view's dotted path, which is the same in all processes."""
    if view_class := getattr(view, "view_class", None) or getattr(view, "cls", None):  # `cls` of a DRF view set
        # A generic view serves several pages. Only text is certain to look the same in every process.
        options = getattr(view, "view_initkwargs", {}).values()
        return ":".join([_name_view(view_class), *(one for one in options if isinstance(one, str))])
    view = _unwrap_view(view)
    if inspect.ismethod(view):  # many classes may inherit it, such as `dispatch`
        return f"{_name_view(view.__self__)}.{view.__name__}"
    return f"{view.__module__}.{getattr(view, '__name__', type(view).__name__)}"


def _is_async(view: Any) -> bool:
    """Whether a view returns an awaitable. The `dispatch` of an async class does, although it is a plain method."""
    inner = _unwrap_view(view)
    is_dispatch = inspect.ismethod(inner) and inner.__name__ == "dispatch"
    return iscoroutinefunction(view) or (is_dispatch and getattr(inner.__self__, "view_is_async", False))


def _limit_handler(
    handler: Callable[..., Any],
    rate: RequestRate,
    name_limit: Callable[[HttpRequest], str | None],
    find_client: KeyFunction,
) -> Callable[..., Any]:
    """Wrap a view or the rest of the middleware chain. Either function exempts a request by returning None."""

    def handle(request: HttpRequest, /, *args: Any, **kwargs: Any) -> HttpResponse:
        if (name := name_limit(request)) is None or (client := find_client(request)) is None:
            return handler(request, *args, **kwargs)
        result = count_request(rate, name, client)
        return _add_headers(handler(request, *args, **kwargs) if result.allowed else _reject(), rate, result)

    async def find_client_async(request: HttpRequest) -> object:
        # Other key functions may query the database, which Django forbids in an event loop.
        return find_client(request) if find_client is find_address else await sync_to_async(find_client)(request)

    async def handle_async(request: HttpRequest, /, *args: Any, **kwargs: Any) -> HttpResponse:
        if (name := name_limit(request)) is None or (client := await find_client_async(request)) is None:
            return await handler(request, *args, **kwargs)
        state, key = get_state(), rate.build_key(name, client)
        result = await state.limiter.hit_async(key, rate.limit, window=rate.window, sliding=state.options["SLIDING"])
        return _add_headers(await handler(request, *args, **kwargs) if result.allowed else _reject(), rate, result)

    return handle_async if _is_async(handler) else handle


def _reject() -> HttpResponse:
    return HttpResponse(REJECTION_BODY, status=429, content_type="application/json")


def _add_headers(response: HttpResponse, rate: RequestRate, result: LimitResult) -> HttpResponse:
    for name, value in rate.build_headers(result, response.get(REMAINING_HEADER)).items():
        response[name] = value
    return response
