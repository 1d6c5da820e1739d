"""Parses JSON requests: protobuf's JSON mapping, plus the lenient value syntax of `parsing`.

One pass checks each value and converts it for the message's constructor, because `json_format` is several times as
slow, and its errors suggest no fix.
"""

import json
import re
from base64 import b64decode
from contextlib import suppress
from functools import cache
from math import inf
from typing import Any, NamedTuple

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.wrappers_pb2 import DoubleValue

from gossip_grpc.common import parsing
from gossip_grpc.core.model.limits import MAX_BATCH, MAX_ELEMENTS, MAX_TOPICS

MAX_TOKENS = 300_000
"""The limit on strings, commas and opening brackets in a request. A full batch with all fields has half as many."""

_MAX_ITEMS = {"elements": MAX_ELEMENTS, "topics": MAX_TOPICS, "calls": MAX_TOKENS, "cancelledIds": MAX_TOKENS}
"""Limits of the lists whose limit is not `MAX_BATCH`."""

_CONDITION_NAMES = frozenset({"conditions", "cas", "ifmatch", "ifnonematch"})
"""How other stores ask for a conditional write, in lower case and without separators."""

UNSUPPORTED_CONDITION = (
    "asks for a condition that this call cannot check, so nothing was written; to write keys conditionally, use the "
    "field `conditions` of gossip.v1.KeyValueService/Apply"
)

_SELECTORS = frozenset(
    {
        "gossip.v1.QueryServiceAskRequest.node_ids",
        "gossip.v1.QueryServiceAskRequest.tags",
        "gossip.v1.DiscoveryServiceListRequest.service",
        "gossip.v1.DiscoveryServiceWatchRequest.service",
        "gossip.v1.ClusterServiceWaitForCopiesRequest.session",
    }
)
"""The fields that select everything if they are absent. Only JSON can tell an empty one from that."""

_BASE64 = re.compile(r"(?:[\w+/-]{4})*+(?:[\w+/-]{2}(?:==)?|[\w+/-]{3}=?)?", re.ASCII)
"""Standard or URL-safe, with or without padding. Python's protobuf would drop all other characters."""

_SURROGATE = re.compile(r"[\ud800-\udfff]")

_MAX_SECONDS = 315_576_000_000
"""The longest protobuf Duration."""

_INTEGERS = {
    FieldDescriptor.CPPTYPE_INT32: (-(2**31), 2**31 - 1),
    FieldDescriptor.CPPTYPE_INT64: (-(2**63), 2**63 - 1),
    FieldDescriptor.CPPTYPE_UINT32: (0, 2**32 - 1),
    FieldDescriptor.CPPTYPE_UINT64: (0, 2**64 - 1),
}

_DURATION = re.compile(r"-?[0-9]{1,11}(\.[0-9]{1,9})?s")
"""The canonical JSON form of a protobuf Duration."""

_TOKEN = re.compile(rb'"((?:[^"\\]++|\\.)*+)"?(\s*+:\s*+\[)?|[,\[{]', re.DOTALL)
"""A string, with the following bracket if it names a list, or a character that starts another value."""


class FieldError(ValueError):
    """One field of a request is invalid. `field` is its path, such as `entries[3].value`."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field} {problem}")
        self.field = field


def is_condition_name(name: str) -> bool:
    """Whether a field, header or query parameter with this name asks for a conditional write."""
    return name.lower().replace("-", "").replace("_", "") in _CONDITION_NAMES


def from_json(kind: type[Message], raw: bytes, *, is_strict: bool, is_write: bool = False) -> Message:
    """Build a message from JSON.

    Args:
        raw: the JSON; an empty body is an empty message.
        is_strict: whether to reject also what a generated client may send without its user's doing: empty selectors,
            and unknown fields in a session, which it may have received from a newer node.
        is_write: whether an unknown field may be meant as a condition.

    Raises:
        ValueError: the request is invalid.
    """
    check_json_size(raw)
    found = json.loads(raw.decode() or "{}", object_pairs_hook=_reject_duplicate_fields, parse_int=parsing.json_integer)
    if not isinstance(found, dict):
        raise ValueError("it must be an object")
    return kind(**_RequestValidator(is_strict, is_write).check_message(kind.DESCRIPTOR, found, ""))


def check_json_size(raw: bytes) -> None:
    """Reject JSON with too many values before it is parsed: each takes 20 times more memory than its text."""
    if sum(map(raw.count, b'",[{')) <= MAX_TOKENS:
        return
    last_list = b""
    for count, token in enumerate(_TOKEN.finditer(raw), 1):
        if token[2]:
            last_list = token[1]
        if count > MAX_TOKENS:
            name = parsing.escape_controls(last_list[:80].decode(errors="replace"))
            if not name:
                raise ValueError("it has too many fields")
            most = min(_MAX_ITEMS.get(name, MAX_BATCH), MAX_BATCH)
            raise FieldError(name, f"has too many items; send at most {most} in one request")


def _reject_duplicate_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise ValueError("an object has a field twice")
    return found


class _Field(NamedTuple):
    """What the validator needs of a field, because each access to a descriptor is slow."""

    descriptor: Any
    name: str
    oneof: str
    is_plain_text: bool
    is_map: bool


@cache
def _index_fields(kind: Any) -> dict[str, _Field]:
    """Return the fields of a message by both of their names."""
    fields = {}
    for field in kind.fields:
        is_text = field.type == FieldDescriptor.TYPE_STRING and not field.is_repeated
        fields[field.json_name] = fields[field.name] = _Field(
            field,
            field.name,
            field.containing_oneof.name if field.containing_oneof else "",
            is_plain_text=is_text and field.full_name not in _SELECTORS,
            is_map=field.message_type is not None and field.message_type.GetOptions().map_entry,
        )
    return fields


def _has_only_text(kind: Any, items: list[Any]) -> bool:
    """Whether each item sets just one field to ASCII text, as the elements of a set do. Those need no conversion."""
    names = {field.name for field in _index_fields(kind).values() if field.is_plain_text}
    if kind.full_name.startswith("google.protobuf.") or not all(type(one) is dict and len(one) == 1 for one in items):
        return False
    return all(name in names and type(text) is str and text.isascii() for one in items for name, text in one.items())


class _RequestValidator:
    """Validates the values of one request, and converts them to the arguments of protobuf's constructors."""

    def __init__(self, is_strict: bool, is_write: bool) -> None:
        self._is_write = is_write
        self._is_strict = is_strict

    def check_message(self, kind: Any, given: Any, path: str) -> Any:
        if (full_name := kind.full_name).startswith("google.protobuf."):
            is_duration = full_name == "google.protobuf.Duration"
            return _parse_standard_type(
                GetMessageClass(kind), _check_duration(given, path) if is_duration else given, path
            )
        if not isinstance(given, dict):
            if given in ("", []):  # protobuf reads these as an empty message, and PHP writes one as []
                return {}
            raise _field_error(path, given, _describe_message(kind))
        fields, prefix = _index_fields(kind), f"{path}." if path else ""
        if not given.keys() <= fields.keys():
            self._check_unknown_fields(kind, given.keys() - fields.keys(), prefix)
        arguments: dict[str, Any] = {}
        choices: dict[str, str] = {}
        for name, one in given.items():
            if (field := fields.get(name)) is None:
                continue
            if not (field.is_plain_text and type(one) is str and one.isascii()):
                one = self._check_field(field, one, prefix + name)  # noqa: PLW2901  its checked form
            if field.oneof and one is not None and (other := choices.setdefault(field.oneof, name)) != name:
                raise FieldError(prefix + name, f"cannot be combined with `{other}`; give only one of them")
            arguments[field.name] = one
        return arguments

    def _check_unknown_fields(self, kind: Any, unknown: set[str], prefix: str) -> None:
        if self._is_write and (condition := min(filter(is_condition_name, unknown), default="")):
            raise FieldError(prefix + condition[:80], UNSUPPORTED_CONDITION)
        if self._is_strict or kind.full_name != "gossip.v1.Session":
            advice = parsing.unknown_name_message(name := min(unknown)[:80], [field.json_name for field in kind.fields])
            raise FieldError(parsing.escape_controls(prefix + name), f"is not a field of {kind.name}: {advice}")

    def _check_field(self, described: _Field, given: Any, path: str) -> Any:
        field, is_map = described.descriptor, described.is_map
        if self._is_strict and field.full_name in _SELECTORS and _is_empty(given):
            raise FieldError(path, "is empty; give it a value, or omit it to select all")
        if given is None:
            return None
        if not is_map and not field.is_repeated:
            return self._check_value(field, given, path)
        if not isinstance(given, dict if is_map else list):
            raise _field_error(path, given, 'an object such as {"name": "text"}' if is_map else "a list")
        if len(given) > (most := _MAX_ITEMS.get(field.json_name, MAX_BATCH)):
            raise FieldError(path, f"has {len(given)} items; send at most {most} in one request")
        if isinstance(given, dict):
            keys, values = field.message_type.fields
            return {
                _check_scalar(keys, name, path): self._check_value(values, one, f"{path}[{name[:80]!r}]")
                for name, one in given.items()
            }
        if (kind := field.message_type) is not None and _has_only_text(kind, given):
            return given
        return [self._check_value(field, one, f"{path}[{index}]") for index, one in enumerate(given)]

    def _check_value(self, field: Any, given: Any, path: str) -> Any:
        if field.message_type is not None:
            return self.check_message(field.message_type, given, path)
        if field.enum_type is not None:
            return self._check_enum(field, given, path)
        return _check_scalar(field, given, path)

    def _check_enum(self, field: Any, given: Any, path: str) -> Any:
        names = [value.name for value in field.enum_type.values]
        prefix = names[0].removesuffix("UNSPECIFIED")  # buf requires this prefix on every value
        short = {name.removeprefix(prefix): name for name in names}
        number = parsing.json_integer(given) if isinstance(given, str) and given.isdecimal() else given
        if type(number) in (int, float) and abs(number) < 2**31:
            if any(number == value.number for value in field.enum_type.values):
                return int(number)
            raise _field_error(path, given, f"one of {', '.join(short)}")
        if not isinstance(number, str):
            raise _field_error(path, given, f"one of {', '.join(short)}")
        word = parsing.match_choice(given, [*short, *names])
        if word is None:
            raise FieldError(path, f"is invalid: {parsing.unknown_name_message(given[:80], short)}")
        return short.get(word, word)


def _is_empty(given: Any) -> bool:
    return given is None or given is False or given in ("", [], {})


def _check_scalar(field: Any, given: Any, path: str) -> Any:
    if field.type == FieldDescriptor.TYPE_BOOL:
        word = parsing.match_choice(str(given), ("off", "on")) if isinstance(given, str | int) else None
        if word is None:
            raise _field_error(path, given, "true or false")
        return word == "on"
    if field.cpp_type == FieldDescriptor.CPPTYPE_STRING and not isinstance(given, str):
        raise _field_error(path, given, "a string" if field.type == FieldDescriptor.TYPE_STRING else "a base64 string")
    if field.type == FieldDescriptor.TYPE_BYTES:
        if not _BASE64.fullmatch(given):
            raise FieldError(path, "is not base64; encode the bytes, or send text in the field `text`")
        return b64decode(given.replace("-", "+").replace("_", "/") + "=" * (-len(given) % 4))
    if field.cpp_type in _INTEGERS:
        return _check_integer(given, *_INTEGERS[field.cpp_type], path)
    if field.cpp_type != FieldDescriptor.CPPTYPE_STRING:
        if type(given) not in (int, float, str):
            raise _field_error(path, given, "a number")
        return _parse_standard_type(DoubleValue, given, path).value
    if not given.isascii() and _SURROGATE.search(given):
        raise FieldError(path, "has half of a surrogate pair, which is not text; send bytes as base64")
    return given


def _check_integer(given: Any, low: int, high: int, path: str) -> int:
    with suppress(ValueError):
        is_decimal = isinstance(given, str) and given.lstrip("+-").isdecimal()
        number: Any = parsing.json_integer(given) if is_decimal else given
        number = float(number) if type(given) is str and not is_decimal and " " not in given else number
        if type(number) in (int, float) and low <= number <= high and number % 1 == 0:
            return int(number)
    raise _field_error(path, given, f"an integer from {low} to {high}")


def _parse_standard_type(kind: type[Message], given: Any, path: str) -> Any:
    try:
        return json_format.ParseDict(given, kind())
    except (json_format.ParseError, ValueError, TypeError, OverflowError) as error:
        raise FieldError(path, f"is invalid: {parsing.escape_controls(str(error)[:200])}") from None


def _check_duration(given: Any, path: str) -> str:
    if isinstance(given, str) and _DURATION.fullmatch(given):
        return given
    if isinstance(given, str) and len(given) > 100:
        raise _field_error(path, given, parsing.DURATION_SYNTAX, "it is too long")
    try:
        seconds = parsing.parse_duration(given) if isinstance(given, str) else given
    except ValueError as error:
        raise _field_error(path, given, parsing.DURATION_SYNTAX, str(error)) from None
    if type(seconds) not in (int, float):
        raise _field_error(path, given, parsing.DURATION_SYNTAX)
    if not abs(seconds) <= _MAX_SECONDS:
        raise _field_error(path, given, f"at most {_MAX_SECONDS} {parsing.DURATION_SYNTAX}")
    return f"{seconds:.9f}s"


def _describe_message(kind: Any) -> str:
    """Describe the JSON form of a message, for an error."""
    if kind.name == "Value":
        return " or ".join(f'{{"{field.json_name}": "..."}}' for field in kind.fields)
    return f"an object with the fields {', '.join(field.json_name for field in kind.fields)}"


def _field_error(path: str, given: Any, expected: str, why: str = "") -> FieldError:
    if isinstance(given, dict | list):
        text = "a list" if isinstance(given, list) else "an object"
    else:
        text = "out of range" if given in (inf, -inf) else json.dumps(given[:80] if isinstance(given, str) else given)
    return FieldError(path, f"is {text}{why and f' ({why})'}; expected {expected}")
