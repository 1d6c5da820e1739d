"""The Django middleware, decorator, throttles and flags, against a real node."""

import inspect
import uuid
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import django
import pytest
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured, MiddlewareNotUsed
from django.http import HttpResponse
from django.test import RequestFactory, override_settings
from django.urls import path, resolve
from django.utils.decorators import method_decorator
from django.views import View
from django.views.generic import RedirectView

from gossip_grpc import testing
from gossip_grpc.integrations.django import get_client, get_flag, is_enabled, rate_limit, rate_limit_middleware
from gossip_grpc.integrations.testing import fresh_limits
from tests.integrations.app_servers import DAY, avoid_midnight
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE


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


@pytest.mark.parametrize(("exempt", "status"), [("/up", 200), ("/shop/up", 200), ("/sh", 429), ("/shop/", 429)])
async def test_an_exempt_path_may_include_the_root_path(configure, exempt, status):
    configure(RATE_LIMIT="0/day", EXEMPT_PATHS=[exempt])
    assert (await send(rate_limit_middleware(hello), path="/up", SCRIPT_NAME="/shop")).status_code == status


def make_function(text):
    return lambda _: HttpResponse(text)


def make_class():
    class Page(View):
        size = 0
        get = staticmethod(hello)

    return Page


class Greeter:
    def __call__(self, request, size=0):
        return hello(request)


async def test_views_with_one_dotted_path_do_not_share_their_limits():
    from rest_framework.viewsets import ViewSet  # noqa: PLC0415  reads the settings

    page, greeter = make_class(), Greeter()
    orders = type("Orders", (ViewSet,), {"list": staticmethod(hello), "export": staticmethod(hello)})
    for size, action in enumerate(["list", "export"]):
        views = [make_function("a"), make_class().as_view(), page.as_view(size=size), orders.as_view({"get": action})]
        for view in [*views, Greeter(), Greeter().__call__, partial(greeter, size=size)]:
            assert [(await send(rate_limit("1/day")(view))).status_code for _ in range(2)] == [200, 429]
        view = method_decorator(rate_limit("1/day"), "dispatch")(make_class()).as_view()
        assert [(await send(view)).status_code for _ in range(2)] == [200, 429]


def test_views_that_are_decorated_during_a_request_keep_their_own_limits():
    def make_view():
        return lambda request: rate_limit("1/day")(make_function(request.path))(request)

    first, second = (method_decorator(rate_limit("1/day"), "dispatch")(make_class()) for _ in range(2))
    views = [first.as_view(), first.as_view(size=1), second.as_view(), make_view(), make_view()]
    routes = tuple(path(str(number), view) for number, view in enumerate(views * 2))
    statuses = []
    for number in range(len(routes)):
        request = RequestFactory().get(f"/{number}")
        request.urlconf, request.resolver_match = routes, resolve(request.path, routes)
        statuses.append(request.resolver_match.func(request).status_code)
    assert statuses == [200] * len(views) + [429] * len(views)


async def test_a_plain_view_keeps_its_counter_across_releases(site_node):
    await send(rate_limit("2/day")(hello))
    key = f"{settings.GOSSIP_GRPC['KEY_PREFIX']}{__name__}.hello:0:find_address/2/127.0.0.1"
    assert site_node.counter.get(key, window=DAY) == 1


def make_throttle(rate, **hooks):
    from gossip_grpc.integrations.django.throttling import AnonRateThrottle  # noqa: PLC0415  reads the settings

    return type("Throttle", (AnonRateThrottle,), {"rate": rate, **hooks})


def make_api(*rates, **hooks):
    from rest_framework.views import APIView  # noqa: PLC0415  reads the settings

    throttles = [make_throttle(rate, **hooks) for rate in rates]
    return type("Api", (APIView,), {"throttle_classes": throttles, "get": staticmethod(hello)}).as_view()


@pytest.mark.parametrize(("outer", "inner"), [("2/day", "1/2h"), ("1/2h", "1/day"), ("1/2h", "2/day; 1/day")])
async def test_retry_after_waits_for_every_exhausted_limit(configure, outer, inner):
    configure(RATE_LIMIT=outer)
    throttles = inner.split("; ")
    views = [rate_limit(inner)(hello), rate_limit(inner)(hello_async), make_api(*throttles)]
    for view in [*map(rate_limit_middleware, views), make_api(outer, *throttles), make_api(*throttles, outer)]:
        with fresh_limits():
            assert "Retry-After" not in await send(view)
            assert int((await send(view))["Retry-After"]) > DAY - DEADLINE


async def test_the_hooks_of_a_throttle_decide():
    calls = []
    view = make_api(
        "1/day",
        get_cache_key=lambda self, request, _: self.get_ident(request),  # the framework's own format varies
        throttle_success=lambda self: calls.append(self.key),
        throttle_failure=lambda self: calls.append(self.wait() > 0) or True,
    )
    assert [(await send(view)).status_code for _ in range(2)] == [429, 200]
    assert calls == ["127.0.0.1", True]


async def test_num_proxies_applies_without_trusted_proxies(configure):
    with override_settings(REST_FRAMEWORK=settings.REST_FRAMEWORK | {"NUM_PROXIES": 1}):
        view = make_api("1/day")
        for header, status in [("192.0.2.1", 200), ("192.0.2.2", 200), ("192.0.2.3, 192.0.2.1", 429)]:
            assert (await send(view, HTTP_X_FORWARDED_FOR=header)).status_code == status
        configure(TRUSTED_PROXIES=["10.0.0.1"])
        await check_limit_of_two(make_api("2/day"))


APP = "gossip_grpc.integrations.django"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"RATE_LIMIT": "fast"}, "is not a rate"),
        ({"RATE_LIMIT_KEY": "os.sep"}, "or a function"),
        ({"RATE_LIMIT_KEY": "user"}, "after AuthenticationMiddleware"),
        ({"RATE_LIMIT_TIMEOUT": "soon"}, "timeout"),
        ({"KEY_PREFIX": "x" * 600}, "key prefix"),
        ({"FLAGS_PREFIX": None}, "FLAGS_PREFIX"),
        ({"FLAGS_WAIT": "soon"}, "FLAGS_WAIT"),
        ({"FLAGS_CACHE_FILE": 1}, "FLAGS_CACHE_FILE"),
    ],
)
def test_the_application_rejects_a_bad_setting_when_django_starts(configure, options, message):
    configure(**{"RATE_LIMIT": "1/s"} | options)
    middleware = [f"{APP}.rate_limit_middleware", "django.contrib.auth.middleware.AuthenticationMiddleware"]
    with override_settings(MIDDLEWARE=middleware), pytest.raises(ImproperlyConfigured, match=message):
        override_settings(INSTALLED_APPS=[APP]).enable()


def test_the_system_checks_find_a_misplaced_cors_middleware_and_a_bad_throttle_rate(configure, monkeypatch):
    def find_problems():
        return sorted(one.id for one in checks.run_checks() if one.id.startswith("gossip_grpc"))

    configure(RATE_LIMIT="1/s")
    middleware = ["corsheaders.middleware.CorsMiddleware", f"{APP}.rate_limit_middleware"]
    rates = make_throttle(None).THROTTLE_RATES
    api = {"DEFAULT_THROTTLE_CLASSES": [f"{APP}.throttling.{kind}RateThrottle" for kind in ("User", "Scoped")]}
    with override_settings(INSTALLED_APPS=[APP], MIDDLEWARE=middleware, REST_FRAMEWORK=api):
        assert find_problems() == []
        middleware.reverse()
        monkeypatch.setitem(rates, "user", "fast")
        assert find_problems() == ["gossip_grpc.E001", "gossip_grpc.E001", "gossip_grpc.W001"]
        middleware.clear()
        assert "gossip_grpc.W002" in find_problems()


@pytest.mark.real
async def test_an_embedded_limit_needs_no_daemon(configure, tmp_path):
    configure(ADDRESS=closed_port(), EMBEDDED=f"{closed_port()}?data_dir={tmp_path}", RATE_LIMIT="2/day")
    await check_limit_of_two(rate_limit_middleware(hello))
