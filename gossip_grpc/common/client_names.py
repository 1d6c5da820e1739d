"""The metadata with which a client tells a node its name and library, for `gossip-grpc clients`."""

from urllib.parse import parse_qsl, urlencode

from gossip_grpc.common.parsing import CONTROLS

CLIENT = "gossip-client"
"""Metadata key. The value is a URL query string with the optional fields `name` and `library`."""

MAX_NAME_LENGTH = 100
"""Characters of a name or library that are kept."""

MAX_VALUE_LENGTH = 1_500
"""Characters of the metadata value that a node reads. The longest name fits, even if all of it is escaped."""


def format_client(name: str, library: str) -> str:
    """Return the metadata value for a client."""
    return urlencode({"name": printable(name), "library": printable(library)})


def parse_client(value: str) -> tuple[str, str]:
    """Return the name and the library in a metadata value. Each is empty if it is missing."""
    fields = dict(parse_qsl(value[:MAX_VALUE_LENGTH]))
    return printable(fields.get("name", "")), printable(fields.get("library", ""))


def printable(text: str) -> str:
    """Truncate untrusted text, and replace the characters that could control a terminal or forge a log line."""
    return CONTROLS.sub("?", text[:MAX_NAME_LENGTH])
