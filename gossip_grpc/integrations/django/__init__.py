"""Rate limits and feature flags for Django. Nothing connects before its first use, so commands need no node."""

from gossip_grpc.integrations.django.conf import get_client
from gossip_grpc.integrations.django.flags import get_flag, is_enabled
from gossip_grpc.integrations.django.rate_limits import rate_limit, rate_limit_middleware

__all__ = ["get_client", "get_flag", "is_enabled", "rate_limit", "rate_limit_middleware"]
