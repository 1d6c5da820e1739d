"""The file formats of `kv load`. Each yields its entries as the objects that JSON lines would have."""

import csv
import io
import json
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator
from itertools import islice
from typing import IO

from gossip_grpc.cli.entry_fields import FIELDS, HeldKeys, convert_consul_entry
from gossip_grpc.cli.exits import warn
from gossip_grpc.common import parsing
from gossip_grpc.common.input_files import MAX_FILE_BYTES, describe_character

MAX_MAP_BYTES = 256 << 20
"""The size of a file for `--map`, which is held in memory. The other formats stream."""

_MAX_ENTRY_LINES = 100
"""Lines in one JSON entry. The limit matters because an entry is parsed again at each line that may end it."""

_EXPIRY_COLUMN = re.compile(r"(?<![a-z])(?:ttl|expir)")

_MAX_HEADER_LINE, _MAX_NAMED_KEYS = 100, 3
_NOT_TEXT = re.compile("[\0\udc80-\udcff]")
_SEPARATOR = re.compile(r"[\s,]*")
_TRUNCATED_MESSAGE = "an entry or the array is not closed, so the file may be truncated"


class EntryFile(ABC):
    """An open UTF-8 file of entries. Iteration raises ValueError if the file is invalid at `position`.

    Attributes:
        unit: what `position` counts.
        held_keys: the first few keys that were left out, because a Consul session holds them, and in `held_count` all.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self.unit, self.position, self.bytes_read = "line", 0, 0
        # Invalid bytes are escaped, so that the error can name their line.
        self._text = io.TextIOWrapper(file, encoding="utf-8-sig", errors="surrogateescape", newline="")
        self._warned: set[str] = set()
        self.held_keys: list[str] = []
        self.held_count = 0

    @abstractmethod
    def __iter__(self) -> Iterator[object]: ...

    def close(self) -> None:
        """Leave the file to its owner."""
        self._text.detach()

    def warn_once(self, topic: str, message: str) -> None:
        """Warn once per topic, because a generated file repeats the same mistake on every line."""
        if message and topic not in self._warned:
            self._warned.add(topic)
            warn(f"{self.unit} {self.position}: {topic} {message}")

    def _read_lines(self, max_length: int) -> Iterator[str]:
        while line := self._text.readline(max_length + 1):
            self.position += 1
            if _NOT_TEXT.search(line):
                raise ValueError("it is not UTF-8; save the file as UTF-8, or unpack it if it is compressed")
            if len(line) > max_length:
                raise ValueError(f"it is longer than the maximum of {max_length >> 20} MiB")
            self.bytes_read += len(line.encode())
            yield line

    def _explain_syntax_error(self, error: json.JSONDecodeError) -> str:
        """Move to the line of an error in a text that ends with the current line, and describe the error."""
        self.position = max(self.position, 1) - error.doc.count("\n", error.pos)
        return f"invalid JSON: {error.msg.lower()} at column {error.colno}{describe_character(error.doc, error.pos)}"


class JsonFile(EntryFile):
    """JSON objects, alone or in an array. `json` decodes one at a time, so that a file of any size streams.

    Args:
        named_format: the value of `--format`, if it was given.
    """

    def __init__(self, file: IO[bytes], named_format: str | None) -> None:
        super().__init__(file)
        self._named_format = named_format
        self._is_in_array = False

    def __iter__(self) -> Iterator[object]:
        held = HeldKeys()
        for found in self._read_objects():
            # `flags` is optional for Consul, so nothing in such an array tells base64 from text. `kv list` has `clock`.
            if self._is_in_array and not self._named_format and isinstance(found, dict) and "clock" not in found:
                raise ValueError(
                    "an array needs --format consul if its values are base64, as in `consul kv export`, or --format "
                    "json if they are text"
                )
            if self._named_format != "consul":
                yield found
            elif held.is_held(found):
                self.held_count += 1
                self.held_keys = [*self.held_keys, str(convert_consul_entry(found)["key"])][:_MAX_NAMED_KEYS]
            else:
                yield convert_consul_entry(found)

    def _read_objects(self) -> Iterator[object]:
        decoder = json.JSONDecoder(parse_int=parsing.json_integer)
        lines = map(str.rstrip, self._read_lines(MAX_FILE_BYTES))
        for text in lines:
            place = 0
            while (place := _SEPARATOR.match(text, place).end()) < len(text):  # type: ignore[union-attr]  # it always matches
                if text[place] in "[]":
                    self._is_in_array = text[place] == "["
                    place += 1
                    continue
                try:
                    found, place = decoder.raw_decode(text, place)
                except json.JSONDecodeError as error:
                    if error.pos < len(text):
                        is_foreign = self.position == 1 and not self._named_format and text[place] != "{"
                        advice = "; for CSV with a header, add --format csv" if is_foreign else ""
                        raise ValueError(self._explain_syntax_error(error) + advice) from None
                    text, place = _extend_to_brace(text[place:], lines), 0  # noqa: PLW2901 - continues there
                else:
                    yield found
        if self._is_in_array:
            raise ValueError(_TRUNCATED_MESSAGE)


def _extend_to_brace(text: str, lines: Iterator[str]) -> str:
    """Extend an incomplete entry with further lines, up to the first one that could end it."""
    for line in lines:
        text = f"{text}\n{line}"
        if text.count("\n") >= _MAX_ENTRY_LINES or len(text) > MAX_FILE_BYTES:
            raise ValueError(f"the entry is not closed within {_MAX_ENTRY_LINES} lines or 16 MiB")
        if "}" in line:
            return text
    raise ValueError(_TRUNCATED_MESSAGE)


class _Number(str):
    """A JSON number as it is written, because a float would round it."""

    __slots__ = ()


class MapFile(EntryFile):
    """One JSON object of keys and values. A value other than a string is stored as JSON text."""

    def __iter__(self) -> Iterator[object]:
        text = io.StringIO()
        for line in self._read_lines(MAX_MAP_BYTES):
            if self.bytes_read > MAX_MAP_BYTES:
                raise ValueError(f"the map is larger than {MAX_MAP_BYTES >> 20} MiB; split it, or use JSON lines")
            text.write(line)
        try:
            document = text.getvalue().removesuffix("\n")
            members = json.loads(document, parse_int=_Number, parse_float=_Number, object_pairs_hook=tuple)
        except json.JSONDecodeError as error:
            raise ValueError(self._explain_syntax_error(error)) from None
        if not isinstance(members, tuple):
            raise ValueError('with --map, the file must be one JSON object such as {"a": "b"}')
        self.unit = "entry"
        for self.position, (key, value) in enumerate(members, 1):
            yield {"key": key, "value": str(value) if isinstance(value, str) else _encode_json(value)}


def _encode_json(value: object) -> str:
    """Like `json.dumps`, which cannot write a number as it was read. An object is a tuple of its members."""
    if isinstance(value, tuple):
        return "{" + ", ".join(f"{_encode_json(name)}: {_encode_json(member)}" for name, member in value) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_encode_json, value)) + "]"
    return value if isinstance(value, _Number) else json.dumps(value, ensure_ascii=False)


class CsvFile(EntryFile):
    """CSV with a header, whose delimiter is that of the file. No cell is reinterpreted."""

    def __iter__(self) -> Iterator[object]:
        csv.field_size_limit(MAX_FILE_BYTES)
        lines = self._read_lines(MAX_FILE_BYTES)
        try:
            header, delimiter, has_spaces = self._read_header(lines)
            for row in csv.reader(lines, delimiter=delimiter, skipinitialspace=has_spaces, strict=True):
                if any(map(str.strip, row)):
                    yield self._convert_row(header, row, delimiter)
        except csv.Error as error:
            raise ValueError(f"invalid CSV ({error}); check the quotes") from None

    def _read_header(self, lines: Iterator[str]) -> tuple[list[str], str, bool]:
        """Skip any title. Returns the columns, their delimiter, and whether a space follows it."""
        for line in islice(lines, _MAX_HEADER_LINE):
            for delimiter in ",;\t":
                header = list(map(_name_column, next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))))
                if {"key", "value"} <= set(header):
                    if f" {delimiter} " in line or f"  {delimiter}" in line:
                        raise ValueError("spaces align the columns, and would be stored; remove them from every row")
                    self._check_columns(header)
                    return header, delimiter, f"{delimiter} " in line
        self.position = 1
        raise ValueError("the CSV header is missing; add a row that names the columns, such as key,value")

    def _check_columns(self, header: list[str]) -> None:
        for name in filter(None, header):
            if name not in FIELDS and _EXPIRY_COLUMN.search(name) and not {"ttl", "expires_at"} & set(header):
                raise ValueError(
                    f"the CSV column {name!r} is unknown, so no key would expire; name it ttl or expires_at"
                )
            if name not in FIELDS:
                self.warn_once(f"the CSV column {name!r}", f"is ignored; the known ones are {', '.join(FIELDS)}")
            elif header.count(name) > 1:
                raise ValueError(f"the CSV header has the column {name!r} twice")

    def _convert_row(self, header: list[str], row: list[str], delimiter: str) -> dict[str, str]:
        if any(row[len(header) :]) or any(cell and not name for name, cell in zip(header[1:], row[1:], strict=False)):
            raise ValueError(
                f"the CSV row has a cell without a column; put a value with {delimiter!r} in double quotes"
            )
        cells = dict(zip(header, row, strict=False))
        if not cells.keys() >= {"key", "value"}:
            raise ValueError("the CSV row has fewer cells than the header")
        if (_name_column(cells["key"]), _name_column(cells["value"])) == ("key", "value"):
            raise ValueError("the CSV header is repeated; remove this row")
        return {name: cell for name, cell in cells.items() if name in ("key", "value") or (name in FIELDS and cell)}


def _name_column(cell: str) -> str:
    return re.sub(r"[\s-]+", "_", cell.strip().lower())
