"""Formats responses in protobuf's JSON mapping.

`json_format` gives the same text, but inspects the descriptor again for every value, which is most of the cost of a
large response. This module does so once for each field. It must not depend on HTTP.
"""

import json
from base64 import b64encode
from collections.abc import Callable
from functools import cache
from math import isfinite
from operator import methodcaller
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from gossip_grpc.common import parsing

type _Convert = Callable[[Any], Any]

_TIMES = ("google.protobuf.Duration", "google.protobuf.Timestamp")

_encode = json.JSONEncoder(ensure_ascii=False, check_circular=False).encode


def to_json(message: Message) -> str:
    """Return a message of this project's schema as one line of JSON."""
    return parsing.escape_json_controls(_encode(_convert_message(message)))


def _convert_message(message: Any) -> dict[str, Any]:
    converted = {}
    for field, value in message.ListFields():
        name, convert = _describe_field(field)
        converted[name] = value if convert is None else convert(value)
    return converted


@cache
def _describe_field(field: Any) -> tuple[str, _Convert | None]:
    """Return a field's name in JSON, and the function that converts its content, if that needs one."""
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        convert_value = _select_converter(field.message_type.fields_by_name["value"])
        if convert_value is None:
            return field.json_name, dict
        return field.json_name, lambda items: {key: convert_value(items[key]) for key in items}
    convert = _select_converter(field)
    if not field.is_repeated:
        return field.json_name, convert
    return field.json_name, list if convert is None else lambda items: list(map(convert, items))


def _select_converter(field: Any) -> _Convert | None:
    if (kind := field.message_type) is not None:
        if kind.full_name in _TIMES:
            return methodcaller("ToJsonString")
        return json_format.MessageToDict if kind.full_name.startswith("google.protobuf.") else _convert_message
    if field.enum_type is not None:
        names = {value.number: value.name for value in field.enum_type.values}
        return lambda number: names.get(number, number)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return lambda data: b64encode(data).decode()
    if field.cpp_type in (FieldDescriptor.CPPTYPE_INT64, FieldDescriptor.CPPTYPE_UINT64):
        return str
    if field.cpp_type == FieldDescriptor.CPPTYPE_DOUBLE:
        return lambda number: number if isfinite(number) else json.dumps(number)  # "NaN" or "Infinity", as text
    return None
