"""Prints the events of `kv watch`, `counter watch`, `set watch` and `event subscribe`, as text or JSON lines."""

import json
import sys
import time
from collections.abc import Callable, Iterable
from typing import Protocol

import click

from gossip_grpc.cli import show, times
from gossip_grpc.cli.options import combine_options
from gossip_grpc.common.parsing import escape_json_controls
from gossip_grpc.errors import GossipError
lazy from gossip_grpc.client import Dot, SyncState

_MAX_VALUE_WIDTH = 60
"""Characters of a value that are shown on a terminal."""

_COLORS = {
    "put": "green",
    "added": "green",
    "event": "green",
    "shown": "green",
    "changed": "green",
    "deleted": "red",
    "removed": "red",
    "expired": "yellow",
    "hidden": "yellow",
    "reset": "yellow",
    "sync": "yellow",
}


class _WatchEvent(Protocol):
    @property
    def kind(self) -> str: ...
    @property
    def dot(self) -> Dot | None: ...
    @property
    def clock(self) -> int: ...
    @property
    def cause(self) -> str: ...
    @property
    def token(self) -> str: ...
    @property
    def happened_at(self) -> float | None: ...
    @property
    def sync(self) -> SyncState | None: ...


def _warn_about_pattern(_: click.Context, __: click.Parameter, prefix: str) -> str:
    if prefix.endswith("*"):
        click.echo(f"Note: a prefix is not a pattern, so this waits for names that begin with {prefix!r}", err=True)
    return prefix


resume_option = click.option("--resume", metavar="TOKEN", default="", help="Continue after the event with this token.")
watch_options = combine_options(click.argument("prefix", default="", callback=_warn_about_pattern), resume_option)


def print_events[E: _WatchEvent](
    events: Iterable[E], *, as_json: bool, about: Callable[[E], str], facts: Callable[[E], dict[str, object]]
) -> None:
    """Print events until the stream ends.

    Args:
        about: describes an event for text output.
        facts: returns the JSON fields that are specific to the data type.
    """
    token = ""
    try:
        for event in events:
            token = event.token
            if as_json:
                click.echo(json.dumps({"kind": event.kind, **_common_fields(event), **facts(event)}))
            else:
                click.echo(_format_line(event, about(event)))
    except GossipError as error:
        if not token:
            raise
        raise type(error)(f"{error} (to continue: --resume {token})", reason=error.reason) from error


def _format_line(event: _WatchEvent, about: str) -> str:
    word = click.style(f"{event.kind:8}", fg=_COLORS.get(event.kind))
    by = "" if event.dot is None else click.style(f"  ({event.dot.origin}, clock {event.clock})", dim=True)
    more = click.style("  batch continues", dim=True) if getattr(event, "batch_continues", False) else ""
    return f"{format_time(event.happened_at)}  {word}  {event.cause or about}{by}{more}"


def format_time(at: float | None) -> str:
    """Format the time of an event. Snapshot entries have none, so they get the current time."""
    return times.format_time(time.time() if at is None else at).replace(" ", "T")  # one word, for scripts


def format_value(given: str | bytes) -> str:
    """Format a value on one line, truncated on a terminal."""
    if isinstance(given, bytes):
        text = show.format_cell(given)
    else:
        text = escape_json_controls(json.dumps(given, ensure_ascii=False))
    return f"{text[: _MAX_VALUE_WIDTH - 1]}…" if len(text) > _MAX_VALUE_WIDTH and sys.stdout.isatty() else text


def _common_fields(event: _WatchEvent) -> dict[str, object]:
    return {
        "clock": event.clock,
        "dot": None if event.dot is None else show.dot_as_json(event.dot),
        "cause": event.cause,
        "token": event.token,
        "happened_at": event.happened_at,
        "sync": show.sync_as_json(event.sync),
    }
