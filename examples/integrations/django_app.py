"""A Django site in one file, with a rate limit and a feature flag. It finds its nodes through GOSSIP_ADDRESS.

python -m examples.integrations.django_app runserver
gunicorn examples.integrations.django_app:wsgi
uvicorn examples.integrations.django_app:asgi
"""

import os
import secrets

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.management import execute_from_command_line
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

from gossip_grpc.integrations.django import is_enabled

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    ROOT_URLCONF=__name__,
    SECRET_KEY=secrets.token_hex(),
    INSTALLED_APPS=["gossip_grpc.integrations.django"],
    MIDDLEWARE=["gossip_grpc.integrations.django.rate_limit_middleware"],
    GOSSIP_GRPC={"RATE_LIMIT": "100/day", "KEY_PREFIX": "shop/", "EXEMPT_PATHS": ["/banner"]},
)


def index(_: HttpRequest) -> HttpResponse:
    return HttpResponse(f"Hello from worker {os.getpid()}\n")


def banner(_: HttpRequest) -> HttpResponse:
    return HttpResponse("Sale" if is_enabled("sale") else "Welcome")


urlpatterns = [path("", index), path("banner", banner)]
wsgi, asgi = get_wsgi_application(), get_asgi_application()

if __name__ == "__main__":
    execute_from_command_line()
