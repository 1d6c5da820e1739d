"""Reads the parts of a gRPC service config that decide how a call gets its instance. gRPC applies the rest."""

import json
import math
from collections import defaultdict
from dataclasses import dataclass
from typing import Any

import grpc

from gossip_grpc.client.streaming.balancing.subchannels import has_host_name
from gossip_grpc.process.security.tls import Options

DEFAULT_RETRY_BUFFER_BYTES = 256 * 1024
"""gRPC's default for the size of the streamed requests that a call keeps for another attempt."""

_SERVICE_CONFIG, _POLICY_NAME, _AUTHORITY = "grpc.service_config", "grpc.lb_policy_name", "grpc.default_authority"

MIN_BACKOFF = 0.025
"""Seconds before a retry. With a millisecond, most retries of grpcio 1.86 hang (grpc/grpc#41036)."""

_CODE_NAMES = {key: code.name for code in grpc.StatusCode for key in (code.name, code.value[0])}


@dataclass(frozen=True, slots=True)
class MethodConfig:
    """The defaults for the calls of a method."""

    timeout: float = math.inf
    wait_for_ready: bool = False
    has_retry_policy: bool = False


class ServiceConfig:
    """The application's channel options, divided between the balancer and the subchannels.

    Attributes:
        is_valid: False if the service config cannot be read. gRPC then gets it, and fails calls with an explanation.
        shares_connections: whether gRPC lets two channels with these options use one connection.
    """

    def __init__(self, options: Options, *, has_tls: bool) -> None:
        values = dict(reversed(options))  # of two options with one name, gRPC uses the first
        self.retry_buffer_bytes = int(values.get("grpc.per_rpc_retry_buffer_size", DEFAULT_RETRY_BUFFER_BYTES))
        self.is_valid = True
        self.shares_connections = not (has_tls or values.get("grpc.use_local_subchannel_pool"))
        self._has_retries = bool(values.get("grpc.enable_retries", True))
        self._methods: dict[tuple[str, str], MethodConfig] = {}
        self._policy_name = str(values.get(_POLICY_NAME, "round_robin"))
        self._has_server_name = _AUTHORITY in values or "grpc.ssl_target_name_override" in values
        self._verifies_addresses = has_tls and not self._has_server_name
        if _SERVICE_CONFIG in values:
            try:
                options = ((_SERVICE_CONFIG, self._extract(values[_SERVICE_CONFIG])), *options)
            except ValueError, TypeError, LookupError, AttributeError:
                self.is_valid = False
                self._methods.clear()
        elif self.is_sticky:  # programs copy this option from gRPC's examples, and it has never ended the balancing
            self._policy_name = "round_robin"
        self._has_retry_policy = any(method.has_retry_policy for method in self._methods.values())
        # With round_robin, a subchannel reconnects by itself and obeys `healthCheckConfig`.
        self._options: Options = (*options, (_POLICY_NAME, "round_robin"))

    @property
    def is_sticky(self) -> bool:
        """Whether the application has asked for `pick_first`, which keeps to one instance."""
        return self._policy_name == "pick_first"

    @property
    def has_grpc_policy(self) -> bool:
        """Whether the application has asked for a balancing policy that only gRPC implements."""
        return self._policy_name not in ("round_robin", "pick_first")

    def assign_subchannels(self, addresses: list[str]) -> list[str]:
        """Return the subchannel for each turn of the balancer: an address, or a pool's comma-separated addresses.

        A pool has one address family, as any gRPC target. It also has one host if TLS must verify the address.
        """
        if names := set(filter(has_host_name, addresses)):  # a target has at most one name
            pooled = [one for one in addresses if one not in names]
            if not self.is_sticky:
                return [*(self.assign_subchannels(pooled) if pooled else ()), *sorted(names)]
        if self.has_grpc_policy and not self._verifies_addresses:
            return [",".join(sorted(one for one in addresses if _is_ipv6(one) == _is_ipv6(addresses[0])))]
        if not self._has_retry_policy or self._policy_name != "round_robin":
            return addresses
        pools: defaultdict[object, list[str]] = defaultdict(list)
        for address in sorted(addresses):
            pools[address.rpartition(":")[0] if self._verifies_addresses else _is_ipv6(address)].append(address)
        return [joined for pool in pools.values() for joined in [",".join(pool)] * len(pool)]

    def list_options(self, address: str) -> Options:
        """Return gRPC's options for the subchannel to an address, or to a pool's comma-separated addresses."""
        if "," in address and not self._has_server_name:
            # The default authority is the whole list, which may exceed a server's limit on metadata.
            return (*self._options, (_AUTHORITY, address.partition(",")[0]))
        return self._options

    def find_method(self, path: str | bytes) -> MethodConfig:
        """Return the config of a method such as `/shop.Shop/Buy`, or else of its service, or else the default."""
        service, _, method = (path.decode() if isinstance(path, bytes) else path).lstrip("/").rpartition("/")
        names = (service, method), (service, ""), ("", "")
        return next((self._methods[name] for name in names if name in self._methods), MethodConfig())

    def omit_retry_policies(self) -> Options:
        """Return the option that overrides the service config with one that has no retry policy."""
        config = json.loads(next(value for name, value in self._options if name == _SERVICE_CONFIG))
        for entry in config["methodConfig"]:
            entry.pop("retryPolicy", None)
        return ((_SERVICE_CONFIG, json.dumps(config)),)

    def _extract(self, text: str | bytes) -> str:
        """Read a service config, and return it without the parts that gRPC must not apply as well."""
        config = json.loads(text)
        if names := [name for policy in config.get("loadBalancingConfig") or () for name in policy]:
            self._policy_name = names[0]
        elif name := config.get("loadBalancingPolicy"):
            self._policy_name = name.lower()
        for entry in config.get("methodConfig") or ():
            if (policy := entry.pop("retryPolicy", None)) is not None and (policy := _normalize_retries(policy)):
                entry["retryPolicy"] = policy
            method = MethodConfig(
                _parse_duration(entry.get("timeout") or "0s") or math.inf,
                bool(entry.pop("waitForReady", False)),
                bool(policy) and self._has_retries,
            )
            for name in entry.get("name") or ():
                self._methods[name.get("service") or "", name.get("method") or ""] = method
        return json.dumps(config)


def _normalize_retries(policy: dict[str, Any]) -> dict[str, Any] | None:
    """Return a retry policy in the strict form that gRPC accepts, or None if the policy never retries."""
    codes = [_CODE_NAMES[code] for code in policy["retryableStatusCodes"]]
    backoffs = {
        name: f"{max(_parse_duration(policy[name]), MIN_BACKOFF):.9f}s" for name in ("initialBackoff", "maxBackoff")
    }
    attempts = int(policy["maxAttempts"])
    if not codes or attempts < 2:
        return None
    if float(policy["backoffMultiplier"]) <= 0:
        policy = policy | {"backoffMultiplier": 1}
    return policy | backoffs | {"maxAttempts": attempts, "retryableStatusCodes": codes}


def _is_ipv6(address: str) -> bool:
    return address.startswith("[")


def _parse_duration(text: str) -> float:
    return float(text.removesuffix("s"))
