"""The Django middleware, decorator, throttles and flags, against a real node."""

from __future__ import annotations

import inspect
import uuid
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import django
import pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured, MiddlewareNotUsed
from django.http import HttpResponse
from django.test import RequestFactory, override_settings
from django.utils.decorators import method_decorator
from django.views import View
from django.views.generic import RedirectView

from gossip_grpc import testing
from gossip_grpc.integrations.django import get_client, get_flag, is_enabled, rate_limit, rate_limit_middleware
from tests.integrations.app_servers import DAY, avoid_midnight
from tests.ports import closed_port
from tests.processes import DEADLINE


@pytest.fixture(scope="module")
def site_node():
    if not settings.configured:
        rates = {"anon": "2/day", "user": "2/day", "upload": "2/day"}
        api = {"DEFAULT_THROTTLE_RATES": rates, "DEFAULT_AUTHENTICATION_CLASSES": [], "UNAUTHENTICATED_USER": None}
        settings.configure(REST_FRAMEWORK=api, LOGGING_CONFIG=None)
        django.setup()
    with testing.cluster(1) as [node]:
        yield node


@pytest.fixture(autouse=True)
def configure(site_node):
    avoid_midnight()
    base = {"ADDRESS": site_node.client_address, "KEY_PREFIX": f"{uuid.uuid4()}/", "ON_OUTAGE": "raise"}
    base |= {"RATE_LIMIT_TIMEOUT": DEADLINE, "FLAGS_WAIT": DEADLINE}
    with ExitStack() as overrides:
        overrides.enter_context(override_settings(GOSSIP_GRPC=base))
        yield lambda **options: overrides.enter_context(override_settings(GOSSIP_GRPC=base | options))


def hello(request):
    return HttpResponse("hello")


async def hello_async(request):
    return HttpResponse("hello")


both_views = pytest.mark.parametrize("view", [hello, hello_async])


async def send(view, method="GET", path="/", user=None, **meta):
    request = RequestFactory().generic(method, path, **meta)
    request.user = SimpleNamespace(pk=user, is_authenticated=user is not None)
    response = view(request)
    return await response if inspect.isawaitable(response) else response


async def check_limit_of_two(view):
    responses = [await send(view, HTTP_X_FORWARDED_FOR=f"192.0.2.{n}") for n in range(3)]
    seen = [(one.status_code, one["X-RateLimit-Limit"], one["X-RateLimit-Remaining"]) for one in responses]
    assert seen == [(200, "2", "1"), (200, "2", "0"), (429, "2", "0")]
    assert 0 < int(responses[2]["Retry-After"]) == int(responses[2]["X-RateLimit-Reset"]) <= DAY


@both_views
async def test_the_middleware_limits_each_address_outside_exempt_paths(configure, view):
    configure(RATE_LIMIT="2/day", EXEMPT_PATHS=["/health"], TRUSTED_PROXIES=["10.0.0.1"])
    site = rate_limit_middleware(view)
    await check_limit_of_two(site)
    assert (await send(site, path="/health")).status_code == 200
    assert (await send(site, REMOTE_ADDR="10.0.0.1", HTTP_X_FORWARDED_FOR="192.0.2.1")).status_code == 200
    assert (await send(site, REMOTE_ADDR="10.0.0.1", HTTP_X_FORWARDED_FOR="127.0.0.1")).status_code == 429


@both_views
async def test_stacked_limits_count_separately_and_the_tightest_sets_the_headers(view):
    await check_limit_of_two(rate_limit("9/day")(rate_limit("2/day")(rate_limit("5/day")(view))))


@both_views
async def test_the_decorator_counts_chosen_methods_per_user(view):
    limited = rate_limit("1/day", key="user", methods=["post"])(view)
    requests = [("POST", 1, 200), ("POST", 1, 429), ("GET", 1, 200), ("POST", 2, 200), ("POST", None, 200)]
    for method, user, status in requests:
        assert (await send(limited, method, user=user)).status_code == status


async def test_class_based_views_do_not_share_their_limits():
    for name in ("First", "Second"):
        view = type(name, (View,), {"get": staticmethod(hello)})
        await check_limit_of_two(rate_limit("2/day")(view.as_view()))
        decorators = [rate_limit("2/day"), rate_limit("9/day")]
        await check_limit_of_two(method_decorator(decorators, "dispatch")(view).as_view())


async def test_generic_views_partials_and_bound_methods_do_not_share_their_limits():
    views = [RedirectView.as_view(url="/a"), RedirectView.as_view(url="/b"), partial(hello), partial(hello_async)]
    views += [type(name, (), {"show": lambda _, request: hello(request)})().show for name in ("Cart", "Shop")]
    for view in map(rate_limit("1/day"), views):
        assert [(await send(view)).status_code == 429 for _ in range(2)] == [False, True]


async def test_view_sets_do_not_share_their_limits():
    from rest_framework.viewsets import ViewSet  # noqa: PLC0415  reads the settings

    for name in ("Orders", "Users"):
        view = type(name, (ViewSet,), {"list": staticmethod(hello)}).as_view({"get": "list"})
        await check_limit_of_two(rate_limit("2/day")(view))


@pytest.mark.parametrize("method", ["dispatch", "get"])
async def test_a_method_of_an_async_class_can_be_limited(method):
    @method_decorator(rate_limit("2/day"), method)
    class Page(View):
        async def get(self, request):
            return hello(request)

    await check_limit_of_two(Page.as_view())


async def test_stacked_limits_count_separately_if_their_keys_happen_to_be_equal():
    by_user, by_tenant = rate_limit("2/day", key=lambda _: 7), rate_limit("2/day", key=lambda _: 7)
    await check_limit_of_two(by_user(by_tenant(hello)))

    @method_decorator(by_user, "get")
    @method_decorator(by_tenant, "get")
    class Page(View):
        def get(self, request):
            return hello(request)

    await check_limit_of_two(Page.as_view())


@pytest.mark.parametrize("name", ["AnonRateThrottle", "UserRateThrottle", "ScopedRateThrottle"])
async def test_a_throttle_counts_in_the_cluster(name, site_node):
    from rest_framework.views import APIView  # noqa: PLC0415  reads the settings

    from gossip_grpc.integrations.django import throttling  # noqa: PLC0415  as above

    class Upload(APIView):
        throttle_classes = (getattr(throttling, name),)
        throttle_scope = "upload"
        get = staticmethod(hello)

    await check_limit_of_two(Upload.as_view())
    assert [one.value for one in site_node.counter.list(settings.GOSSIP_GRPC["KEY_PREFIX"], window=DAY)] == [2]


def test_a_flag_is_a_switch_or_a_percentage_of_users():
    for name, value in {"on": "True", "off": "off", "half": "50%", "all": b"100", "odd": "blue", "typo": "250"}.items():
        get_client().kv.put(f"flags/{name}", value)
    names = ("on", "off", "half", "all", "odd", "typo", "missing")
    assert [name for name in names if is_enabled(name)] == ["on", "all"]
    assert [name for name in names if not is_enabled(name, default=True)] == ["off", "half"]
    assert 450 < sum(is_enabled("half", SimpleNamespace(pk=pk)) for pk in range(1000)) < 550


async def test_a_site_starts_without_a_node_with_its_cached_flags_and_a_local_limit(configure, site_node, tmp_path):
    site_node.kv.put("flags/theme", "dark")
    configure(FLAGS_CACHE_FILE=tmp_path / "flags")
    assert get_flag("theme") == "dark"
    configure(FLAGS_CACHE_FILE=tmp_path / "flags", ADDRESS=closed_port(), ON_OUTAGE="local")
    assert get_flag("theme") == "dark"
    await check_limit_of_two(rate_limit("2/day")(hello))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "needs RATE_LIMIT"),
        ({"RATELIMIT": "1/s"}, "the nearest is 'RATE_LIMIT'"),
        ({"RATE_LIMIT": "fast"}, "is not a rate"),
        ({"RATE_LIMIT": "1/s", "RATE_LIMIT_KEY": "users"}, "'ip', 'user' or a function"),
        ({"ON_OUTAGE": "ignore"}, "on_outage"),
        ({"SLIDING": "no"}, "True or False"),
        ({"CLIENT_OPTIONS": {"tls": True}}, "tls"),
    ],
)
def test_a_bad_setting_stops_the_site_at_startup(configure, options, message):
    configure(**options)
    with pytest.raises(ImproperlyConfigured, match=message):
        rate_limit_middleware(hello)


def test_a_rate_of_none_disables_the_middleware(configure):
    configure(RATE_LIMIT=None)
    with pytest.raises(MiddlewareNotUsed):
        rate_limit_middleware(hello)
