"""The `GOSSIP_GRPC` setting, and the client, limiter and mirror that a process creates from it."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed

from gossip_grpc.client import Client, Mirror
from gossip_grpc.common import parsing
from gossip_grpc.errors import ConfigError, InvalidArgumentError
from gossip_grpc.integrations import http_limits

DEFAULT_OPTIONS: dict[str, Any] = {
    "ADDRESS": None,
    "CLIENT_OPTIONS": {},
    "RATE_LIMIT": None,
    "RATE_LIMIT_KEY": "ip",
    "RATE_LIMIT_TIMEOUT": None,
    "EXEMPT_PATHS": (),
    "TRUSTED_PROXIES": (),
    "SLIDING": False,
    "ON_OUTAGE": "local",
    "KEY_PREFIX": http_limits.DEFAULT_KEY_PREFIX,
    "FLAGS_PREFIX": "flags/",
    "FLAGS_CACHE_FILE": None,
    "FLAGS_WAIT": 1.0,
}


class SiteState:
    """The validated setting and its connections, all of which survive a fork. Creating it does no network IO."""

    def __init__(self, given: object) -> None:
        if not isinstance(given, Mapping):
            raise ConfigError("it must be a dictionary")
        if unknown := given.keys() - DEFAULT_OPTIONS.keys():
            raise ConfigError(parsing.unknown_name_message(str(unknown.pop()), DEFAULT_OPTIONS))
        options = self.options = {**DEFAULT_OPTIONS, **given}
        if not isinstance(options["SLIDING"], bool):
            raise ConfigError("SLIDING must be True or False")
        self.rate = None if options["RATE_LIMIT"] is None else http_limits.RequestRate.parse(options["RATE_LIMIT"])
        self.exempt_paths = http_limits.check_path_prefixes(options["EXEMPT_PATHS"])
        self.proxies = http_limits.TrustedProxies(options["TRUSTED_PROXIES"])
        address = {} if options["ADDRESS"] is None else {"address": options["ADDRESS"]}
        self.client = Client.from_env(**{"fail_fast": True, **address, **options["CLIENT_OPTIONS"]})
        self.limiter = self.client.counter.limiter(
            options["KEY_PREFIX"], on_outage=options["ON_OUTAGE"], timeout=options["RATE_LIMIT_TIMEOUT"]
        )
        self._flags: Mirror | None = None
        self._start_locks: dict[int, threading.Lock] = {}

    def get_flags(self) -> Mirror:
        """Return the mirror of the flags. The first call starts it."""
        if (flags := self._flags) is not None:
            return flags
        # A lock from before the fork would deadlock a worker whose threads gevent has patched since then.
        with self._start_locks.setdefault(os.getpid(), threading.Lock()):
            if self._flags is None:
                prefix, wait, cache_file = (self.options[f"FLAGS_{name}"] for name in ("PREFIX", "WAIT", "CACHE_FILE"))
                self._flags = self.client.kv.mirror(prefix, wait=wait, cache_file=cache_file)
            return self._flags

    def close(self) -> None:
        """Report the last hits, and close all connections."""
        if self._flags is not None:
            self._flags.close()
        self.limiter.close()
        self.client.close()


_states: dict[None, SiteState] = {}  # `setdefault` decides a race of threads


def get_state() -> SiteState:
    """Return this process's state, or raise `ImproperlyConfigured`."""
    try:
        return _states.get(None) or _states.setdefault(None, SiteState(getattr(settings, "GOSSIP_GRPC", {})))
    except (ConfigError, InvalidArgumentError, TypeError) as error:
        raise ImproperlyConfigured(f"GOSSIP_GRPC: {error}") from error


def get_client() -> Client:
    """Return the site's shared client, which has the circuit breaker enabled. Do not close it."""
    return get_state().client


def _on_setting_changed(setting: str, **_: object) -> None:
    if setting == "GOSSIP_GRPC" and (state := _states.pop(None, None)):
        state.close()


setting_changed.connect(_on_setting_changed)  # for `override_settings` in a site's tests
