"""Lets libnghttp2 accept a client that sends the path of a Unix socket as its `:authority`, as grpc-java does.

A slash is invalid there, and ngh2 has no option to allow it. The node ignores that header, so the invalid bytes are
replaced before they are parsed. The length stays, and so does HPACK's table. gRPC libraries send this value without
Huffman coding; a coded one is left alone. This module does no IO.
"""

import re

PREFACE_BYTES, FRAME_HEADER_BYTES, MAX_FRAME_BYTES = 24, 9, 16 << 10

_HEADERS, _PADDED, _PRIORITY = 0x1, 0x08, 0x20
_AUTHORITY_INDEX, _AUTHORITY = 1, b":authority"
_INVALID = re.compile(rb"[^\w!$%&'()*+,.:;=@\[\]~-]")


class AuthorityRepair:
    """Filters the input of one connection.

    Attributes:
        is_needed: False once the first call has had a valid authority. The input then needs no further filtering.
    """

    def __init__(self) -> None:
        self.is_needed = True
        self._has_repaired = False
        self._skipped = PREFACE_BYTES  # the bytes that pass before the next frame
        self._held = b""  # the start of a frame header, or of a HEADERS frame

    def filter(self, data: bytes) -> bytes:
        """Return the input that may be parsed now."""
        buffer, start = bytearray(self._held + data), self._skipped
        while self.is_needed and (payload := start + FRAME_HEADER_BYTES) <= len(buffer):
            size, kind, flags = int.from_bytes(buffer[start : start + 3]), buffer[start + 3], buffer[start + 4]
            if kind == _HEADERS and size <= MAX_FRAME_BYTES:
                if payload + size > len(buffer):
                    break
                first = payload + bool(flags & _PADDED) + 5 * bool(flags & _PRIORITY)
                self._has_repaired |= _repair_block(buffer, first, payload + size)
                self.is_needed = self._has_repaired
            start = payload + size
        if not self.is_needed:
            return bytes(buffer)
        self._skipped, self._held = max(start - len(buffer), 0), bytes(buffer[start:])
        return bytes(buffer[:start])


def _repair_block(buffer: bytearray, at: int, end: int) -> bool:
    """Repair a literal authority in a header block (RFC 7541, section 6). Returns whether there was one to repair."""
    block = buffer[at:end]
    position = 0
    try:
        while position < len(block):
            first = block[position]
            if first & 0x80 or first & 0xE0 == 0x20:  # an indexed field, or a new size of the table
                _, position = _read_integer(block, position, 7 if first & 0x80 else 5)
                continue
            index, position = _read_integer(block, position, 6 if first & 0x40 else 4)
            is_authority = index == _AUTHORITY_INDEX
            if not index:
                size, position = _read_integer(block, position, 7)
                is_authority = block[position : position + size] == _AUTHORITY
                position += size
            is_coded = block[position] & 0x80
            size, position = _read_integer(block, position, 7)
            if is_authority and not is_coded:
                value, count = _INVALID.subn(b"_", block[position : position + size])
                buffer[at + position : at + position + len(value)] = value
                return count > 0
            position += size
    except IndexError:
        pass  # the block goes on in another frame, or libnghttp2 will reject it
    return False


def _read_integer(block: bytearray, position: int, bits: int) -> tuple[int, int]:
    """Return an integer with a prefix of `bits` bits, and the position after it."""
    mask = (1 << bits) - 1
    if (value := block[position] & mask) < mask:
        return value, position + 1
    for count in range(1, 5):
        value += (block[position + count] & 0x7F) << 7 * (count - 1)
        if block[position + count] < 0x80:
            return value, position + count + 1
    raise IndexError
