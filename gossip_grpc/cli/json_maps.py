"""Reads one JSON object for `kv load --map`, piece by piece, so that a wrong file fails before it fills the memory."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

MAX_ENTRY_BYTES = 64 << 20
"""The size of a line, and of an entry that spans lines."""

_SPACE = re.compile(r"[ \t\r\n]*")
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str, object_pairs_hook=lambda _: None)


def read_members(lines: Iterator[str]) -> list[tuple[int, str, str]]:
    """Return the line number, key and value of each member. A value other than a string keeps its JSON text.

    Raises:
        ValueError: the text is not one JSON object, or is too large.
    """
    scanner = _Scanner(lines)
    if scanner.peek() != "{":
        raise ValueError('with --map, the file must be one JSON object such as {"a": "b"}')
    scanner.expect("{")
    members: list[tuple[int, str, str]] = []
    try:
        while scanner.peek() != "}":
            if members:
                scanner.expect(",")
            if scanner.peek() != '"':
                raise scanner.create_error("Expecting property name enclosed in double quotes")
            line, key = scanner.line, scanner.read_value()
            scanner.expect(":")
            members.append((line, key, scanner.read_value()))
    except MemoryError:
        members.clear()
        raise ValueError("the map does not fit into memory; split it, or use JSON lines") from None
    scanner.expect("}")
    if scanner.peek():
        raise scanner.create_error("Extra data")
    return members


class _Scanner:
    """A position in JSON text, of which only the lines from there on are in memory. No token spans lines."""

    def __init__(self, lines: Iterator[str]) -> None:
        self.line = 1
        self._lines = lines
        self._text, self._place = "", 0

    def peek(self) -> str:
        """Skip spaces, and return the next character; empty at the end."""
        while True:
            self._move_to(_SPACE.match(self._text, self._place).end())  # type: ignore[union-attr]  # it always matches
            if self._place < len(self._text) or not self._read_more():
                return self._text[self._place : self._place + 1]

    def expect(self, character: str) -> None:
        if self.peek() != character:
            raise self.create_error(f"Expecting {character!r} delimiter")
        self._place += 1

    def read_value(self) -> str:
        is_string = self.peek() == '"'
        while True:
            try:
                value, end = _DECODER.raw_decode(self._text, start := self._place)
            except json.JSONDecodeError as error:
                if error.pos < len(self._text) or not self._read_more():
                    self._place = error.pos
                    raise self.create_error(error.msg) from None
            else:
                self._move_to(end)
                return str(value) if is_string else self._text[start:end]

    def create_error(self, message: str) -> json.JSONDecodeError:
        """Return an error at this position, whose document ends with the last line that was read."""
        text = self._text.removesuffix("\n")
        return json.JSONDecodeError(message, text, min(self._place, len(text)))

    def _move_to(self, place: int) -> None:
        self.line += self._text.count("\n", self._place, place)
        self._place = place

    def _read_more(self) -> bool:
        """Double the unparsed text, so that parsing a long value again and again takes linear time."""
        pending, added = len(self._text) - self._place, bytearray()
        if pending > MAX_ENTRY_BYTES:
            raise ValueError(f"the entry of line {self.line} is longer than the maximum of {MAX_ENTRY_BYTES >> 20} MiB")
        while len(added) <= min(pending, MAX_ENTRY_BYTES - pending) and (line := next(self._lines, "")):
            added += line.encode()
        if added:
            line_start = self._text.rfind("\n", 0, self._place) + 1
            self._text, self._place = self._text[line_start:] + added.decode(), self._place - line_start
        return bool(added)
