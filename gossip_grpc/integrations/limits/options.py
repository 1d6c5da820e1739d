"""Parses the URI and the options of a storage."""

import math
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from limits.errors import ConfigurationError

import gossip_grpc
from gossip_grpc import ConfigError, GossipError
from gossip_grpc.common.parsing import has_controls, match_choice
from gossip_grpc.common.rate_limit import DEFAULT_LIMITER_TIMEOUT
from gossip_grpc.integrations.limits.keys import MAX_PREFIX_BYTES

DEFAULT_CALL_TIMEOUT = 5.0
DEFAULT_KEY_PREFIX = "limits"


class StorageOptions:
    """The addresses of a URI, and its query parameters merged with keyword options, which take precedence."""

    def __init__(self, uri: str, options: dict[str, Any]) -> None:
        location, _, query = uri.partition("://")[2].partition("?")
        self.addresses = location.removesuffix("/")
        if "@" in self.addresses or ("/" in self.addresses and not re.search("unix:|srv:", self.addresses)):
            raise ValueError("the URI must be SCHEME://HOST:PORT[,HOST:PORT][?OPTION=VALUE], without a user or a path")
        self.remaining: dict[str, Any] = dict(parse_qsl(query, keep_blank_values=True)) | options
        self.prefix = str(self.remaining.pop("key_prefix", DEFAULT_KEY_PREFIX))
        if not (0 < len(self.prefix.encode()) <= MAX_PREFIX_BYTES and not has_controls(self.prefix)):
            raise ValueError(f"key_prefix must be 1 to {MAX_PREFIX_BYTES} bytes of printable text")
        self.on_outage = self.remaining.pop("on_outage", "raise")
        # A request that has a fallback need not wait for a node to restart.
        default_timeout = DEFAULT_CALL_TIMEOUT if self.on_outage == "raise" else DEFAULT_LIMITER_TIMEOUT
        timeout = self.remaining.pop("timeout", default_timeout)
        try:
            self.timeout = float(timeout)
        except TypeError, ValueError:
            self.timeout = math.nan
        if not 0 < self.timeout < math.inf:
            raise ValueError(f"timeout must be a positive number of seconds, not {timeout!r}")

    def node_settings(self) -> dict[str, Any]:
        """The remaining options as settings of a host table's node."""
        options = dict(self.remaining)
        if "security" in options and isinstance(options["security"], gossip_grpc.ClusterKeyFile):
            options["cluster_key_file"] = options.pop("security").path
        return options

    def client_arguments(self) -> dict[str, Any]:
        """The remaining options as arguments of a client. URIs can only carry the paths of credentials."""
        options = dict(self.remaining)
        arguments: dict[str, Any] = {"timeout": self.timeout}
        if self.addresses:
            arguments["address"] = self.addresses
        if key_file := options.pop("cluster_key_file", ""):
            arguments["security"] = gossip_grpc.ClusterKeyFile(str(key_file))
        ca, cert, key, name = (str(options.pop(f"tls_{part}", "")) for part in ("ca", "cert", "key", "name"))
        if ca or cert:
            arguments["security"] = gossip_grpc.CertificateFiles(ca, cert, key, name)
        if token_file := options.pop("token_file", ""):
            arguments["token"] = Path(token_file)
        arguments["tracing"] = _parse_flag("tracing", options.pop("tracing", False))
        arguments |= {name: options.pop(name) for name in ("security", "token") if name in options}
        if options:
            raise ValueError(
                f"unknown option {min(options)!r}; the options are timeout, key_prefix, on_outage, cluster_key_file, "
                "tls_ca, tls_cert, tls_key, tls_name, token_file, token, security and tracing"
            )
        return arguments


def _parse_flag(name: str, value: object) -> bool:
    choice = match_choice(str(value or "off"), ("on", "off"))
    if choice is None:
        raise ValueError(f"{name} must be true or false, not {value!r}")
    return choice == "on"


@contextmanager
def configuration_errors() -> Iterator[None]:
    """Report invalid options with the exception that `limits` uses for them."""
    try:
        yield
    except (ConfigError, GossipError, ValueError) as error:
        raise ConfigurationError(f"gossip storage: {error}") from error
