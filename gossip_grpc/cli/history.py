"""`gossip-grpc kv history` and `kv restore`: the earlier values of keys."""

from __future__ import annotations

import hashlib
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from datetime import datetime
from math import inf
from typing import TYPE_CHECKING, Any

import click

from gossip_grpc.cli import show, undo
from gossip_grpc.cli.base import (
    DURATION,
    EXIT_CONDITION_FAILED,
    EXIT_INCOMPLETE,
    EXIT_NOT_FOUND,
    EXIT_UNAVAILABLE,
    Command,
    SharedOptions,
    durability_option,
    fail,
    node_options,
    reject_empty,
    session_option,
    warn,
)
from gossip_grpc.cli.several import warn_if_pattern
from gossip_grpc.cli.undo import Outcome, Step
from gossip_grpc.common import parsing
from gossip_grpc.errors import GossipError, Reason

if TYPE_CHECKING:
    from gossip_grpc.client import Client, History, Version
    from gossip_grpc.client.calls import Listing

_MAX_NAMED_SOURCES = 5
"""The most nodes that the summary below a table names."""

_SKIPPED = {
    Outcome.EDITED: ("keep: edited", "edited since; --overwrite restores the earlier value"),
    Outcome.EDITED_LATER: ("keep: changed later", "changed after --until"),
    Outcome.CONFLICT: ("keep: conflict", "written while this command ran"),
    Outcome.CREATED: ("keep: new", "created since"),
    Outcome.EXPIRED: ("skip: expired", "whose TTL has ended"),
    Outcome.NODE_BOUND: ("skip: node-bound", "bound to a node, which only its application can write again"),
}
"""For each key that is not restored, its cell in the table, and the words that follow their number in the summary."""


class PastTimeType(click.ParamType):  # type: ignore[type-arg]  # not generic in older versions
    """A moment as Unix time, from a duration before now, a date or a Unix time."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """A date without a time zone is local, as the dates in the tables are."""
        text, now = parsing.unquote(value), time.time()
        if "-" in text[1:] or ":" in text:
            with suppress(ValueError, OverflowError):
                if (moment := datetime.fromisoformat(text).timestamp()) > now:
                    self.fail(f"{value!r} is in the future; the local time is {_format_time(now)}", param, ctx)
                return max(moment, 0)
        try:
            seconds = DURATION.convert(value, param, ctx)
        except click.BadParameter:
            self.fail(
                f"{value!r}: expected a duration such as 10m or 3d, or a date such as '{_format_time(now)}'", param, ctx
            )
        return seconds if parsing.MIN_LIKELY_TIMESTAMP <= seconds <= now + 86_400 else max(now - seconds, 0)


since_option = click.option(
    "--since", type=PastTimeType(), help="Only the changes since then: 10m or 3d ago, or a date as in the tables."
)


@click.command(cls=Command)
@click.argument("key", required=False)
@click.option("--version", "wanted", metavar="VERSION", help="Print only the value of this version, in full.")
@click.option("--prefix", metavar="TEXT", help="List what has changed or was deleted under this prefix.")
@click.option("--deleted", is_flag=True, help="List the values that were deleted.")
@click.option("--displaced", is_flag=True, help="List the node's own writes that another node has replaced.")
@click.option("--values", is_flag=True, help="In a listing of several keys: also show the values.")
@since_option
@click.option("--limit", type=click.IntRange(min=1), metavar="COUNT", help="List at most this many versions.")
@click.option("--node", "node_id", metavar="NODE", default="", help="Read the journal of this member.")
@click.option("--all-nodes", is_flag=True, help="Merge the journals of all members.")
@node_options()
@session_option()
@click.pass_obj
def history(
    settings: SharedOptions,
    key: str | None,
    *,
    wanted: str | None,
    prefix: str | None,
    deleted: bool,
    displaced: bool,
    values: bool,
    since: float | None,
    limit: int | None,
    node_id: str,
    all_nodes: bool,
) -> None:
    """List the versions of a key, or what has changed under a prefix.

    A node keeps a history only for the prefixes in its setting history_prefixes. Each node has its own journal, and
    only the node that accepted a write knows its client. So use --all-nodes if one address leads to several nodes.

    With --deleted or --displaced, KEY is an optional prefix. The displaced writes are those that lost in a partition,
    and also those that were overwritten deliberately.

    A journal that has gaps or cannot be read causes a warning. The exit code is 6 if some journals could not be read,
    and 3 if none could.

    Examples:
      gossip-grpc kv history users/7/phone --all-nodes --limit 10
      gossip-grpc kv history users/7/photo --version 3fa9c1e > photo.png
      gossip-grpc kv history --prefix users/ --since 1h --all-nodes
      gossip-grpc kv history --deleted users/ --since '2027-01-31 09:00'
      gossip-grpc kv history --displaced users/ --values --since 3d --all-nodes
    """
    from gossip_grpc.client.operations.history import list_changes  # noqa: PLC0415 - imports gRPC

    is_listing = deleted or displaced or prefix is not None
    _reject_together({"--node": bool(node_id), "--all-nodes": all_nodes})
    _reject_together({"a KEY": key is not None, "--prefix": prefix is not None})
    _reject_together({"--version": wanted is not None, "--deleted": deleted, "--displaced": displaced})
    _reject_together({"--version": wanted is not None, "--prefix": prefix is not None})
    if not is_listing and key is None:
        raise click.UsageError("Give a KEY, --prefix, --deleted or --displaced.")
    if not is_listing and since is not None:
        raise click.UsageError("--since needs --displaced, --deleted or --prefix.")
    key = prefix or key or ""
    selection: dict[str, Any] = {"values": values, "since": since, "node_id": node_id, "all_nodes": all_nodes}
    with _connect(settings) as client:
        if wanted is not None:
            # An earlier call may have reached another node, so a version is looked for everywhere.
            _print_value(_find_version(client, key, wanted, node_id), as_json=settings.json)
            return
        if deleted:
            found = _search(client, list_changes(key, **selection), _select_deleted, limit)
        elif is_listing:
            found = (client.kv.displaced if displaced else client.kv.changes)(key, limit=limit, **selection)
        else:
            found = client.kv.history(key, node_id=node_id, all_nodes=all_nodes, limit=limit)
    _check_sources(found)
    if is_listing:
        warn_if_pattern(key, found)
    if settings.json:
        versions = list(map(_as_json, found))
        show.as_json({"versions": versions, **_sources_as_json(found), "has_more": found.has_more})
    else:
        if is_listing:
            (_print_displaced if displaced else _print_deleted if deleted else _print_changes)(
                found, with_values=values
            )
        else:
            _print_versions(found)
        click.echo(_describe_sources(found, is_default=not (node_id or all_nodes)), err=True)
    _exit_if_unread(found)


@click.command(cls=Command)
@click.argument("key", required=False)
@click.argument("wanted", metavar="[VERSION]", required=False)
@click.option("--prefix", metavar="TEXT", callback=reject_empty, help="Restore the deleted keys with this prefix.")
@since_option
@click.option("--until", type=PastTimeType(), help="With --prefix: leave the keys that have changed after this time.")
@click.option("--overwrite", is_flag=True, help="With --prefix: also undo edits, back to the values at --since.")
@click.option("--dry-run", is_flag=True, help="Show what would be restored, and write nothing.")
@durability_option
@node_options()
@session_option()
@click.pass_obj
def restore(
    settings: SharedOptions,
    key: str | None,
    wanted: str | None,
    *,
    prefix: str | None,
    since: float | None,
    until: float | None,
    overwrite: bool,
    dry_run: bool,
    durability: str | None,
) -> None:
    """Write an earlier value of a key again, or undo the deletes under a prefix.

    VERSION is from `kv history`. The default is the last value that was replaced or deleted, in the journal of any
    member. This is an ordinary put without a TTL, so the value that it replaces enters the history in turn.

    With --prefix and --since, each key that was deleted since then gets its last value and expiry time back. A key that
    has a value keeps it, unless you pass --overwrite. No key is deleted. The exit code is 6 if a journal could not be
    read, and 7 if a key was left because it was written while the command ran.

    Examples:
      gossip-grpc kv restore users/7/phone
      gossip-grpc kv restore users/7/phone 3fa9c1e
      gossip-grpc kv restore --prefix users/ --since 10m --dry-run
      gossip-grpc kv restore --prefix flags/ --since 2027-01-31 --overwrite
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("Give either a KEY, or --prefix and --since.")
    if prefix is None:
        if since is not None or until is not None or overwrite:
            raise click.UsageError("--since, --until and --overwrite need --prefix.")
        _restore_key(settings, str(key), wanted, durability, dry_run=dry_run)
        return
    if since is None:
        raise click.UsageError("--prefix needs --since, a time just before the mistake, such as --since 10m.")
    if until is not None and until <= since:
        raise click.UsageError("--until must be later than --since.")
    with _connect(settings) as client:
        found = client.kv.changes(prefix, since=since, all_nodes=True)
        _check_sources(found, since)
        warn_if_pattern(prefix, found)
        steps = undo.plan_steps(found, since=since, until=inf if until is None else until, overwrite=overwrite)
        if not dry_run:
            undo.apply_steps(client, steps, durability)
    if settings.json:
        keys = [
            {"key": step.version.key, "version": _short_id(step.version), "outcome": step.outcome} for step in steps
        ]
        show.as_json({"keys": keys, "dry_run": dry_run, **_sources_as_json(found), "session": str(client.session)})
    else:
        _print_steps(steps, found, since, dry_run=dry_run)
    _exit_if_unread(found)
    if any(step.outcome is Outcome.CONFLICT for step in steps):
        raise click.exceptions.Exit(EXIT_CONDITION_FAILED)


def _restore_key(
    settings: SharedOptions, key: str, wanted: str | None, durability: str | None, *, dry_run: bool
) -> None:
    from gossip_grpc.client.operations.history import get_history  # noqa: PLC0415 - imports gRPC

    def select_earlier(page: History) -> Iterator[Version]:
        return (each for each in page if each.state != "current" and not each.is_delete)

    with settings.client() as client:
        if wanted is not None:
            version = _find_version(client, key, wanted)
        else:
            _check_sources(found := _search(client, get_history(key, all_nodes=True), select_earlier, 1))
            if not found:
                advice = ". For several keys, pass --prefix and --since" * key.endswith(("/", "*"))
                fail(f"the history has no earlier value of {key!r}{advice}", code=EXIT_NOT_FOUND)
            version = found[0]
        if not dry_run:
            client.kv.restore(version, durability=durability)
    if settings.json:
        show.as_json({"key": key, "restored": _as_json(version), "dry_run": dry_run, "session": str(client.session)})
    else:
        written = f" at {_format_time(version.written_at)}" if version.written_at else ""
        verb = "would restore" if dry_run else "restored"
        click.echo(f"{verb} version {_short_id(version)}, which {version.node_id} wrote{written}")


@contextmanager
def _connect(settings: SharedOptions) -> Iterator[Client]:
    """Yield a client. An older node blames the port for a method that it lacks, so this adds the likely cause."""
    with settings.client() as client:
        try:
            yield client
        except GossipError as error:
            if error.reason == Reason.NOT_IMPLEMENTED:
                fail(f"the node at {client.address} cannot do this; it may need an upgrade ({error})")
            raise


def _reject_together(options: dict[str, bool]) -> None:
    if len(given := [name for name, is_given in options.items() if is_given]) > 1:
        raise click.UsageError(f"Give either {given[0]} or {given[1]}.")


def _search(
    client: Client, listing: Listing[History], select: Callable[[History], Iterable[Version]], limit: int | None = None
) -> History:
    """Keep the selected versions of each page, and read no further than `limit` of them."""
    from gossip_grpc.client.methods import iter_pages  # noqa: PLC0415 - imports gRPC
    from gossip_grpc.client.operations.history import join_pages  # noqa: PLC0415 - imports gRPC

    def read_pages() -> Iterator[History]:
        left = limit or sys.maxsize
        for (page,) in iter_pages(client, listing):
            versions = tuple(select(page))
            yield replace(page, versions=versions[:left], has_more=len(versions) >= left)
            if (left := left - len(versions)) <= 0:
                return

    return join_pages(read_pages())


def _select_deleted(page: History) -> Iterator[Version]:
    return (each for each in page if each.state == "deleted" and not each.is_delete)


def _short_id(version: Version) -> str:
    """Abbreviate a write ID. Unlike a row number, it is the same at every node, and after further writes."""
    return hashlib.sha256(str(version.dot).encode()).hexdigest()[:7]


def _find_version(client: Client, key: str, wanted: str, node_id: str = "") -> Version:
    from gossip_grpc.client.operations.history import get_history  # noqa: PLC0415 - imports gRPC

    def select(page: History) -> Iterator[Version]:
        return (each for each in page if wanted in (_short_id(each), str(each.dot)))

    _check_sources(matches := _search(client, get_history(key, node_id=node_id, all_nodes=not node_id), select))
    if not matches:
        fail(
            f"the history has no version {wanted!r}; `gossip-grpc kv history KEY --all-nodes` lists them",
            code=EXIT_NOT_FOUND,
        )
    if len(matches) > 1:
        fail(f"{wanted} is ambiguous; give one of {', '.join(str(version.dot) for version in matches)}")
    return matches[0]


def _check_sources(found: History, since: float = 0) -> None:
    """Warn of everything that the result lacks, and exit if no journal was read."""
    problems = [f"{source.node_id} {source.problem}" for source in found.sources if source.problem]
    if len(problems) == len(found.sources) and not found.versions:
        fail(*problems, code=EXIT_UNAVAILABLE)
    for problem in problems:
        warn(problem)
    for source in found.sources:
        for gap in (gap for gap in source.gaps if gap.ended_at >= since):
            period = f"from {_format_time(gap.started_at)} to {_format_time(gap.ended_at)}"
            warn(f"the journal of {source.node_id} may have a gap {period}, because {gap.cause}")


def _exit_if_unread(found: History) -> None:
    if any(source.problem and not source.is_off for source in found.sources):
        raise click.exceptions.Exit(EXIT_INCOMPLETE)


def _sources_as_json(found: History) -> dict[str, Any]:
    return {"sources": list(map(asdict, found.sources)), "is_complete": found.is_complete}


def _describe_sources(found: History, *, is_default: bool) -> str:
    read = [source for source in found.sources if not source.problem] or found.sources
    names = ", ".join(source.node_id for source in read) if len(read) <= _MAX_NAMED_SOURCES else f"{len(read)} nodes"
    start = max(source.started_at or 0 for source in read)
    return (
        f"{show.format_count(len(found), 'version')} from {show.format_cell(names)}"
        + (f", recorded since {_format_time(start)}." if start else ".")
        + "\nThe listing ends at --limit." * found.has_more
        + "\nAdd --all-nodes for the journals of the other members." * is_default
    )


def _print_versions(found: History) -> None:
    rows = (
        (_short_id(each), _format_time(each.written_at), each.node_id, _format_author(each), _format_value(each))
        for each in found
    )
    show.print_table(["version", "written", "node", "client", "value"], rows, cut=True)


def _print_changes(found: History, *, with_values: bool) -> None:
    def cells(version: Version) -> list[str]:
        last = _format_value(version) if with_values else "delete" if version.is_delete else "put"
        row = [show.format_cell(version.key), _short_id(version), _format_time(version.written_at)]
        return [*row, _format_author(version), last]

    columns = ["key", "version", "written", "client", "value" if with_values else "write"]
    show.print_table(columns, map(cells, found), cut=with_values)


def _print_deleted(found: History, *, with_values: bool) -> None:
    rows = (
        [show.format_cell(each.key), _short_id(each), _format_time(each.ended_at), _format_content(each)]
        for each in found
    )
    show.print_table(
        ["key", "version", "deleted", *["value"] * with_values],
        (row[: 3 + with_values] for row in rows),
        cut=with_values,
    )


def _print_steps(steps: Sequence[Step], found: History, since: float, *, dry_run: bool) -> None:
    """List every key in a dry run, and otherwise those that need the user's attention."""
    shown = [step for step in steps if dry_run or step.outcome not in (Outcome.RESTORED, Outcome.CREATED)]

    def cells(step: Step) -> list[str]:
        action = _SKIPPED[step.outcome][0] if step.outcome in _SKIPPED else "overwrite" if step.expected else "restore"
        return [
            show.format_cell(step.version.key),
            _short_id(step.version),
            _format_time(step.version.written_at),
            action,
        ]

    if shown:
        show.print_table(["key", "version", "written", "action"], map(cells, shown))
    counts = Counter(step.outcome for step in steps)
    verb = "would be restored" if dry_run else "restored"
    click.echo(f"{show.format_count(counts[Outcome.RESTORED], 'key')} {verb} (changes since {_format_time(since)})")
    for outcome, (_, reason) in _SKIPPED.items():
        if counts[outcome]:
            click.echo(f"not restored: {show.format_count(counts[outcome], 'key')} {reason}")
    if (start := min((source.started_at for source in found.sources if source.started_at), default=0)) > since:
        warn(f"the history begins only at {_format_time(start)}")


def _print_displaced(found: History, *, with_values: bool) -> None:
    def cells(version: Version) -> list[str]:
        writer = "" if version.replaced_by is None else version.replaced_by.origin.node_id
        ending = f"deleted at {writer}" if version.state == "deleted" and writer else writer or "deleted"
        row = [show.format_cell(version.key), _short_id(version)]
        row += [_format_time(version.written_at)] * has_time + [version.node_id] * has_node + [ending]
        return row + [_format_content(version)] * with_values

    has_node = len(found.sources) > 1
    has_time = not (with_values and sys.stdout.isatty())  # 80 columns would leave no room for the value
    columns = ["key", "version", *["written"] * has_time, *["node"] * has_node, "displaced by"]
    show.print_table(columns + ["value"] * with_values, map(cells, found), cut=with_values)


def _print_value(version: Version, *, as_json: bool) -> None:
    if as_json:
        show.as_json(_as_json(version))
    elif version.value is None:
        fail("this version is a delete, and has no value", code=EXIT_NOT_FOUND)
    else:
        show.print_raw(version.value.encode() + b"\n" if isinstance(version.value, str) else version.value)


def _format_content(version: Version) -> str:
    return "(deleted)" if version.value is None else show.format_cell(version.value)


def _format_value(version: Version) -> str:
    """Format a value, with an end that no other row of the table shows."""
    has_no_successor = version.replaced_by is None and version.state != "current" and not version.is_delete
    return f"(since {version.state}) " * has_no_successor + _format_content(version)


def _format_author(version: Version) -> str:
    """Name the client by the most telling field. The JSON output has all of them."""
    author = version.author
    return "" if author is None else show.format_cell(author.credential or author.name or author.host)


def _format_time(unix_time: float | None) -> str:
    return "" if unix_time is None else f"{datetime.fromtimestamp(unix_time).astimezone():%Y-%m-%d %H:%M:%S}"


def _as_json(version: Version) -> dict[str, Any]:
    return {
        "key": version.key,
        "version": _short_id(version),
        "value": None if version.value is None else show.value_as_json(version.value),
        "is_delete": version.is_delete,
        "state": version.state.value,
        "written_at": version.written_at,
        "written_by": version.node_id,
        "author": None if version.author is None else asdict(version.author),
        "clock": version.clock,
        "dot": show.dot_as_json(version.dot),
        "replaced_by": None if version.replaced_by is None else show.dot_as_json(version.replaced_by),
        "ended_at": version.ended_at,
        "expires_at": version.expires_at,
        "node_bound": version.node_bound,
    }
