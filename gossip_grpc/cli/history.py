"""`gossip-grpc kv history` and `kv restore`: the earlier values of keys."""

from __future__ import annotations

import hashlib
import sys
import time
from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.base import (
    DURATION,
    EXIT_INCOMPLETE,
    EXIT_NOT_FOUND,
    EXIT_UNAVAILABLE,
    Command,
    SharedOptions,
    durability_option,
    fail,
    node_options,
    session_option,
    warn,
)

if TYPE_CHECKING:
    from gossip_grpc.client import History, Version

_MAX_NAMED_SOURCES = 5
"""The most nodes that the summary below a table names."""


@click.command(cls=Command)
@click.argument("key", required=False)
@click.option("--version", "wanted", metavar="VERSION", help="Print only the value of this version, in full.")
@click.option("--displaced", is_flag=True, help="List the node's own writes that another node has replaced.")
@click.option("--values", is_flag=True, help="With --displaced: also show the values.")
@click.option("--since", type=DURATION, help="With --displaced: only those of this recent period, such as 2h or 3d.")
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
    displaced: bool,
    values: bool,
    since: float | None,
    node_id: str,
    all_nodes: bool,
) -> None:
    """List the versions of a key, or the writes that another node has replaced.

    A node keeps a history only for the prefixes in its setting history_prefixes. Each node has its own journal, and
    only the node that accepted a write knows its client. So use --all-nodes if one address leads to several nodes.

    With --displaced, KEY is an optional prefix. The list has the writes that lost in a partition, and also those that
    were overwritten deliberately.

    A journal that has gaps or cannot be read causes a warning. The exit code is 6 if some journals could not be read,
    and 3 if none could.

    Examples:
      gossip-grpc kv history users/7/phone --all-nodes
      gossip-grpc kv history users/7/photo --version 3fa9c1e > photo.png
      gossip-grpc kv history --displaced
      gossip-grpc kv history --displaced users/ --values --since 3d --all-nodes
    """
    if node_id and all_nodes:
        raise click.UsageError("Give either --node or --all-nodes.")
    if displaced and wanted is not None:
        raise click.UsageError("Give either --version or --displaced.")
    if not displaced and (key is None or since is not None):
        raise click.UsageError("Give a KEY, or --displaced." if key is None else "--since needs --displaced.")
    with settings.client() as client:
        if displaced:
            start = None if since is None else max(time.time() - since, 0)
            found = client.kv.displaced(key or "", values=values, since=start, node_id=node_id, all_nodes=all_nodes)
        else:
            # An earlier call may have reached another node, so a version is looked for everywhere.
            is_everywhere = all_nodes or (wanted is not None and not node_id)
            found = client.kv.history(str(key), node_id=node_id, all_nodes=is_everywhere)
    _check_sources(found)
    if wanted is not None:
        _print_value(_find_version(found, wanted), as_json=settings.json)
    elif settings.json:
        sources = list(map(asdict, found.sources))
        show.as_json({"versions": list(map(_as_json, found)), "sources": sources, "is_complete": found.is_complete})
    else:
        if displaced:
            _print_displaced(found, with_values=values)
        else:
            _print_versions(found)
        click.echo(_describe_sources(found, is_default=not (node_id or all_nodes)), err=True)
    if wanted is None and any(source.problem and not source.is_off for source in found.sources):
        raise click.exceptions.Exit(EXIT_INCOMPLETE)


@click.command(cls=Command)
@click.argument("key")
@click.argument("wanted", metavar="[VERSION]", required=False)
@durability_option
@node_options()
@session_option()
@click.pass_obj
def restore(settings: SharedOptions, key: str, wanted: str | None, durability: str | None) -> None:
    """Write an earlier value of a key again.

    VERSION is from `kv history`. The default is the last value that was replaced or deleted, in the journal of any
    member. This is an ordinary put without a TTL, so the value that it replaces enters the history in turn.

    Examples:
      gossip-grpc kv restore users/7/phone
      gossip-grpc kv restore users/7/phone 3fa9c1e
    """
    with settings.client() as client:
        found = client.kv.history(key, all_nodes=True)
        _check_sources(found)
        if wanted is not None:
            version = _find_version(found, wanted)
        elif earlier := [each for each in found if each.state != "current" and not each.is_delete]:
            version = earlier[0]
        else:
            fail(f"the history has no earlier value of {key!r}", code=EXIT_NOT_FOUND)
        client.kv.restore(version, durability=durability)
    if settings.json:
        show.as_json({"key": key, "restored": _as_json(version), "session": str(client.session)})
    else:
        written = f" at {_format_time(version.written_at)}" if version.written_at else ""
        click.echo(f"restored version {_short_id(version)}, which {version.node_id} wrote{written}")


def _short_id(version: Version) -> str:
    """Abbreviate a write ID. Unlike a row number, it is the same at every node, and after further writes."""
    return hashlib.sha256(str(version.dot).encode()).hexdigest()[:7]


def _find_version(found: History, wanted: str) -> Version:
    matches = [version for version in found if wanted in (_short_id(version), str(version.dot))]
    if not matches:
        fail(
            f"the history has no version {wanted!r}; `gossip-grpc kv history KEY --all-nodes` lists them",
            code=EXIT_NOT_FOUND,
        )
    if len(matches) > 1:
        fail(f"{wanted} is ambiguous; give one of {', '.join(str(version.dot) for version in matches)}")
    return matches[0]


def _check_sources(found: History) -> None:
    """Warn of everything that the result lacks, and exit if no journal was read."""
    problems = [f"{source.node_id} {source.problem}" for source in found.sources if source.problem]
    if len(problems) == len(found.sources) and not found.versions:
        fail(*problems, code=EXIT_UNAVAILABLE)
    for problem in problems:
        warn(problem)
    for source in found.sources:
        for gap in source.gaps:
            period = f"from {_format_time(gap.started_at)} to {_format_time(gap.ended_at)}"
            warn(f"the journal of {source.node_id} may have a gap {period}, because {gap.cause}")


def _describe_sources(found: History, *, is_default: bool) -> str:
    read = [source for source in found.sources if not source.problem] or found.sources
    names = ", ".join(source.node_id for source in read) if len(read) <= _MAX_NAMED_SOURCES else f"{len(read)} nodes"
    start = max(source.started_at or 0 for source in read)
    return (
        f"{show.format_count(len(found), 'version')} from {show.format_cell(names)}"
        + (f", recorded since {_format_time(start)}." if start else ".")
        + "\nAdd --all-nodes for the journals of the other members." * is_default
    )


def _print_versions(found: History) -> None:
    rows = (
        (_short_id(each), _format_time(each.written_at), each.node_id, _format_author(each), _format_value(each))
        for each in found
    )
    show.print_table(["version", "written", "node", "client", "value"], rows, cut=True)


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
    }
