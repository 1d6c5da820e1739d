"""The filters of `gossip-grpc template` that keep a value as text in the syntax of a file."""

from __future__ import annotations

import json
import re
import shlex
from typing import Any

from gossip_grpc.common.parsing import CONTROLS

_UNSAFE_IN_YAML = re.compile(rf"(?!\n){CONTROLS.pattern}|[\ufeff\ufffe\uffff]|\{{(?=\{{)")
"""What a JSON string may have, but YAML forbids or folds. Traefik also runs its files as Go templates."""

_NGINX_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r", "$": "${gossip_dollar}"})
"""nginx has no escape for `$`, so the manual has users define that variable."""

_HAPROXY_ESCAPES = str.maketrans({"'": "'\\''", "\n": "'\\n'", "\r": "'\\r'"})


def dump_json(value: object, **options: Any) -> str:
    """Encode JSON that is also YAML. That rules out an emoji as two escaped surrogates."""
    document = json.dumps(value, ensure_ascii=False, **options)
    return _UNSAFE_IN_YAML.sub(lambda found: f"\\u{ord(found[0]):04x}", document)


def quote(value: object) -> str:
    """Quote one word for a shell."""
    return shlex.quote(_as_text(value))


def nginx(value: object) -> str:
    """Quote one parameter of a directive that expands variables."""
    return f'"{_as_text(value).translate(_NGINX_ESCAPES)}"'


def haproxy(value: object, *, log_format: bool = True) -> str:
    """Quote one argument. In a log format, such as a header's value, `%` would start an expression."""
    text = _as_text(value).translate(_HAPROXY_ESCAPES)
    if not text:  # HAProxy would take '' for the end of the line, and drop a condition or further patterns
        if not log_format:
            raise ValueError("a value is empty, which HAProxy cannot take as an argument; leave it out with {% if %}")
        return "'%[str()]'"
    return f"'{text.replace('%', '%%') if log_format else text}'"


def _as_text(value: object) -> str:
    if "\0" in (text := str(value)):
        raise ValueError("a value has the character NUL, which this format cannot hold")
    return text
