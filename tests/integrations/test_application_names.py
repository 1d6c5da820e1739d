"""Two applications share no rate limit unless they are given one prefix."""

import pytest
from django.conf import LazySettings
from fastapi import APIRouter, FastAPI
from starlette.applications import Starlette
from starlette.middleware.gzip import GZipMiddleware
from starlette.responses import Response
from starlette.routing import Mount

from gossip_grpc import Client, ConfigError
from gossip_grpc.integrations.asgi import RateLimitMiddleware
from gossip_grpc.integrations.django import conf
from tests.support.processes import DEADLINE


def build_api(path: str) -> FastAPI:
    router, app = APIRouter(), FastAPI()
    router.get(path)(lambda: "")
    app.include_router(router)
    return app


async def shop(scope, receive, send):
    await Response("shop")(scope, receive, send)


async def blog(scope, receive, send):
    await Response("blog")(scope, receive, send)


async def is_admitted(app) -> bool:
    async def send(message):
        sent.append(message)

    sent = []
    await app({"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}, None, send)
    return sent[0]["status"] != 429


@pytest.mark.parametrize("kind", ["function", "wrapped", "added", "titled", "mounted", "late routes"])
async def test_only_the_workers_of_one_application_share_a_limit(node, kind):
    def start_worker(name):
        options = {"rate": "1/year", "client": client, "timeout": DEADLINE}
        if kind == "titled":
            (app := FastAPI(title=name.__name__)).add_middleware(RateLimitMiddleware, **options)
            return app
        if kind == "mounted":
            return RateLimitMiddleware(Starlette(routes=[Mount("/", name)]), **options)
        if kind == "late routes":
            wrapped = RateLimitMiddleware(app := FastAPI(), **options)
            app.get(f"/{name.__name__}")(lambda: "")
            return wrapped
        if kind == "added":
            (app := build_api(f"/{name.__name__}")).add_middleware(RateLimitMiddleware, **options)
            return app
        return RateLimitMiddleware(
            name if kind == "function" else GZipMiddleware(build_api(f"/{name.__name__}")), **options
        )

    with Client(node.client_address) as client:
        assert [await is_admitted(start_worker(name)) for name in (shop, blog, shop)] == [True, True, False]


def test_an_application_without_routes_or_code_of_its_own_needs_a_prefix():
    with pytest.raises(ConfigError, match="pass key_prefix"):
        RateLimitMiddleware(Response(), "1/year")


def test_django_sites_differ_by_their_urls_or_their_secret_key(monkeypatch):
    def find_prefix(urls, secret):
        (settings := LazySettings()).configure(ROOT_URLCONF=urls, SECRET_KEY=secret)
        monkeypatch.setattr("gossip_grpc.integrations._application_names.settings", settings)
        monkeypatch.setattr("django.utils.crypto.settings", settings)
        return conf.SiteOptions({}).options["KEY_PREFIX"]

    sites = [("config.urls", "a"), ("config.urls", "b"), ("blog.urls", "a"), ("blog.urls", "")]
    assert len({find_prefix(*site) for site in sites * 2}) == len(sites)
