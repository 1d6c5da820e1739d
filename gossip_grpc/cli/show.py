"""Prints results as JSON or as tables.

On a terminal, a table fits the width. In a pipe it is plain columns under a header, with no truncation or colour and
`-` for an empty cell, and long listings are streamed. In both cases a cell is one line without control characters,
whatever text was stored. Bytes are shown in base64.
"""

import json
import re
import sys
import textwrap
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from itertools import chain, islice, repeat
from typing import Literal
lazy import shutil

import click
lazy from rich import box
lazy from rich.cells import cell_len, set_cell_size
lazy from rich.console import Console
lazy from rich.table import Table
lazy from rich.text import Text

from gossip_grpc.common.parsing import escape_controls
lazy from gossip_grpc.client import Dot, SyncState

_WIDTH_SAMPLE_ROWS = 1000
"""Column widths in a pipe are computed from this many rows. Later rows are streamed."""

_BLOCK_ITEMS = 500
"""Lines that are printed at once, because `click.echo` flushes each time."""

_MAX_RESERVED_WIDTH = 30
"""Columns up to this width are never narrowed to make room for the last column."""

_AMBIGUOUS_SPACE = re.compile(r"\A | \Z|(?<= ) ")

STYLES = {
    "alive": "green",
    "unreachable": "yellow",
    "suspect": "yellow",
    "dead": "red",
    "stopped": "yellow",
    "left": "dim",
    "healthy": "green",
    "unhealthy": "red",
    "passing": "green",
    "warning": "yellow",
    "pending": "yellow",
    "critical": "red",
    "draining": "yellow",
    "maintenance": "yellow",
}
"""Styles of cells that show a status."""

_ORDER = {"alive": 0, "suspect": 1, "dead": 2, "stopped": 3, "left": 4}

_MAX_SHOWN_RANGES = 5


def status_rank(status: str) -> int:
    """Return a sort key for member statuses, from alive to left."""
    return _ORDER.get(status, len(_ORDER))


def as_json(document: object) -> None:
    click.echo(json.dumps(document, indent=2))


def iter_blocks(texts: Iterable[str], end: str = "\n") -> Iterator[str]:
    """Join texts into blocks, each text followed by `end`. The texts before an error are yielded too."""
    remaining = iter(texts)
    while True:
        block: list[str] = []
        try:
            block.extend(islice(remaining, _BLOCK_ITEMS))
        finally:
            if block:
                yield end.join(block) + end
        if len(block) < _BLOCK_ITEMS:
            return


def print_lines(lines: Iterable[str], end: str = "\n") -> None:
    """Print the lines of a listing. They appear in blocks, so this is not for streams."""
    for block in iter_blocks(lines, end):
        click.echo(block, nl=False)


def as_json_array(items: Iterable[object]) -> None:
    """Stream a JSON array, one item per line."""
    separators = chain("[", repeat(","))
    print_lines((f"{separator}\n  {json.dumps(item)}" for item, separator in zip(items, separators, strict=False)), "")
    click.echo("[]" if next(separators) == "[" else "\n]")


def print_raw(content: bytes) -> None:
    """Print bytes unchanged, except on a terminal, where stored escape sequences must not be interpreted."""
    if sys.stdout.isatty():
        lines = content.decode(errors="backslashreplace").expandtabs().split("\n")
        content = "\n".join(map(escape_controls, lines)).encode()
    stream = sys.stdout.buffer  # with PYTHONUNBUFFERED a single write may take only some bytes, without an error
    rest = memoryview(content)
    while rest:
        rest = rest[stream.write(rest) :]
    stream.flush()


def value_as_json(value: str | bytes) -> object:
    """Return text unchanged, and bytes as an object that names the encoding."""
    return value if isinstance(value, str) else {"base64": b64encode(value).decode()}


def dot_as_json(dot: Dot) -> dict[str, object]:
    return {"origin": str(dot.origin), "sequence": dot.sequence}


def sync_as_json(sync: SyncState | None) -> dict[str, object] | None:
    return None if sync is None else asdict(sync)


def format_sync(sync: SyncState) -> str:
    """Describe a node's sync state and its age."""
    if sync.problem:
        return f"OUT OF SYNC for {format_duration(sync.age)}: the node {sync.problem}"
    return (
        f"in sync for {format_duration(sync.age)}, reaches {sync.reachable:,} of {format_count(sync.members, 'member')}"
    )


def format_count(number: int, thing: str, plural: str = "") -> str:
    """Format a count with its noun, such as `1 key` or `1,200 keys`."""
    return f"{number:,} {thing if number == 1 else plural or f'{thing}s'}"


def format_cell(value: str | bytes) -> str:
    """Format a value as one printable line, from which `printf %b` gets a text back."""
    if isinstance(value, bytes):
        return f"base64:{b64encode(value).decode()}"
    text = escape_controls(value.replace("\\", "\\\\"))
    return text.replace(":", "\\x3a", 1) if text.startswith("base64:") else text


def format_ranges(ranges: Sequence[tuple[int, int]]) -> str:
    """Format the first few ranges of sequences. An interrupted sync can leave thousands."""
    shown = [str(first) if first == last else f"{first}-{last}" for first, last in ranges[:_MAX_SHOWN_RANGES]]
    return ", ".join(shown) + (f" and {len(ranges) - len(shown):,} more" if len(ranges) > len(shown) else "")


def print_item(text: str) -> None:
    """Print an item of a list. On a terminal it wraps between words, and in a pipe it stays on one line."""
    line = f"- {escape_controls(text)}"
    if sys.stdout.isatty():
        width = shutil.get_terminal_size().columns
        line = textwrap.fill(line, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    click.echo(line)


def print_pairs(rows: Mapping[str, str]) -> None:
    width = max(map(len, rows))
    for name, text in rows.items():
        click.echo(f"{name:{width}}  {text}")


def format_duration(seconds: float) -> str:
    """Format a duration in its two largest units, such as `3 h 12 min`, or in seconds below a minute."""
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(int(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest} s"
    hours, minutes = divmod(minutes, 60)
    if hours < 24:
        return f"{hours} h {minutes} min"
    days, hours = divmod(hours, 24)
    return f"{days} d {hours} h"


def print_table(
    columns: Sequence[str], rows: Iterable[Sequence[str]], *, right: Sequence[str] = (), cut: bool = False
) -> None:
    """Print a table.

    Args:
        rows: a printable cell for each column; empty for none.
        right: the names of the right-aligned columns.
        cut: whether a long last column is truncated on a terminal instead of wrapped.
    """
    if sys.stdout.isatty():
        _print_terminal_table(columns, rows, right, cut)
    else:
        _print_plain_table(columns, rows, right)


def _print_plain_table(
    columns: Sequence[str], rows: Iterable[Sequence[str]], right: Sequence[str], max_width: int | None = None
) -> None:
    every: Iterator[Sequence[str]] = ([_delimit_cell(text) for text in row] for row in rows)
    measured = [[name.upper() for name in columns], *islice(every, _WIDTH_SAMPLE_ROWS)]
    widths = [max(map(len, column)) for column in zip(*measured, strict=True)]
    layout = "  ".join(f"%{'' if name in right else '-'}{size}s" for name, size in zip(columns, widths, strict=True))

    def format_row(row: Sequence[str]) -> str:
        line = (layout % tuple(row)).rstrip(" ")
        if max_width is None:
            return line
        end = max(max_width, len(line) - len(row[-1]) + len(columns[-1]))  # only the last column is cut
        return line if len(line) <= end else f"{line[: end - 1]}…"

    print_lines(map(format_row, chain(measured, every)))


def _delimit_cell(text: str) -> str:
    """Escape what a reader would take for the padding between cells, or for an empty cell."""
    if " " in text:
        return _AMBIGUOUS_SPACE.sub(r"\\x20", text)
    return "\\x2d" if text == "-" else text or "-"


def _print_terminal_table(
    columns: Sequence[str], rows: Iterable[Sequence[str]], right: Sequence[str], cut: bool
) -> None:
    listed = list(rows)
    if not listed:
        click.echo("(none)")
        return
    console = Console()
    if len(listed) > _WIDTH_SAMPLE_ROWS:  # rich takes a millisecond or more to lay out each row
        _print_plain_table(columns, listed, right, console.width if cut else None)
        return
    if not cut and (lines := _wrap_columns(columns, listed, right, console.width)):
        for line in lines:
            console.print(Text.assemble(*line), soft_wrap=True)
        return
    view = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, 1, 0, 0), header_style="bold")
    filled = [index for index, _ in enumerate(columns) if any(row[index] for row in listed)]
    *others, last = filled
    left = console.width - 1  # older versions of rich pad the last column too
    for index in others:
        view.add_column(columns[index], justify=_column_alignment(columns[index], right), overflow="fold")
        widest = max(cell_len(columns[index]), *(cell_len(row[index]) for row in listed))
        left -= min(widest, _MAX_RESERVED_WIDTH) + 2
    # The last column shrinks first.
    view.add_column(
        columns[last],
        justify=_column_alignment(columns[last], right),
        max_width=max(left, cell_len(columns[last])),
        no_wrap=cut,
        overflow="ellipsis" if cut else "fold",
    )
    for row in listed:
        view.add_row(*(Text(row[index], style=STYLES.get(row[index], "")) for index in filled))
    console.print(view)


def _wrap_columns(
    columns: Sequence[str], rows: Sequence[Sequence[str]], right: Sequence[str], width: int
) -> list[list[tuple[str, str]]]:
    """Lay out a table that is too wide, moving its last columns to extra lines below each row.

    Returns styled lines, or an empty list if the table fits without breaking words.
    """
    beside = [index for index, _ in enumerate(columns) if any(row[index] for row in rows)]
    widths = {index: max(cell_len(columns[index]), *(cell_len(row[index]) for row in rows)) for index in beside}
    last = beside[-1]
    # The last column may wrap, but only between words.
    needed = widths | {last: max(cell_len(word) for row in rows for word in [columns[last], *row[last].split()])}
    below: list[int] = []
    while len(beside) > 1 and sum(needed[index] + 2 for index in beside) - 2 > width:
        below.insert(0, beside.pop())
    if not below:
        return []

    def line(row: Sequence[str], style: str = "") -> list[tuple[str, str]]:
        cells = []
        for index in beside:
            room = " " * (widths[index] - cell_len(row[index])) if columns[index] in right else ""
            cells.append((f"{set_cell_size(room + row[index], widths[index])}  ", style or STYLES.get(row[index], "")))
        return [*cells[:-1], (cells[-1][0].rstrip(), cells[-1][1])]

    lines = [line(columns, "bold"), [("─" * width, "")]]
    for row in rows:
        lines.append(line(row))
        more = [f"{columns[index]} {row[index]}" if len(below) > 1 else row[index] for index in below if row[index]]
        lines += [[(f"  {text}", "dim")] for text in textwrap.wrap("; ".join(more), width - 2, break_on_hyphens=False)]
    return lines


def _column_alignment(name: str, right: Sequence[str]) -> Literal["left", "right"]:
    return "right" if name in right else "left"
