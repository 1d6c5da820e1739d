"""A Django site with a limit that the outage matrix never reaches. Each request also reads a flag."""

import os

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

from gossip_grpc.integrations.django import is_enabled

settings.configure(
    ALLOWED_HOSTS=[".example.com"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["gossip_grpc.integrations.django.rate_limit_middleware"],
    GOSSIP_GRPC={"RATE_LIMIT": "1000000/day", "KEY_PREFIX": os.environ["KEY_PREFIX"]},
)


def index(request: HttpRequest) -> HttpResponse:
    """The host `sale` exists only while its flag is on."""
    return HttpResponse(status=200 if is_enabled("sale") or request.get_host() != "sale.example.com" else 404)


urlpatterns = [path("", index)]
wsgi, asgi = get_wsgi_application(), get_asgi_application()
