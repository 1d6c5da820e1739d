"""The filters of `gossip-grpc template` that keep a value as text in the syntax of a file."""

import json
import re
import shlex
from typing import Any

from gossip_grpc.common.parsing import CONTROLS

_UNSAFE_IN_YAML = re.compile(rf"(?!\n){CONTROLS.pattern}|[\ufeff\ufffe\uffff]|\{{(?=\{{)")
"""What a JSON string may have, but YAML forbids or folds. Traefik also runs its files as Go templates."""

_NGINX_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r", "$": "${gossip_dollar}"})
"""nginx has no escape for `$`, so the manual has users define that variable."""

_MAX_NGINX_BYTES = 4_093
"""nginx reads a parameter, with its closing quote and the next character, into a buffer of 4 KiB."""

_HAPROXY_SYNTAX = re.compile(r"-.*|[{}]", re.DOTALL)
"""An ACL reads these as its flags or its end, because the quotes are gone by then. `-f` would open a file."""

_HAPROXY_ESCAPES = str.maketrans({"'": "'\\''", "\n": "'\\n'", "\r": "'\\r'"})


def dump_json(value: object, **options: Any) -> str:
    """Encode JSON that is also YAML. That rules out an emoji as two escaped surrogates."""
    document = json.dumps(value, ensure_ascii=False, **options)
    return _UNSAFE_IN_YAML.sub(lambda found: f"\\u{ord(found[0]):04x}", document)


def quote(value: object) -> str:
    """Quote one word for a shell."""
    return shlex.quote(_as_text(value))


def nginx(value: object, *, multiline: bool = False) -> str:
    """Quote one parameter of a directive that expands variables."""
    text = _as_lines(value, multiline=multiline).translate(_NGINX_ESCAPES)
    if len(text.encode()) > _MAX_NGINX_BYTES:
        raise ValueError(f"a value has more than the {_MAX_NGINX_BYTES:,} bytes that nginx accepts in a parameter")
    return f'"{text}"'


def haproxy(value: object, *, log_format: bool = True, multiline: bool = False) -> str:
    """Quote one argument. In a log format, such as a header's value, `%` would start an expression."""
    text = _as_lines(value, multiline=multiline).translate(_HAPROXY_ESCAPES)
    if log_format:  # HAProxy would take '' for the end of the line, and drop a condition or further patterns
        return f"'{text.replace('%', '%%') or '%[str()]'}'"
    if not text:
        raise ValueError("a value is empty, which HAProxy cannot take as an argument; leave it out with {% if %}")
    if _HAPROXY_SYNTAX.fullmatch(text):
        raise ValueError(
            f"HAProxy takes the value {text[:40]!r} for syntax even in quotes; leave it out with {{% if %}}"
        )
    return f"'{text}'"


def _as_lines(value: object, *, multiline: bool) -> str:
    """A proxy decodes an escaped line break, and sends it as it is. In a header, that begins another header."""
    if re.search(r"[\r\n]", text := _as_text(value)) and not multiline:
        raise ValueError(
            "a value has a line break, which would end a header; remove a final one with `| trim`, or pass "
            "multiline=true to the filter for a body"
        )
    return text


def _as_text(value: object) -> str:
    if "\0" in (text := str(value)):
        raise ValueError("a value has the character NUL, which this format cannot hold")
    return text
