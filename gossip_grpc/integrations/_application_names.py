"""Derives the default prefix of an application's rate limits, which all its workers and hosts must agree on.

Module names and paths cannot tell applications apart, because most are `main` in `/app`.
"""

import inspect
from contextlib import suppress
from hashlib import blake2b
from typing import Any

lazy from django.conf import settings
lazy from django.core.exceptions import ImproperlyConfigured
lazy from django.utils.crypto import salted_hmac

from gossip_grpc.errors import ConfigError
from gossip_grpc.integrations.http_limits import DEFAULT_KEY_PREFIX

_MAX_MIDDLEWARES = 100


def build_prefix(*facts: object) -> str:
    """Return the prefix of the application that these facts describe."""
    digest = blake2b(repr(facts).encode(errors="replace"), digest_size=4).hexdigest()
    return f"{DEFAULT_KEY_PREFIX}{digest}/"


def derive_site_prefix() -> str:
    """Return a Django site's prefix. Many sites name their URLs `config.urls`, but no two share a secret key."""
    secret = ""
    with suppress(ImproperlyConfigured):  # it is empty
        secret = salted_hmac("gossip_grpc", "KEY_PREFIX", algorithm="sha256").hexdigest()
    urls = getattr(settings, "ROOT_URLCONF", "")
    return build_prefix(urls if isinstance(urls, str) else "", secret)


def derive_asgi_prefix(app: Any, outer: object = None) -> str:
    """Return a prefix from an application's title and routes, or else from its code.

    Args:
        app: what the middleware wraps.
        outer: the application that has added the middleware, which gets only its router.

    Raises:
        ConfigError: the application has neither, because it is an object of a framework that is unknown here.
    """
    for _ in range(_MAX_MIDDLEWARES):
        app = getattr(app, "__self__", app)  # such as Quart's `asgi_app`
        if hasattr(app, "routes") or hasattr(app, "url_map"):
            return build_prefix(getattr(app, "title", getattr(outer, "title", "")), _list_routes(app))
        if not callable(inner := getattr(app, "app", None)):
            break
        app = inner
    code = app if inspect.isfunction(app) else type(app)
    if code.__module__.startswith("django."):
        return derive_site_prefix()
    source = ""
    with suppress(OSError, TypeError):  # a frozen program has no source
        source = "" if "-packages" in inspect.getfile(code) else inspect.getsource(code)
    if not source and not inspect.isfunction(app):
        raise ConfigError(
            f"nothing tells this {code.__qualname__} from another application, which would share its limits; pass "
            "key_prefix, such as 'shop/'"
        )
    return build_prefix(code.__qualname__, source)


def _name_handler(handler: object) -> str:
    return f"{getattr(handler, 'title', '')} {getattr(handler, '__qualname__', type(handler).__qualname__)}"


def _list_routes(app: Any) -> list[tuple[str, str]]:
    """Return the paths and names of the routes of Starlette, FastAPI, Litestar or Quart, with the included ones."""
    if hasattr(app, "url_map"):
        return sorted((rule.rule, rule.endpoint) for rule in app.url_map.iter_rules())
    found = []
    for route in routes if isinstance(routes := getattr(app, "routes", None), list | tuple) else ():
        path = str(getattr(route, "path", ""))
        handler = getattr(route, "endpoint", None) or getattr(route, "app", None)  # the latter if it is mounted
        found.append((path, f"{getattr(route, 'name', '')} {_name_handler(handler)}"))
        found += [(path + below, name) for below, name in _list_routes(getattr(route, "original_router", route))]
    return sorted(found)
