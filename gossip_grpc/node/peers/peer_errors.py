"""Logs what goes wrong with peers, and keeps the latest errors for `status`."""

from collections import deque
from collections.abc import Callable

from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger

_LOG_REPEAT_INTERVAL = 30.0
"""Seconds before the same error of the same peer is logged again."""

_MAX_LOGGED_ERRORS = 100
"""The most peer errors logged per interval. A peer controls much of their text, so it could flood the log."""


class PeerErrors:
    """The recent errors of one node's peers."""

    def __init__(self, node_id: str, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._log = get_logger(node_id=node_id)
        self._limiter = LogRateLimiter(again=_LOG_REPEAT_INTERVAL, most=_MAX_LOGGED_ERRORS)
        self._recent: deque[tuple[float, str, str]] = deque(maxlen=5)

    def log_peer_error(self, event: str, peer: str, error: str, **fields: object) -> None:
        """Log a warning about a peer, suppressing repeats of the same error."""
        if self._limiter.should_log((peer, error)):
            self._log.warning(event, peer=peer, error=error, **fields)
            self._recent.append((self._clock(), peer, error))

    def list_recent(self) -> list[tuple[str, str]]:
        """Return the last few (peer, error) pairs of the past minute."""
        since = self._clock() - 2 * _LOG_REPEAT_INTERVAL
        return list(dict.fromkeys((peer, error) for at, peer, error in self._recent if at > since))

    def forget(self, peer: str) -> None:
        """Drop the errors of a peer that works again."""
        for stale in [entry for entry in self._recent if entry[1] == peer]:
            self._recent.remove(stale)
