"""Classifies why a call to a peer failed, so that the core never has to read error text."""

import errno
import os

from gossip_grpc.core.model.records import UnreachableReason

_TLS_FAILURES = (
    "certificate_verify_failed",
    "hostname verification",
    "not valid for",
    "wrong_version_number",
    "socket closed",
)
"""Lowercase messages of gRPC and its TLS library, which are never translated."""


def classify_connection_error(error: str) -> UnreachableReason:
    """Why no response came, from gRPC's description: it gives no error number for a connection that failed."""
    text = error.lower()
    # gRPC quotes strerror(), which follows the locale that an embedding application may set at any time.
    if "connection refused" in text or os.strerror(errno.ECONNREFUSED).lower() in text:
        return UnreachableReason.REFUSED
    return UnreachableReason.INSECURE if any(sign in text for sign in _TLS_FAILURES) else UnreachableReason.NO_ANSWER


def is_connect_failure(error: str) -> bool:
    """Whether gRPC's description of a failed call says that no connection opened, so that nothing was sent."""
    return error.lower().startswith(("failed to connect to all addresses", "dns resolution failed", "errors resolving"))


def summarize_call_error(error: str) -> str:
    """Shorten gRPC's description of a failed call for a user."""
    return "connection refused" if classify_connection_error(error) is UnreachableReason.REFUSED else error[:300]
