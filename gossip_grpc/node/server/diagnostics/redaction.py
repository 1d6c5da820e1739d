"""Removes application data from log events and messages, because users publish their bug reports.

A field of a log event is omitted unless it is listed here. Messages quote the data that they mention, so each is cut at
its first quote.
"""

import re
from collections.abc import Mapping
from typing import Any

from gossip_grpc.process.runtime.logs import Plain

OMITTED = "[omitted]"

_PUBLIC_FIELDS = frozenset(
    {
        *("timestamp", "level", "event", "logger", "work", "version", "error", "cause", "problem", "reason", "status"),
        *("node_id", "cluster", "zone", "member", "peer", "seed", "seeds", "tags", "client", "busiest_client", "host"),
        *("address", "peer_address", "client_address", "http_address", "dns_address", "path", "file", "files"),
        *("method", "resource", "security", "storage", "signal", "changed", "names", "what", "why", "hint", "see"),
        *("write", "winner", "ours", "theirs", "origins"),
    }
)
"""The text fields that describe nodes, and not their data."""

_SERVICE_DETAILS = frozenset({"address", "cause", "error"})
"""In an event about services, these fields describe an instance, its check or its definition, without quotes."""

_FROM_FIRST_QUOTE = re.compile(r"""(?<!\w)b?['"].*""", re.DOTALL)

_TRACEBACK_PARTS = re.compile(r'^[ |]* File "[^"\n]*", line \d+, in \S+$|^[\w.]*(?:Error|Exception)\b', re.MULTILINE)
"""The frames of a traceback, and the types of its exceptions."""


def redact_text(text: str) -> str:
    """Cut a message at its first quote."""
    return _FROM_FIRST_QUOTE.sub(OMITTED, text)


def redact_document(document: Any) -> Any:
    """Return a copy of a JSON document in which every text is redacted."""
    if isinstance(document, dict):
        return {name: redact_document(value) for name, value in document.items()}
    if isinstance(document, list):
        return list(map(redact_document, document))
    return redact_text(document) if isinstance(document, str) else document


def redact_metrics(text: str) -> str:
    """Return metrics without the labels of the series that describe a service instance."""
    return re.sub(r'\{(?:.*,)?service=".*\}', f'{{service="{OMITTED}"}}', text)


def redact_event(event: Mapping[str, Plain]) -> dict[str, Plain]:
    """Return a log event without application data."""
    allowed = _PUBLIC_FIELDS - _SERVICE_DETAILS if "service" in str(event["event"]) else _PUBLIC_FIELDS
    redacted = dict(event)
    for name, value in event.items():
        if isinstance(value, str):
            redacted[name] = redact_text(value) if name in allowed else OMITTED
    if "exception" in event:  # the message of an unexpected error may have anything in it
        redacted["exception"] = "\n".join(_TRACEBACK_PARTS.findall(str(event["exception"])))
    return redacted
