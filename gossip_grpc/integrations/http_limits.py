"""The options that the rate limits for Django and ASGI share, and their public names. It imports no framework."""

from collections.abc import Iterable
from urllib.parse import parse_qsl

from gossip_grpc.client import Limiter
from gossip_grpc.client.limiter.engine import OutagePolicy
from gossip_grpc.client.limiter.host.backend import HostTableSource
from gossip_grpc.client.limiter.host.settings import build_config
from gossip_grpc.common.arguments import check_timeout
from gossip_grpc.common.rate_limit import DEFAULT_LIMITER_TIMEOUT
from gossip_grpc.errors import ConfigError, InvalidArgumentError
from gossip_grpc.integrations._client_addresses import TrustedProxies, list_entries
from gossip_grpc.integrations._request_counter import ReadHeader, RequestCounter, RequestSummary, merge_headers
from gossip_grpc.integrations._request_rates import MAX_PLAIN_KEY_LENGTH, REMAINING_HEADER, RequestRate

__all__ = [
    "DEFAULT_KEY_PREFIX",
    "MAX_PLAIN_KEY_LENGTH",
    "REJECTION_BODY",
    "REMAINING_HEADER",
    "ReadHeader",
    "RequestCounter",
    "RequestRate",
    "RequestSummary",
    "TrustedProxies",
    "check_path_prefixes",
    "merge_headers",
]

DEFAULT_KEY_PREFIX = "ratelimit/"
REJECTION_BODY = b'{"detail": "Too many requests"}'

_MAX_PREFIX_BYTES = 500  # leaves room for the shortest key


def open_host_limiter(location: object, prefix: str, *, on_outage: OutagePolicy, timeout: float | None) -> Limiter:
    """Create a limiter on the host table, for `SEED[,SEED][?SETTING=VALUE]` with or without `gossip+embedded://`."""
    if not (isinstance(location, str) and location):
        raise ConfigError(f'embedded must be seed addresses, such as "127.0.0.1:7950", not {location!r}')
    seeds, _, query = location.removeprefix("gossip+embedded://").partition("?")
    options = dict(parse_qsl(query, keep_blank_values=True))
    if misplaced := options.keys() & {"key_prefix", "on_outage", "timeout"}:
        raise ConfigError(f"embedded takes only the settings of a node; {min(misplaced)} is a separate option")
    source, seconds = HostTableSource(build_config(seeds, options)), check_timeout(timeout) or DEFAULT_LIMITER_TIMEOUT
    try:
        return Limiter(source, prefix, on_outage, seconds)
    except InvalidArgumentError as error:
        raise ConfigError(str(error)) from error


def check_key_prefix(prefix: object) -> None:
    """Raise `ConfigError` if a node would reject every key with this prefix."""
    if not isinstance(prefix, str) or prefix[:1] == "\0" or len(prefix.encode(errors="replace")) > _MAX_PREFIX_BYTES:
        raise ConfigError(f"the key prefix must be a short text such as 'shop/', not {prefix!r}")


def check_path_prefixes(paths: Iterable[str]) -> tuple[str, ...]:
    """Return exempt paths for `str.startswith`, or raise `ConfigError`."""
    listed = list_entries(paths, "exempt paths")
    if not all(path.startswith("/") for path in listed):
        raise ConfigError(f"each exempt path must begin with a slash: {paths!r}")
    return tuple(listed)


def is_exempt_path(prefixes: tuple[str, ...], root: str, path: str) -> bool:
    """Whether a path below the root path is exempt. A prefix may include the root path, if it goes beyond it."""
    if path.startswith(prefixes):
        return True
    root = root.rstrip("/")
    return bool(root) and any(len(one) > len(root) + 1 and (root + path).startswith(one) for one in prefixes)
