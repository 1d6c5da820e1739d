"""Formats results as tables: with rich on a terminal, as plain columns elsewhere, and for docs/benchmarks/."""

import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from bench.results import Measurement, number

PAGES = Path(__file__).parents[1] / "docs" / "benchmarks"

_HEAD = ("benchmark", "median", "spread", "target", "met", "")


def show(found: Mapping[str, list[Measurement]], facts: Mapping[str, Any]) -> None:
    """Print one line per measurement, with the name of its benchmark."""
    rows = [_row(name, line) for name, lines in found.items() for line in lines]
    console = Console()
    if console.is_terminal:
        table = Table(*_HEAD)
        for row in rows:
            table.add_row(*row, style={"yes": "green", "no": "red"}.get(row[4]))
        console.print(table)
    else:
        widths = [max(map(len, column)) for column in zip(_HEAD, *rows, strict=True)]
        for row in (_HEAD, *rows):
            print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
    print(", ".join(f"{name} {value}" for name, value in facts.items()))


def _row(name: str, line: Measurement) -> tuple[str, ...]:
    return (
        ": ".join(filter(None, (name, line.who, line.what))),
        f"{number(line.median)} {line.unit}".rstrip(),
        line.spread(),
        str(line.target or ""),
        {True: "yes", False: "no", None: ""}[line.met],
        line.note,
    )


def find_page(name: str) -> Path | None:
    """The page that has a benchmark's table, or None if the benchmark has no table."""
    mark = f"<!-- bench: {name} -->"
    return next((page for page in PAGES.glob("*.md") if mark in page.read_text(encoding="utf-8")), None)


def fill(page: Path, name: str, lines: Sequence[Measurement], release: str) -> None:
    """Replace a benchmark's table on a page, between `<!-- bench: NAME -->` and `<!-- end -->`.

    Its first cell names the release. The table is kept if one of its systems was skipped, because the figures
    of a table must come from one run.
    """
    head, *rows = _by_system(lines) if any(line.who for line in lines) else _by_line(lines)
    head[0] = f"release {release}"
    table = "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))
    text = page.read_text(encoding="utf-8")
    begun, mark, rest = text.partition(f"<!-- bench: {name} -->\n")
    columns = {cell.strip() for cell in rest.partition("\n")[0].split("|")[2:-1]} if rest.startswith("|") else set()
    if missing := sorted(columns - set(head)):
        print(f"{page} keeps its table of {name}: this run lacks {', '.join(missing)}", file=sys.stderr)
    elif mark:
        after = re.sub(r"\A.*?(?=<!-- end -->)", "", rest, count=1, flags=re.DOTALL)
        page.write_text(f"{begun}{mark}{table}{after}", encoding="utf-8")


def _by_line(lines: Sequence[Measurement]) -> list[list[str]]:
    """A row for each measurement."""
    return [
        ["", "median", "range"],
        *([line.what, f"{number(line.median)} {line.unit}".rstrip(), line.spread()] for line in lines),
    ]


def _by_system(lines: Sequence[Measurement]) -> list[list[str]]:
    """A row for each metric, and a column for each system."""
    systems = list(dict.fromkeys(line.who for line in lines))
    cells = {(line.what, line.who): number(line.median) for line in lines}
    rows = {line.what: line for line in lines}
    return [
        ["", *systems],
        *(
            [f"{what}, {line.unit}".rstrip(", "), *(cells.get((what, system), "") for system in systems)]
            for what, line in rows.items()
        ),
    ]
