"""Formats the values and comments of the TOML files that commands print."""

import json
import textwrap
from collections.abc import Mapping

from gossip_grpc.common.parsing import escape_controls

WIDTH = 118


def format_toml(value: object) -> str:
    """Encode a value. Its JSON form is valid TOML, except for mappings and the character DEL."""
    if isinstance(value, Mapping):
        return f"{{{', '.join(f'{format_toml(name)} = {format_toml(text)}' for name, text in value.items())}}}"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def format_comment(text: str) -> str:
    """Return comment lines, from which no text can break out."""
    lines = textwrap.wrap(escape_controls(text), WIDTH, break_long_words=False, break_on_hyphens=False)
    return "\n".join(f"# {line}" for line in lines)
