"""The audit log, which records admin calls and rejected calls, without values or tokens.

A client that is rejected repeatedly must not flood the log or hide other clients, so each combination of method and
host is logged once per `AUDIT_LOG_PERIOD`. Admin calls have a separate rate limit, so that rejections cannot crowd them
out.
"""

from typing import Any

from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger

AUDIT_LOG_PERIOD = 10.0
"""Seconds before the audit log repeats an entry."""

MAX_AUDIT_LINES = 1_000
"""Maximum audit log lines per period, separately for admin calls and for rejections."""


class AuditLog:
    """The rate-limited audit log of one node."""

    def __init__(self, node_id: str) -> None:
        self._log = get_logger(node_id=node_id)
        self._admin_limiter = LogRateLimiter(again=AUDIT_LOG_PERIOD, most=MAX_AUDIT_LINES, log=self._log)
        self._rejection_limiter = LogRateLimiter(again=AUDIT_LOG_PERIOD, most=MAX_AUDIT_LINES, log=self._log)

    def log_admin_call(self, client: str, host: str, method: str, **fields: str) -> None:
        """Log that a client has made an admin call."""
        if self._admin_limiter.should_log((client, host, method, *fields.items())):
            self._log.info("admin call", client=client, host=host, method=method, **fields)

    def log_rejection(self, client: str, host: str, method: str, error: str) -> None:
        """Log that a call was rejected."""
        if self._rejection_limiter.should_log((host, method)):
            self._log.warning("call refused", client=client or "unknown", host=host, method=method, error=error)


def audit_fields(request: Any) -> dict[str, str]:
    """Return the audit log fields for a request: the target member, new seeds, and the names of tags."""
    about = {}
    if node_id := getattr(request, "node_id", ""):
        about["member"] = node_id
    if tags := getattr(request, "tags", None):
        about["tags"] = ", ".join(sorted(tags))
    if seeds := getattr(request, "addresses", None):
        about["seeds"] = ", ".join(seeds)[:500]
    return about
