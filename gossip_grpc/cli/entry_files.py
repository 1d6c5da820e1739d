"""Reads CSV for `kv load`, as the objects that JSON lines would have. No value is reinterpreted."""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from gossip_grpc.common.input_files import MAX_FILE_BYTES

_COLUMNS = ("key", "value", "ttl", "expires_at", "node_bound")
_DELIMITERS = ",;\t|"
_LINE = re.compile(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+")
_RULE = re.compile(r"\s*(:?-+:?|=+)\s*")
_COMMENT = re.compile(r"\s*(#|//|--|;|<!--)")


class CsvLayout(NamedTuple):
    """How a CSV file is written.

    Attributes:
        skipped_lines: the number of lines above the header.
        has_spaces: whether a space follows each delimiter, as in a file that was typed.
        is_padded: whether spaces align the columns, or the table is Markdown.
        has_comments: whether a comment precedes the header.
    """

    delimiter: str
    skipped_lines: int
    has_spaces: bool
    is_padded: bool
    has_comments: bool


def find_csv_layout(start: str) -> CsvLayout | None:
    """Look for a header with the columns key and value. Only titles, comments and empty rows may precede it."""
    if start.lstrip().startswith(("{", "[")):
        return None
    for number, line in enumerate(lines := _LINE.findall(start)):
        most_cells = 0
        for delimiter in _DELIMITERS:
            cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
            if {"key", "value"} <= set(map(_name_column, cells)):
                is_padded = _is_padded(line, delimiter)
                has_comments = any(each.lstrip().startswith("#") for each in lines[:number])
                return CsvLayout(delimiter, number, f"{delimiter} " in line, is_padded, has_comments)
            most_cells = max(most_cells, sum(bool(cell.strip()) for cell in cells))
        if most_cells > 1 and not line.startswith("#"):  # this may be data, which must not be skipped
            return None
    return None


def _is_padded(header: str, delimiter: str) -> bool:
    """An exported header may have a stray space, or begin with an unnamed column, and the spaces below it are data."""
    is_markdown = header.startswith("|") and header.rstrip().endswith("|")
    return is_markdown or f" {delimiter} " in header or f"  {delimiter}" in header


def _name_column(cell: str) -> str:
    return re.sub(r"[\s-]+", "_", cell.strip().lower())


def read_csv(lines: Iterable[str], layout: CsvLayout, warn: Callable[[str], None]) -> Iterator[dict[str, str]]:
    """Yield the rows below the header, except for empty ones.

    Raises:
        ValueError: a row is malformed.
    """
    csv.field_size_limit(MAX_FILE_BYTES)
    split = (part for line in lines for part in _LINE.findall(line))  # old Macs end a line with CR
    row_lines: list[str] = []  # the csv module does not say which cells were quoted

    def feed_lines() -> Iterator[str]:
        for line in islice(split, layout.skipped_lines, None):
            if layout.has_comments and not row_lines and re.match(r"\s*#\s", line):
                if layout.delimiter in line:
                    warn("rows that begin with '# ' are skipped as comments; put such a key in double quotes")
                continue
            row_lines.append(line)
            yield line

    rows = csv.reader(
        feed_lines(),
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
        row_lines.clear()
        for number, row in enumerate(rows):
            text = "".join(row_lines)
            row_lines.clear()
            cells = [cell.strip() if layout.is_padded and not _is_quoted(cell, text) else cell for cell in row]
            is_rule = (
                not number and all(map(_RULE.fullmatch, filter(None, cells))) and (layout.is_padded or "--" in text)
            )
            if any(map(str.strip, cells)) and not is_rule:
                entry = _convert_row(header, cells, layout.delimiter)
                if doubt := _describe_doubt(entry, text):
                    warn(f"{doubt}, but is loaded as written. Put it in double quotes if that is intended")
                yield entry
    except csv.Error as error:
        raise ValueError(f"invalid CSV ({error}); check the quotes") from None


def _is_quoted(cell: str, row_text: str) -> bool:
    return '"{}"'.format(cell.replace('"', '""')) in row_text


def _describe_doubt(entry: dict[str, str], row_text: str) -> str:
    """Say what in a row may be layout instead of data. In an exported file it is data, so it cannot be removed."""
    key, value = ("" if _is_quoted(entry[name], row_text) else entry[name] for name in ("key", "value"))
    if key != key.strip() or value != value.strip():
        return "a cell begins or ends with a space"
    if _COMMENT.match(row_text) or _COMMENT.match(key) or re.search(r"\s(#|//)", value):
        return "a cell looks like a comment"
    if any(cell.endswith("\\") and f"{cell}|" in row_text for cell in (key, value)):
        return "a cell ends at a | that Markdown would take as escaped"
    if _RULE.fullmatch(key) or key.rstrip(":") in ("Total", "TOTAL", "Grand Total", "Sum"):
        return "a key looks like a separator or a total"
    return "a cell has Markdown formatting" if key.startswith(("`", "**")) or value.startswith("`") else ""


def _convert_row(header: list[str], row: list[str], delimiter: str) -> dict[str, str]:
    if any(row[len(header) :]) or any(cell and not name for name, cell in zip(header[1:], row[1:], strict=False)):
        raise ValueError(f"the CSV row has a cell without a column; put a value with {delimiter!r} in double quotes")
    cells = dict(zip(header, row, strict=False))
    if not cells.keys() >= {"key", "value"}:
        raise ValueError("the CSV row has fewer cells than the header")
    if (cells["key"].strip().lower(), cells["value"].strip().lower()) == ("key", "value"):
        raise ValueError("the CSV header is repeated; remove this row")
    return {name: cell for name, cell in cells.items() if name in ("key", "value") or (name in _COLUMNS and cell)}
