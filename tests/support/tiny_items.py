"""Builds the requests that take the most memory for their size: those with very many empty items."""

from google.protobuf.descriptor import FieldDescriptor


def list_repeated_paths(kind, path=()):
    """Yield the fields that lead to each list and map of a message type."""
    for field in kind.fields:
        if field.is_repeated:
            yield (*path, field)
        if field.message_type is not None:
            yield from list_repeated_paths(field.message_type, (*path, field))


def encode_tiny_items(path, count):
    """Return a message in which the list at the end of `path` has `count` items, of at most three bytes each."""
    *parents, field = path
    is_packed = field.cpp_type not in (FieldDescriptor.CPPTYPE_STRING, FieldDescriptor.CPPTYPE_MESSAGE)
    raw = _delimit(field, bytes(count)) if is_packed else _delimit(field, b"") * count
    for parent in reversed(parents):
        raw = _delimit(parent, raw)
    return raw


def _delimit(field, content):
    return _encode_varint(field.number << 3 | 2) + _encode_varint(len(content)) + content


def _encode_varint(number):
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _encode_varint(number >> 7)
