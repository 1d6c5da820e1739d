"""Generates the reference tables of docs/ from the code. `--check` only reports whether they are up to date.

    python -m scripts.docs.generate [--check] [PAGE.md ...]

A table follows a line such as `<!-- make docs: errors -->`, which names a function of `TABLES` and its arguments. The
table's header is written by hand, and so are any columns beyond the generated ones, which each row keeps.
"""

import argparse
import re
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

from scripts.docs import schema, tables

DOCS = Path(__file__).resolve().parents[2] / "docs"

TABLES: dict[str, Callable[..., Iterable[list[str]]]] = {
    "methods": schema.methods,
    "commands": tables.commands,
    "options": tables.options,
    "settings": tables.settings,
    "ports": tables.ports,
    "limits": tables.limits,
    "errors": tables.errors,
    "exit-codes": tables.exit_codes,
    "metrics": tables.metrics,
    "log-events": tables.log_events,
}

_TABLE = re.compile(r"(?P<head><!-- make docs: (?P<call>.*) -->\n\n\|.*\n(?P<rule>\|.*)\n)(?P<rows>(?:\|.*\n)*)")


def filled(page: str) -> str:
    """Regenerate the tables of a page. Raises ValueError for a missing description or an unknown setting."""
    text, count = _TABLE.subn(_table, page)
    if count != page.count("\n<!-- make docs:"):
        raise ValueError("an empty line and the head of a table must follow each `<!-- make docs: ... -->`")
    if names := tables.no_settings(text):
        raise ValueError(f"there is no setting {tables.codes(sorted(names))}")
    return text


def _table(found: re.Match[str]) -> str:
    name, *arguments = found["call"].split()
    before = {_key(line[2:]): line[2:-2].split(" | ") for line in found["rows"].splitlines()}
    lines = []
    for made in TABLES[name](*arguments):
        cells = made + before.get(_key(made[0]), [])[len(made) :]
        if len(cells) != found["rule"].count("---"):
            raise ValueError(f"add a row for {_key(made[0])} to the table of {name}, and say there what it means")
        lines.append(f"| {' | '.join(cells)} |\n")
    return found["head"] + "".join(lines)


def _key(row: str) -> str:
    """The first word of a row."""
    return re.split(r"[ <]", row)[0]


def main() -> int:
    """Run the command line, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m scripts.docs.generate", description="Fill the tables of docs/.")
    parser.add_argument("--check", action="store_true", help="change nothing; exit 1 if a page is not fresh")
    parser.add_argument("pages", nargs="*", type=Path, help="all if none is named")
    arguments = parser.parse_args()
    status = 0
    for path in arguments.pages or sorted(DOCS.rglob("*.md")):
        before = path.read_text(encoding="utf-8")
        try:
            text = filled(before)
        except (ValueError, subprocess.CalledProcessError) as error:
            sys.stderr.write(f"{path.name}: {error}\n")
            status = 2
            continue
        if text != before and arguments.check:
            sys.stderr.write(f"{path.name} is stale: run `make docs` and commit\n")
            status = status or 1
        elif text != before:
            path.write_text(text, encoding="utf-8")
            sys.stdout.write(f"written: {path.name}\n")
    return status


if __name__ == "__main__":
    sys.exit(main())
