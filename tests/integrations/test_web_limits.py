"""Rates, client addresses and the ASGI middleware, against a real node."""

import asyncio
import socket
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import limits
import pytest
from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from gossip_grpc import Client
from gossip_grpc.errors import ConfigError
from gossip_grpc.integrations.asgi import RateLimitMiddleware
from gossip_grpc.integrations.http_limits import RequestRate, TrustedProxies
from gossip_grpc.integrations.testing import fresh_limits, no_limits
from tests.integrations.app_servers import DAY, avoid_midnight
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE

SITE = Starlette(routes=[Route("/{rest:path}", PlainTextResponse("hello"))])


@pytest.mark.parametrize(("text", "rate"), [("100/minute", (100, 60)), ("5/10s", (5, 10)), ("0 per 2 h", (0, 7200))])
def test_a_rate_is_a_count_and_a_duration(text, rate):
    assert RequestRate.parse(text) == rate


@pytest.mark.parametrize(
    ("peer", "forwarded_for", "client"),
    [
        ("192.0.2.1", "192.0.2.2", "192.0.2.1"),
        ("10.0.0.1", "", "10.0.0.1"),
        ("10.0.0.1", "192.0.2.9, 192.0.2.2, 10.0.0.2", "192.0.2.2"),
        ("::ffff:10.0.0.1", "192.0.2.2:4711", "192.0.2.2"),
        ("10.0.0.1", "[2001:db8::7]:4711", "2001:db8::/64"),
        ("10.0.0.1", "192.0.2.9, nonsense", "unknown"),
        ("", "192.0.2.2", "unix"),
    ],
)
def test_the_client_is_the_nearest_address_that_is_not_a_trusted_proxy(peer, forwarded_for, client):
    assert TrustedProxies(["10.0.0.0/8"]).find_client(peer, forwarded_for) == client


@pytest.mark.parametrize(
    "options",
    [
        *({"rate": rate} for rate in (100, "100", "-1/s", "1/0s", "1/mo", "1/400d")),
        *({"trusted_proxies": proxies} for proxies in ("*", ["10.0.0.1/8"], 1)),
        {"exempt_paths": [""]},
        {"key": "ip"},
        *({"embedded": seeds} for seeds in (True, "app.invalid:7950", "127.0.0.1:1?timeout=1")),
    ],
)
def test_a_bad_option_is_rejected_at_once(options):
    with pytest.raises(ConfigError):
        RateLimitMiddleware(SITE, **{"rate": "1/s"} | options)


@asynccontextmanager
async def running(app):
    """Run an application's lifespan, and yield a function that sends it a request."""
    avoid_midnight()
    events, replies = asyncio.Queue(), asyncio.Queue()
    events.put_nowait({"type": "lifespan.startup"})
    async with asyncio.timeout(DEADLINE), asyncio.TaskGroup() as tasks:
        tasks.create_task(app({"type": "lifespan"}, events.get, replies.put))
        yield partial(request, app)
        events.put_nowait({"type": "lifespan.shutdown"})


async def request(app, **scope):
    sent = asyncio.Queue()
    await app({"type": "http", "method": "GET", "path": "/", "headers": []} | scope, None, sent.put)
    start = sent.get_nowait()
    headers = {name.decode(): value.decode() for name, value in start.get("headers", ())}
    assert len(headers) == len(start.get("headers", ()))
    return {"status": start.get("status", start["type"]), **headers}


async def test_the_tightest_limit_sets_the_headers_and_rejects(node):
    app = SITE
    for rate in ("5/day", "2/day", "9/day"):
        app = RateLimitMiddleware(app, rate, client=node)
    async with running(app) as get:
        responses = [await get() for _ in range(3)]
    seen = [(one["status"], one["x-ratelimit-limit"], one["x-ratelimit-remaining"]) for one in responses]
    assert seen == [(200, "2", "1"), (200, "2", "0"), (429, "2", "0")]
    assert "retry-after" not in responses[1]
    assert 0 < int(responses[2]["retry-after"]) == int(responses[2]["x-ratelimit-reset"]) <= DAY


@pytest.mark.parametrize(("proxies", "status"), [((), 429), ("unix", 200)])
async def test_forwarded_addresses_count_only_from_a_trusted_proxy(node, proxies, status):
    async with running(RateLimitMiddleware(SITE, "1/day", client=node, trusted_proxies=proxies)) as get:
        forged = (b"x-forwarded-for", b"192.0.2.9")
        await get(headers=[forged, (b"x-forwarded-for", b"192.0.2.1")])
        assert (await get(headers=[forged, (b"x-forwarded-for", b"192.0.2.2")]))["status"] == status


async def test_a_key_function_may_return_any_text_or_exempt_a_request(node):
    async def key(scope):
        return scope["user"]

    async with running(RateLimitMiddleware(SITE, "1/day", client=node, key=key)) as get:
        for user, second in [("", 429), ("x" * 5000, 429), ("\0\ud800", 429), (None, 200)]:
            assert [(await get(user=user))["status"] for _ in range(2)] == [200, second]


@pytest.mark.real
async def test_an_embedded_limit_needs_no_daemon_and_survives_a_restart(tmp_path):
    options = {"embedded": f"{closed_port()}?data_dir={tmp_path}", "on_outage": "raise", "timeout": DEADLINE}
    for statuses in ([200, 200], [200, 429]):
        async with running(RateLimitMiddleware(SITE, "3/day", **options)) as get:
            assert [(await get())["status"] for _ in statuses] == statuses


async def test_a_websocket_handshake_is_limited(node):
    async with running(RateLimitMiddleware(SITE, "0/day", client=node)) as get:
        assert (await get(type="websocket"))["status"] == "websocket.close"
        assert (await get(type="websocket", extensions={"websocket.http.response": {}}))["status"] == 429


async def test_a_shutdown_reports_all_hits_and_the_application_can_start_again(node):
    # The node shares this event loop, so it could not respond to a middleware that blocks.
    with Client(node.client_address) as client:
        app = RateLimitMiddleware(
            SITE, "100000/day", client=client, on_outage="raise", timeout=DEADLINE, key_prefix="ratelimit/"
        )
        for total in (300, 600):
            async with running(app) as get:
                for _ in range(300):
                    await get()
            assert await node.counter.get("ratelimit/site/100000/unix", window=DAY) == total


async def test_a_hung_node_neither_blocks_other_requests_nor_lifts_the_limit():
    with socket.create_server(("127.0.0.1", 0)) as hung, Client(f"127.0.0.1:{hung.getsockname()[1]}") as client:
        app = RateLimitMiddleware(SITE, "1/day", client=client, exempt_paths=["/health"], timeout=0.3)
        async with running(app) as get:
            waiting = asyncio.create_task(get())
            await asyncio.sleep(0)
            assert (await get(path="/health"))["status"] == 200
            assert not waiting.done()
            assert [(await waiting)["status"], (await get())["status"]] == [200, 429]


async def test_a_path_stays_exempt_below_a_root_path(node):
    async with running(RateLimitMiddleware(SITE, "0/day", client=node, exempt_paths=["/health"])) as get:
        statuses = [(await get(path=path, root_path="/api"))["status"] for path in ("/api/health", "/api/orders")]
    assert statuses == [200, 429]


@pytest.fixture
def offline():
    """A client without a node, for tests that count in memory."""
    with Client(closed_port()) as client, fresh_limits():
        yield client


@pytest.mark.parametrize(
    ("exempt", "root", "path", "status"),
    [
        ("/health", "/healthcare", "/healthcare/orders", 429),
        ("/health", "/healthcare", "/orders", 429),
        ("/health", "/health", "/health/orders", 429),
        ("/health", "/healthcare/", "/healthcare/health", 200),
        ("/health", "/he", "/health", 200),
        ("/api/health", "/api", "/api/health", 200),
        ("/api/health", "/api", "/health", 200),
    ],
)
async def test_the_root_path_alone_exempts_nothing(offline, exempt, root, path, status):
    app = RateLimitMiddleware(SITE, "0/day", client=offline, exempt_paths=[exempt])
    assert (await request(app, path=path, root_path=root))["status"] == status


@pytest.mark.parametrize("text", ["1/month", "2 PER 3 Months", "5perday", "7/year", "1/second;2/hour, 3/day|4/7days"])
def test_a_rate_means_the_same_as_in_limits(text):
    assert RequestRate.parse_many(text) == [(one.amount, one.get_expiry()) for one in limits.parse_many(text)]


def test_other_periods_are_accepted(caplog):
    windows = [RequestRate.parse(f"1/{period}").window for period in ("daily", "hourly", "min.", "ms", "17 years")]
    assert windows == [DAY, 3600, 60, 0.001, 366 * DAY]
    assert "restarts every 366 days" in caplog.text


@pytest.mark.parametrize("rates", [("1/hour", "2/day"), ("1/day", "1/hour"), ("1/day; 1/hour",), ("1/day", "2/hour")])
@pytest.mark.parametrize("sliding", [False, True])
async def test_retry_after_waits_for_every_exhausted_limit(offline, rates, sliding):
    app = SITE
    for rate in rates:
        app = RateLimitMiddleware(app, rate, client=offline, sliding=sliding)
    assert (await request(app))["status"] == 200
    for _ in range(2):
        response = await request(app)
        assert int(response["retry-after"]) == int(response["x-ratelimit-reset"]) > DAY - DEADLINE


async def test_retry_after_ignores_the_inner_limits_of_other_paths_and_users(offline):
    app = RateLimitMiddleware(RateLimitMiddleware(SITE, "1/day", client=offline), "1/hour", client=offline)
    await request(app)
    for other in ({"path": "/other"}, {"headers": [(b"authorization", b"bob")]}):
        assert int((await request(app, **other))["retry-after"]) <= 3600


async def test_a_page_of_an_allowed_origin_can_read_a_rejection(offline, caplog):
    app = CORSMiddleware(RateLimitMiddleware(SITE, "0/day", client=offline), allow_origins=["https://app.example"])
    response = await request(app, headers=[(b"origin", b"https://app.example")])
    assert (response["status"], response["access-control-allow-origin"]) == (429, "https://app.example")
    assert "Retry-After" in response["access-control-expose-headers"]
    assert "CORS" not in caplog.text
    RateLimitMiddleware(app, "1/day", client=offline)
    assert "CORS" in caplog.text


@pytest.mark.parametrize(
    "options", [{"rate": "fast"}, {"rates": ""}, {"sliding": "no"}, {"on_outage": ""}, {"key_prefix": "x" * 600}]
)
async def test_a_bad_option_of_add_middleware_fails_the_startup(offline, options):
    app, events, replies = Starlette(), asyncio.Queue(), asyncio.Queue()
    app.add_middleware(RateLimitMiddleware, **{"rate": "1/s", "client": offline} | options)
    events.put_nowait({"type": "lifespan.startup"})
    events.put_nowait({"type": "lifespan.shutdown"})
    with pytest.raises(Exception, match=next(iter(options)).replace("_", ".")):
        await app({"type": "lifespan"}, events.get, replies.put)
    assert replies.get_nowait()["type"] == "lifespan.startup.failed"


async def test_a_test_gets_fresh_limits_or_none_and_leaves_the_real_ones_alone(node):
    async with running(RateLimitMiddleware(SITE, "1/day", client=node)) as get:
        for mode, second in [(fresh_limits, 429), (fresh_limits, 429), (no_limits, 200), (nullcontext, 429)]:
            with mode():
                assert [(await get())["status"] for _ in range(2)] == [200, second]


def test_a_period_that_is_known_only_by_its_first_letter_warns_once(caplog):
    assert RequestRate.parse("1/decade") == RequestRate.parse("1/decade") == (1, 86_400)
    assert caplog.text.count("'decade' is read as 1d") == 1
