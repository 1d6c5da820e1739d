"""The Django application, which validates the settings at startup and in `manage.py check`."""

from collections.abc import Iterator

from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from gossip_grpc.errors import ConfigError
from gossip_grpc.integrations.django.conf import SiteOptions, SiteState, read_setting
from gossip_grpc.integrations.django.rate_limits import check_middleware_options

_MIDDLEWARE = "gossip_grpc.integrations.django.rate_limit_middleware"


class GossipAppConfig(AppConfig):
    """Has no models, and opens no connection."""

    name = "gossip_grpc.integrations.django"
    label = "gossip_grpc"

    def ready(self) -> None:
        """Raise `ImproperlyConfigured` for a wrong setting, because production servers run no system checks."""
        state = read_setting(SiteState)
        state.close()
        if _MIDDLEWARE in settings.MIDDLEWARE:
            check_middleware_options(state)
            if state.rates and state.options["RATE_LIMIT_KEY"] == "user" and _precedes("AuthenticationMiddleware"):
                raise ImproperlyConfigured("a rate limit with the key 'user' must come after AuthenticationMiddleware")
        checks.register(check_cors_order)
        checks.register(check_throttles)
        checks.register(check_middleware_present)


def check_middleware_present(**_: object) -> Iterator[checks.CheckMessage]:
    """Warn if the site's rate limit has no effect."""
    if _MIDDLEWARE not in settings.MIDDLEWARE and read_setting(SiteOptions).rates:
        yield checks.Warning(
            "RATE_LIMIT is set, but no middleware applies it.",
            hint=f"Add {_MIDDLEWARE} to MIDDLEWARE.",
            id="gossip_grpc.W002",
        )


def check_cors_order(**_: object) -> Iterator[checks.CheckMessage]:
    """Warn if rejections bypass django-cors-headers."""
    if _precedes("CorsMiddleware"):
        yield checks.Warning(
            "The rate limit counts CORS preflights, and pages of other origins cannot read its 429 responses.",
            hint="Move rate_limit_middleware after CorsMiddleware.",
            id="gossip_grpc.W001",
        )


def check_throttles(**_: object) -> Iterator[checks.CheckMessage]:
    """Report missing and invalid rates of the default throttles, which the framework parses for each request."""
    if not getattr(settings, "REST_FRAMEWORK", {}).get("DEFAULT_THROTTLE_CLASSES"):
        return
    # Not `lazy`, because Django reads every name of this module, and the framework is optional.
    from rest_framework.settings import api_settings  # noqa: PLC0415  see above

    from gossip_grpc.integrations.django import throttling  # noqa: PLC0415  likewise

    for kind in api_settings.DEFAULT_THROTTLE_CLASSES:
        try:
            if issubclass(kind, throttling.ScopedRateThrottle):
                for rate in kind.THROTTLE_RATES.values():
                    kind().parse_rate(rate)
            elif issubclass(kind, throttling.SimpleRateThrottle):
                kind()
        except (ConfigError, ImproperlyConfigured) as error:
            yield checks.Error(f"{kind.__name__}: {error}", id="gossip_grpc.E001")


def _precedes(class_name: str) -> bool:
    """Whether the rate limit comes before a middleware with this name."""
    paths = list(settings.MIDDLEWARE)
    return _MIDDLEWARE in paths and any(path.endswith(f".{class_name}") for path in paths[paths.index(_MIDDLEWARE) :])
