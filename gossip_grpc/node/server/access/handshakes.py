"""Logs the TLS handshakes that fail at the client port or the HTTP port. grpcio does not reveal its own."""

import re

from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger

HANDSHAKE_LOG_PERIOD, MAX_LOGGED_HANDSHAKES = 60.0, 20
"""Each host and reason is logged once in this many seconds, and this many of them in all."""


class HandshakeLog:
    """The rate-limited log of one port."""

    def __init__(self, port: str) -> None:
        self._port = port
        self._limiter = LogRateLimiter(again=HANDSHAKE_LOG_PERIOD, most=MAX_LOGGED_HANDSHAKES)

    def log_failure(self, peer: str, error: BaseException) -> None:
        """Log why the client at an address, which ends in its port, has got no session."""
        host = re.sub(r"^ipv[46]:|:\d+$", "", peer)
        reason = re.sub(r"^\[[^]]*\] | \(_ssl\.c:\d+\)$", "", str(error))
        if self._limiter.should_log((host, reason)):
            get_logger().warning("TLS handshake failed", port=self._port, host=host, error=reason)
