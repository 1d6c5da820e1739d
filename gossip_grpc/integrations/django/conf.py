"""The `GOSSIP_GRPC` setting, and the client, limiter and mirror that a process creates from it."""

import os
import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed

from gossip_grpc.client import Client, Mirror
from gossip_grpc.client.arguments import check_seconds, check_timeout
from gossip_grpc.client.limiter.engine import check_outage_policy
from gossip_grpc.common import parsing
from gossip_grpc.errors import ConfigError, InvalidArgumentError
from gossip_grpc.integrations import http_limits
from gossip_grpc.integrations._application_names import derive_site_prefix
from gossip_grpc.process.runtime.process import ProcessLocal

DEFAULT_OPTIONS: dict[str, Any] = {
    "ADDRESS": None,
    "CLIENT_OPTIONS": {},
    "EMBEDDED": None,
    "RATE_LIMIT": None,
    "RATE_LIMIT_KEY": "ip",
    "RATE_LIMIT_TIMEOUT": None,
    "EXEMPT_PATHS": (),
    "TRUSTED_PROXIES": (),
    "SLIDING": False,
    "ON_OUTAGE": "local",
    "KEY_PREFIX": None,
    "FLAGS_PREFIX": "flags/",
    "FLAGS_CACHE_FILE": None,
    "FLAGS_WAIT": 1.0,
}


class SiteOptions:
    """The setting, validated as far as possible without the files and the environment of the production host."""

    def __init__(self, given: object) -> None:
        if not isinstance(given, Mapping):
            raise ConfigError("it must be a dictionary")
        if unknown := given.keys() - DEFAULT_OPTIONS.keys():
            raise ConfigError(parsing.unknown_name_message(str(unknown.pop()), DEFAULT_OPTIONS))
        options = self.options = {**DEFAULT_OPTIONS, **given}
        if not isinstance(options["SLIDING"], bool):
            raise ConfigError("SLIDING must be True or False")
        check_outage_policy(options["ON_OUTAGE"])
        if options["KEY_PREFIX"] is None:
            options["KEY_PREFIX"] = derive_site_prefix()
        http_limits.check_key_prefix(options["KEY_PREFIX"])
        check_timeout(options["RATE_LIMIT_TIMEOUT"])
        _check_flag_options(options)
        self.rates = [] if options["RATE_LIMIT"] is None else http_limits.RequestRate.parse_many(options["RATE_LIMIT"])
        self.exempt_paths = http_limits.check_path_prefixes(options["EXEMPT_PATHS"])
        self.proxies = http_limits.TrustedProxies(options["TRUSTED_PROXIES"])


def _check_flag_options(options: Mapping[str, Any]) -> None:
    if not isinstance(options["FLAGS_PREFIX"], str):
        raise ConfigError("FLAGS_PREFIX must be text")
    if not isinstance(options["FLAGS_CACHE_FILE"], str | os.PathLike | None):
        raise ConfigError("FLAGS_CACHE_FILE must be a path")
    if options["FLAGS_WAIT"] is not None:
        check_seconds("FLAGS_WAIT", options["FLAGS_WAIT"])


class SiteState(SiteOptions):
    """The setting and its connections, all of which survive a fork. Creating it does no network IO."""

    def __init__(self, given: object) -> None:
        super().__init__(given)
        options = self.options
        address = {} if options["ADDRESS"] is None else {"address": options["ADDRESS"]}
        self.client = Client.from_env(**{"fail_fast": True, **address, **options["CLIENT_OPTIONS"]})
        embedded = options["EMBEDDED"]
        new_limiter = (
            self.client.counter.limiter if embedded is None else partial(http_limits.open_host_limiter, embedded)
        )
        self.limiter = new_limiter(
            options["KEY_PREFIX"], on_outage=options["ON_OUTAGE"], timeout=options["RATE_LIMIT_TIMEOUT"]
        )
        self.counter = http_limits.RequestCounter(self.limiter, options["KEY_PREFIX"], sliding=options["SLIDING"])
        self._flags: Mirror | None = None
        self._start_lock = ProcessLocal(lambda: threading.Lock())  # noqa: PLW0108  gevent may replace the class

    def get_flags(self) -> Mirror:
        """Return the mirror of the flags. The first call starts it."""
        if (flags := self._flags) is not None:
            return flags
        # A lock from before the fork would deadlock a worker whose threads gevent has patched since then.
        with self._start_lock.get():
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
    return _states.get(None) or _states.setdefault(None, read_setting(SiteState))


def read_setting[T](parse: Callable[[object], T]) -> T:
    """Parse `GOSSIP_GRPC`, or raise `ImproperlyConfigured`."""
    try:
        return parse(getattr(settings, "GOSSIP_GRPC", {}))
    except (ConfigError, InvalidArgumentError, TypeError) as error:
        raise ImproperlyConfigured(f"GOSSIP_GRPC: {error}") from error


def get_client() -> Client:
    """Return the site's shared client, which has the circuit breaker enabled. Do not close it."""
    return get_state().client


def _on_setting_changed(setting: str, **_: object) -> None:
    if setting == "GOSSIP_GRPC" and (state := _states.pop(None, None)):
        state.close()


setting_changed.connect(_on_setting_changed)  # for `override_settings` in a site's tests

if settings.configured:  # a site without the application in INSTALLED_APPS fails when it imports its views
    read_setting(SiteOptions)
