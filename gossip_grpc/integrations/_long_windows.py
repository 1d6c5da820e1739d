"""The `limits` library accepts periods of any length, while the peer protocol bounds a window."""

import logging
from functools import lru_cache

from gossip_grpc.common.rate_limit import MAX_WINDOW

MAX_WINDOW_SECONDS = MAX_WINDOW // 1000

_log = logging.getLogger("gossip_grpc.limiter")


@lru_cache(1024, typed=True)
def cap_window(seconds: int) -> int:
    """Return the window in which a period is counted. Warns once if the window is shorter."""
    if seconds > MAX_WINDOW_SECONDS:
        _log.warning("a rate limit of %d days restarts every 366 days, which is the longest window", seconds // 86_400)
    return min(seconds, MAX_WINDOW_SECONDS)
