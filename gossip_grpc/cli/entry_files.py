"""Reads CSV and JSON maps for `kv load`, as the objects that JSON lines would have. No value is reinterpreted."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from gossip_grpc.common.input_files import MAX_FILE_BYTES

_COLUMNS = ("key", "value", "ttl", "expires_at", "node_bound")
_DELIMITERS = ",;\t|"
_LINE = re.compile(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+")
_SPACE = re.compile(r"[ \t\r\n]*")


class CsvLayout(NamedTuple):
    """How a CSV file is written.

    Attributes:
        skipped_lines: the number of lines above the header.
        has_spaces: whether a space follows each delimiter, as in a file that was typed.
    """

    delimiter: str
    skipped_lines: int
    has_spaces: bool


def find_csv_layout(start: str) -> CsvLayout | None:
    """Look for a header with the columns key and value. Only titles, comments and empty rows may precede it."""
    if start.lstrip().startswith(("{", "[")):
        return None
    for number, line in enumerate(_LINE.findall(start)):
        most_cells = 0
        for delimiter in _DELIMITERS:
            cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
            if {"key", "value"} <= set(map(_name_column, cells)):
                return CsvLayout(delimiter, number, f"{delimiter} " in line)
            most_cells = max(most_cells, sum(bool(cell.strip()) for cell in cells))
        if most_cells > 1 and not line.startswith("#"):  # this may be data, which must not be skipped
            return None
    return None


def _name_column(cell: str) -> str:
    return re.sub(r"[\s-]+", "_", cell.strip().lower())


def read_csv(lines: Iterable[str], layout: CsvLayout, warn: Callable[[str], None]) -> Iterator[dict[str, str]]:
    """Yield the rows below the header, except for empty ones.

    Raises:
        ValueError: a row is malformed.
    """
    csv.field_size_limit(MAX_FILE_BYTES)
    split = (part for line in lines for part in _LINE.findall(line))  # old Macs end a line with CR
    rows = csv.reader(
        islice(split, layout.skipped_lines, None),
        delimiter=layout.delimiter,
        skipinitialspace=layout.has_spaces,
        strict=True,
    )
    try:
        header = list(map(_name_column, next(rows)))
        for name in filter(None, dict.fromkeys(header)):
            if name not in _COLUMNS:
                warn(f"the CSV column {name!r} is ignored; the known ones are {', '.join(_COLUMNS)}")
            elif header.count(name) > 1:
                raise ValueError(f"the CSV header has the column {name!r} twice")
        for row in rows:
            if any(map(str.strip, row)):
                yield _convert_row(header, row, layout.delimiter)
    except csv.Error as error:
        raise ValueError(f"invalid CSV ({error}); check the quotes") from None


def _convert_row(header: list[str], row: list[str], delimiter: str) -> dict[str, str]:
    if any(row[len(header) :]) or any(cell and not name for name, cell in zip(header[1:], row[1:], strict=False)):
        raise ValueError(f"the CSV row has a cell without a column; put a value with {delimiter!r} in double quotes")
    cells = dict(zip(header, row, strict=False))
    if not cells.keys() >= {"key", "value"}:
        raise ValueError("the CSV row has fewer cells than the header")
    if (cells["key"].strip().lower(), cells["value"].strip().lower()) == ("key", "value"):
        raise ValueError("the CSV header is repeated; remove this row")
    return {name: cell for name, cell in cells.items() if name in ("key", "value") or (name in _COLUMNS and cell)}


def read_json_map(text: str) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield each member of a JSON object with its line number. A value other than a string keeps its JSON text.

    Raises:
        ValueError: the text is not one JSON object. Nothing was yielded.
    """
    decoder = json.JSONDecoder(parse_int=str, parse_float=str)
    if not isinstance(decoder.decode(text), dict):
        raise ValueError('with --map, the file must be one JSON object such as {"a": "b"}')

    def skip(place: int) -> int:
        return _SPACE.match(text, place).end()  # type: ignore[union-attr]  # it always matches

    line, counted, place = 1, 0, skip(0)
    while text[place] != "}" and text[place := skip(place + 1)] != "}":
        line, counted = line + text.count("\n", counted, place), place
        key, place = decoder.raw_decode(text, place)
        start = skip(skip(place) + 1)
        value, end = decoder.raw_decode(text, start)
        yield line, {"key": key, "value": value if text[start] == '"' else text[start:end]}
        place = skip(end)
