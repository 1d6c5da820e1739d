"""A progress line for long commands, with percentage, rate and remaining time.

It is drawn on stderr, only if that is a terminal, and is erased at the end.
"""

import shutil
import sys
import time
from typing import Self

import click

from gossip_grpc.cli import show

REDRAW_INTERVAL = 0.2
"""Minimum seconds between redraws."""

_UNITS = ("bytes", "kB", "MB", "GB", "TB")


class ProgressLine:
    """The progress of one transfer.

    Args:
        verb: the activity, such as "read".
        whole: the total bytes; 0 if unknown.
    """

    def __init__(self, verb: str, whole: int = 0) -> None:
        self.total = whole
        self._verb = verb
        self._started_at = self._drawn_at = time.perf_counter() if sys.stderr.isatty() else float("inf")

    def show(self, done: int, note: str = "") -> None:
        """Redraw the line, at most once per `REDRAW_INTERVAL`.

        Args:
            done: bytes so far.
            note: additional text, such as a number of entries.
        """
        now = time.perf_counter()
        if now - self._drawn_at < REDRAW_INTERVAL:
            return
        self._drawn_at = now
        line = ", ".join(filter(None, (note, *format_progress(self._verb, done, self.total, now - self._started_at))))
        click.echo(f"\r{line[: shutil.get_terminal_size().columns - 1]}\033[K", nl=False, err=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._drawn_at != self._started_at:
            click.echo("\r\033[K", nl=False, err=True)


def format_progress(verb: str, done: int, whole: int, seconds: float) -> list[str]:
    """Describe the amount done, the rate and the remaining time."""
    rate = done / seconds
    parts = [f"{format_size(done)} {verb}", f"{format_size(rate)}/s"]
    if whole:
        parts[0] = f"{min(done / whole, 1):.0%} of {format_size(whole)} {verb}"
    if whole and rate:
        parts.append(f"{show.format_duration(max(whole - done, 0) / rate)} left")
    return parts


def format_size(count: float) -> str:
    """Format a byte count with a suitable unit."""
    power = 0
    while count >= 1000 and power < len(_UNITS) - 1:
        count /= 1000
        power += 1
    return f"{count:.{1 if power else 0}f} {_UNITS[power]}"
