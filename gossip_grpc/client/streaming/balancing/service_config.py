"""The parts of a gRPC service config that span instances: retries (gRFC A6), waiting, and the choice of the instance.

gRPC would apply them to one subchannel, and so retry at the instance that has just failed. It gets the rest,
and also the retry policy if the subchannel is a pool of all instances.
"""

from __future__ import annotations

import json
import math
import random
from dataclasses import dataclass, field
from typing import Any

import grpc

from gossip_grpc.security.tls import Options

MAX_ATTEMPTS = 5
"""gRPC's upper bound on the `maxAttempts` of a retry policy."""

DEFAULT_RETRY_BUFFER_BYTES = 256 * 1024
"""gRPC's default for the size of the streamed requests that a call keeps for another attempt."""

_SERVICE_CONFIG, _POLICY_NAME, _AUTHORITY = "grpc.service_config", "grpc.lb_policy_name", "grpc.default_authority"

_CODES = {key: code for code in grpc.StatusCode for key in (code.name, code.value[0])}


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """The `retryPolicy` of a method, with durations in seconds. The default never retries."""

    codes: frozenset[grpc.StatusCode] = frozenset()
    max_attempts: int = 1
    initial_backoff: float = 0.0
    max_backoff: float = 0.0
    multiplier: float = 1.0

    def draw_backoff(self, earlier_backoffs: int) -> float:
        """Return the seconds before the next attempt, with gRPC's jitter."""
        backoff = min(self.initial_backoff * self.multiplier**earlier_backoffs, self.max_backoff)
        return backoff * random.uniform(0.8, 1.2)  # noqa: S311  no secret


@dataclass(frozen=True, slots=True)
class MethodConfig:
    """The defaults for the calls of a method."""

    timeout: float = math.inf
    wait_for_ready: bool = False
    retry_policy: RetryPolicy = field(default_factory=RetryPolicy)


class RetryThrottle:
    """The token bucket of `retryThrottling`, which stops retries while most calls fail."""

    def __init__(self, max_tokens: float, token_ratio: float) -> None:
        self._tokens = self._max_tokens = max_tokens
        self._token_ratio = token_ratio

    def on_success(self) -> None:
        """Count a successful call."""
        self._tokens = min(self._tokens + self._token_ratio, self._max_tokens)

    def on_failure(self) -> bool:
        """Count a retryable failure, and return whether a retry is still allowed."""
        self._tokens = max(self._tokens - 1, 0)
        return self._tokens > self._max_tokens / 2


class ServiceConfig:
    """The application's channel options, divided between the balancer and the subchannels.

    Attributes:
        is_valid: False if the service config cannot be read. gRPC then gets it, and fails calls with an explanation.
    """

    def __init__(self, options: Options, *, has_tls: bool) -> None:
        values = dict(reversed(options))  # of two options with one name, gRPC uses the first
        self.retry_buffer_bytes = int(values.get("grpc.per_rpc_retry_buffer_size", DEFAULT_RETRY_BUFFER_BYTES))
        self.throttle: RetryThrottle | None = None
        self.is_valid = True
        self._has_retries = bool(values.get("grpc.enable_retries", True))
        self._methods: dict[tuple[str, str], MethodConfig] = {}
        self._policy_name = str(values.get(_POLICY_NAME, "round_robin"))
        self._has_server_name = _AUTHORITY in values or "grpc.ssl_target_name_override" in values
        self._can_pool = self._has_server_name or not has_tls  # a pool verifies one name for all instances
        if _SERVICE_CONFIG in values:
            try:
                options = ((_SERVICE_CONFIG, self._extract(values[_SERVICE_CONFIG])), *options)
            except (ValueError, TypeError, LookupError, AttributeError):
                self.is_valid = False
                self._methods.clear()
        elif self.is_sticky:  # programs copy this option from gRPC's examples, and it has never ended the balancing
            self._policy_name = "round_robin"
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

    @property
    def is_pooled(self) -> bool:
        """Whether all instances share one subchannel, so that gRPC can apply such a policy."""
        return self.has_grpc_policy and self._can_pool

    def list_options(self, address: str) -> Options:
        """Return gRPC's options for the subchannel to an address, or to a pool's comma-separated addresses."""
        if self.is_pooled and not self._has_server_name:
            # The default authority is the whole list, which may exceed a server's limit on metadata.
            return (*self._options, (_AUTHORITY, address.partition(",")[0]))
        return self._options

    def find_method(self, path: str | bytes) -> MethodConfig:
        """Return the config of a method such as `/shop.Shop/Buy`, or else of its service, or else the default."""
        service, _, method = (path.decode() if isinstance(path, bytes) else path).lstrip("/").rpartition("/")
        names = (service, method), (service, ""), ("", "")
        return next((self._methods[name] for name in names if name in self._methods), MethodConfig())

    def _extract(self, text: str | bytes) -> str:
        """Read a service config, and return it without the parts that gRPC must not apply as well."""
        config = json.loads(text)
        if names := [name for policy in config.get("loadBalancingConfig") or () for name in policy]:
            self._policy_name = names[0]
        elif name := config.get("loadBalancingPolicy"):
            self._policy_name = name.lower()
        for entry in config.get("methodConfig") or ():
            policy = None if self.is_pooled else entry.pop("retryPolicy", None)
            method = MethodConfig(
                _parse_duration(entry.get("timeout") or "0s") or math.inf,
                bool(entry.pop("waitForReady", False)),
                _parse_retry_policy(policy) if policy is not None and self._has_retries else RetryPolicy(),
            )
            for name in entry.get("name") or ():
                self._methods[name.get("service") or "", name.get("method") or ""] = method
        if throttling := config.get("retryThrottling"):
            self.throttle = RetryThrottle(float(throttling["maxTokens"]), float(throttling["tokenRatio"]))
        return json.dumps(config)


def _parse_retry_policy(policy: dict[str, Any]) -> RetryPolicy:
    return RetryPolicy(
        frozenset(_CODES[code] for code in policy["retryableStatusCodes"]),
        min(int(policy["maxAttempts"]), MAX_ATTEMPTS),
        _parse_duration(policy["initialBackoff"]),
        _parse_duration(policy["maxBackoff"]),
        float(policy["backoffMultiplier"]),
    )


def _parse_duration(text: str) -> float:
    return float(text.removesuffix("s"))
