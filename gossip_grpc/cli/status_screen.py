"""Lays out a report so that it fits on one screen: what needs attention first, and then labelled facts."""

import shutil
import textwrap
from collections.abc import Mapping, Sequence

import click

from gossip_grpc.cli import show

MAX_FACT_LINES = 2

_SHELL_LINES = 2
"""The command above the report, and the prompt below it."""


def print_screen(problems: Sequence[str], facts: Mapping[str, str], footer: str) -> None:
    """Print a report. Problems get the rows that the facts leave, and the first one is always shown."""
    width, height = shutil.get_terminal_size()
    indent = max(map(len, facts)) + 2
    body = [line for name, text in facts.items() for line in _wrap(name.ljust(indent), text, width, MAX_FACT_LINES)]
    body += ["", click.style(footer, dim=True)]
    head = [click.style("Nothing needs attention.", fg="green")]
    if problems:
        head = [click.style("Needs attention:", fg="yellow", bold=True)]
        room = max(height - _SHELL_LINES - len(body) - 2, 2)
        head += _fit_problems(problems, width, room)
    click.echo("\n".join([*head, "", *body]))


def _fit_problems(problems: Sequence[str], width: int, room: int) -> list[str]:
    """Shorten the longest problems first, so that as many as possible are named."""
    lines: list[str] = []
    for most_lines in range(room, 0, -1):
        lines = [line for problem in problems for line in _wrap("- ", problem, width, most_lines)]
        if len(lines) <= room:
            return lines
    return [*lines[: room - 1], f"- and {len(lines) - room + 1} more"]


def _wrap(label: str, text: str, width: int, most_lines: int) -> list[str]:
    return textwrap.wrap(
        show.format_cell(text) or "-",
        max(width, len(label) + 10),
        initial_indent=label,
        subsequent_indent=" " * len(label),
        break_on_hyphens=False,
        max_lines=most_lines,
        placeholder=" …",
    )
