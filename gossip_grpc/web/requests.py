"""Reads requests of JSON: as protobuf defines it, and with the words that people write."""

from __future__ import annotations

import json
import re
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from gossip_grpc import words

_DURATION = re.compile(r"-?[0-9]+(\.[0-9]{1,9})?s")
"""As protobuf writes one in JSON."""


def from_json(kind: type[Message], raw: bytes, *, is_strict: bool) -> Message:
    """A message of JSON.

    Args:
        raw: the JSON; nothing is an empty message.
        is_strict: whether to refuse unknown fields. Else they are ignored, as always in protobuf.

    Raises:
        ValueError: it is none; also json_format.ParseError.
    """
    found = json.loads(raw.decode() or "{}", object_pairs_hook=_object)
    if not isinstance(found, dict):
        raise ValueError("it must be an object")
    return json_format.ParseDict(_usual(kind.DESCRIPTOR, found, is_strict), kind(), ignore_unknown_fields=not is_strict)


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise ValueError("an object has a field twice")
    return found


def _usual(kind: Any, given: Any, is_strict: bool) -> Any:
    """The fields of a message, whose descriptor is `kind`, with their words as protobuf spells them."""
    if kind.full_name == "google.protobuf.Duration":
        return _duration(given)
    if not isinstance(given, dict) or kind.full_name.startswith("google.protobuf."):
        return given
    fields = {name: field for field in kind.fields for name in (field.json_name, field.name)}
    if is_strict:
        for name in given.keys() - fields.keys():
            raise ValueError(words.unknown(name, {field.json_name for field in kind.fields}))
    return {name: _field(fields[name], value, is_strict) for name, value in given.items() if name in fields}


def _field(field: FieldDescriptor, given: Any, is_strict: bool) -> Any:
    if isinstance(given, list):
        return [_field(field, each, is_strict) for each in given]
    if field.message_type is not None:
        if field.message_type.GetOptions().map_entry:
            return given
        return _usual(field.message_type, given, is_strict)
    if field.enum_type is not None and isinstance(given, bool):
        raise ValueError(f"{field.json_name} is a word, and neither true nor false")
    if field.enum_type is not None and isinstance(given, str):
        names = [value.name for value in field.enum_type.values]
        prefix = names[0].removesuffix("UNSPECIFIED")  # buf wants each to begin so
        short = {name.removeprefix(prefix): name for name in names}
        word = words.choice(given, [*short, *names])
        if word is None and is_strict:
            raise ValueError(f"{field.json_name}: {words.unknown(given, short)}")
        return given if word is None else short.get(word, word)
    if field.type == FieldDescriptor.TYPE_BOOL and isinstance(given, str | int):
        word = words.choice(str(given), ("off", "on"))
        return given if word is None else word == "on"
    return given


def _duration(given: Any) -> Any:
    if isinstance(given, bool) or not isinstance(given, str | int | float) or _DURATION.fullmatch(str(given)):
        return given
    try:
        return f"{words.seconds(given) if isinstance(given, str) else given:.9f}s"
    except ValueError as error:
        raise ValueError(f"{str(given)[:80]!r}: {str(error) or f'give {words.TIMES}'}") from None
