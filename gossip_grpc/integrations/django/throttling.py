"""Throttle classes for Django REST Framework. They replace its classes of the same names, and use the same rates."""

from __future__ import annotations

from typing import Any

from rest_framework import throttling

from gossip_grpc.integrations.django.rate_limits import count_request, find_address
from gossip_grpc.integrations.http_limits import REMAINING_HEADER, RequestRate

__all__ = ["AnonRateThrottle", "ScopedRateThrottle", "SimpleRateThrottle", "UserRateThrottle"]


class SimpleRateThrottle(throttling.SimpleRateThrottle):
    """Counts requests in the cluster instead of Django's cache. Subclasses define `get_cache_key`."""

    _retry_after: float | None = None

    def get_ident(self, request: Any) -> str:
        """Return the client's address. `TRUSTED_PROXIES` applies instead of `NUM_PROXIES`."""
        return find_address(request)

    def allow_request(self, request: Any, view: Any) -> bool:
        """Count a request, and add the rate limit headers to its response."""
        if self.rate is None or (client := self.get_cache_key(request, view)) is None:
            return True
        rate = RequestRate(self.num_requests, self.duration)
        result = count_request(rate, "api", client)
        self._retry_after = result.reset_after
        view.headers.update(rate.build_headers(result, view.headers.get(REMAINING_HEADER)))
        view.headers.pop("Retry-After", None)  # the framework sends the longest wait of all throttles
        return result.allowed

    def wait(self) -> float | None:
        """Return the seconds until the client may retry."""
        return None if self._retry_after is None else max(1.0, self._retry_after)


class AnonRateThrottle(throttling.AnonRateThrottle, SimpleRateThrottle):
    """Limits anonymous clients by address, at the rate `anon`."""


class UserRateThrottle(throttling.UserRateThrottle, SimpleRateThrottle):
    """Limits each user or anonymous address, at the rate `user`."""


class ScopedRateThrottle(throttling.ScopedRateThrottle, SimpleRateThrottle):
    """Limits each user or anonymous address, at the rate that the view's `throttle_scope` names."""
