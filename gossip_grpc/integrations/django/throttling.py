"""Throttle classes for Django REST Framework. They replace its classes of the same names, and use the same rates."""

from typing import Any

from rest_framework import throttling
from rest_framework.settings import api_settings

from gossip_grpc.integrations._long_windows import cap_window
from gossip_grpc.integrations.django.conf import get_state
from gossip_grpc.integrations.django.rate_limits import find_address
from gossip_grpc.integrations.http_limits import RequestRate, merge_headers

__all__ = ["AnonRateThrottle", "ScopedRateThrottle", "SimpleRateThrottle", "UserRateThrottle"]


class SimpleRateThrottle(throttling.SimpleRateThrottle):
    """Counts requests in the cluster instead of Django's cache. Subclasses define `get_cache_key`."""

    _retry_after: float | None = None

    def parse_rate(self, rate: str | None) -> Any:
        """Return the requests and the seconds of a rate. It may also be one such as `5/10s`."""
        try:
            return super().parse_rate(rate)
        except AttributeError, LookupError, ValueError:
            return RequestRate.parse(rate)

    def get_ident(self, request: Any) -> str:
        """Return the client's address, according to `TRUSTED_PROXIES` or, without those, to `NUM_PROXIES`."""
        return find_address(request, 0 if get_state().options["TRUSTED_PROXIES"] else api_settings.NUM_PROXIES or 0)

    def allow_request(self, request: Any, view: Any) -> bool:
        """Count a request, set its response's headers, and return `throttle_success()` or `throttle_failure()`."""
        if self.rate is None:
            return True
        self.key = self.get_cache_key(request, view)
        if self.key is None:
            return True
        self.now = self.timer()
        self.history: list[float] = []  # hooks may use it, but a counter keeps no timestamps
        counter, rate = get_state().counter, RequestRate(max(self.num_requests, 0), cap_window(self.duration))
        result = counter.count_request(rate, rate.build_key("api", self.key), self.now)
        self._retry_after = result.reset_after
        is_allowed = bool(self.throttle_success() if result.allowed else self.throttle_failure())
        is_report_only = is_allowed and not result.allowed
        if hasattr(view, "headers") and not is_report_only:
            view.headers.update(merge_headers(rate, result, view.headers.get, has_origin="HTTP_ORIGIN" in request.META))
            _extend_wait(view, counter.find_wait(rate, result) if is_allowed else 0)
        return is_allowed

    def throttle_success(self) -> bool:
        """Called for a request within the limit, which has already been counted."""
        return True

    def wait(self) -> float | None:
        """Return the seconds until the client may retry."""
        if self._retry_after is None:
            return super().wait() if hasattr(self, "history") else None
        return max(1.0, self._retry_after)


def _extend_wait(view: Any, seconds: int) -> None:
    """Make a rejection of this request wait for a throttle whose last hit it has used.

    The framework asks only the throttles that reject. It creates a view for each request.
    """
    if seconds and (throttled := getattr(view, "throttled", None)):
        view.throttled = lambda request, wait: throttled(request, max(wait or 0, seconds))


class AnonRateThrottle(throttling.AnonRateThrottle, SimpleRateThrottle):
    """Limits anonymous clients by address, at the rate `anon`."""


class UserRateThrottle(throttling.UserRateThrottle, SimpleRateThrottle):
    """Limits each user or anonymous address, at the rate `user`."""


class ScopedRateThrottle(throttling.ScopedRateThrottle, SimpleRateThrottle):
    """Limits each user or anonymous address, at the rate that the view's `throttle_scope` names."""
