"""Counts the items of an encoded message's lists and maps, before it is decoded.

An item may have two bytes on the wire, and 150 in memory. So the size of a request alone does not bound its memory.
"""

from functools import cache
from typing import Any, NamedTuple

from google.protobuf.descriptor import FieldDescriptor

_VARINT, _FIXED64, _DELIMITED, _FIXED32 = 0, 1, 2, 5
_CONTINUED = bytes(range(0x80, 0x100))


class _Layout(NamedTuple):
    """The fields of a message type that can hold many items, by their numbers."""

    nested: dict[int, Any]
    packed: frozenset[int]


def has_more_items(kind: Any, raw: bytes, most: int) -> bool:
    """Whether a message of the type `kind`, a descriptor, has more than `most` items.

    Each field that is visited counts, which also bounds the time. A part that can have no list counts as one field.
    Malformed input is left to the decoder.
    """
    return len(raw) > most and _count_down(kind, raw, 0, len(raw), most) < 0


def _count_down(kind: Any, raw: bytes, position: int, end: int, left: int) -> int:
    nested, packed = _describe_layout(kind)
    while position < end and (left := left - 1) >= 0:
        if (tag := raw[position]) < 0x80:
            position += 1
        else:
            tag, position = _read_varint(raw, position)
        if (wire_type := tag & 7) == _DELIMITED:
            size, start = _read_varint(raw, position)
            position = min(start + size, end)
            if (number := tag >> 3) in nested:
                left = _count_down(nested[number], raw, start, position, left)
            elif number in packed:
                left -= len(raw[start:position].translate(None, _CONTINUED))
        elif wire_type == _VARINT:
            position = _read_varint(raw, position)[1]
        elif wire_type in (_FIXED32, _FIXED64):
            position += 4 if wire_type == _FIXED32 else 8
    return left


def _read_varint(raw: bytes, position: int) -> tuple[int, int]:
    value = shift = 0
    for byte in raw[position : position + 10]:
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            break
    return value, position + shift // 7


@cache
def _describe_layout(kind: Any) -> _Layout:
    texts = FieldDescriptor.CPPTYPE_STRING, FieldDescriptor.CPPTYPE_MESSAGE
    return _Layout(
        {one.number: one.message_type for one in kind.fields if one.message_type and _can_grow(one.message_type)},
        frozenset(one.number for one in kind.fields if one.is_repeated and one.cpp_type not in texts),
    )


def _can_grow(kind: Any) -> bool:
    """A repetition of any other field replaces it, or is merged into it. No request's type contains itself."""
    for field in kind.fields:
        has_rivals = field.containing_oneof is not None and len(field.containing_oneof.fields) > 1
        if field.is_repeated or (field.message_type and (has_rivals or _can_grow(field.message_type))):
            return True
    return False
