"""The commands of `gossip-grpc service` that show instances: `overview`, `list`, `resolve` and `watch`."""

import json
from collections import Counter
from dataclasses import asdict
from typing import NamedTuple

import click

from gossip_grpc.cli import show, watching
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_NOT_FOUND, fail, warn
from gossip_grpc.cli.instance_lists import complete_instances, follow_listing
from gossip_grpc.cli.long_running import long_running
from gossip_grpc.cli.maintenance import format_age
from gossip_grpc.cli.options import SharedOptions, node_options, session_option
from gossip_grpc.cli.parameter_types import EMPTY_ARGUMENT
from gossip_grpc.common import parsing
from gossip_grpc.common.instance_lists import DEFAULT_WEIGHT, is_plain_tag
lazy from gossip_grpc.client import Instance

_COLUMNS = ("service", "instance", "health", "tags", "node", "zone", "cause")

_COLORS = show.STYLES | {"gone": "red"}


def parse_tags(_: click.Context, __: click.Parameter, given: tuple[str, ...]) -> tuple[str, ...]:
    """Split lists such as `v2,team=web`. Any other text is one tag, such as `middlewares=auth,gzip`."""
    tags = []
    for text in given:
        if not (items := parsing.split_list(text)):
            raise click.BadParameter(EMPTY_ARGUMENT)
        pairs = ["=" in item for item in items]
        has_options = any(pairs) and " " in text.replace(", ", ",").strip()
        tags += items if all(map(is_plain_tag, items)) and pairs == sorted(pairs) and not has_options else [text]
    return tuple(tags)


@click.command(cls=Command)
@node_options()
@session_option()
@click.pass_obj
def overview(settings: SharedOptions) -> None:
    """Show one row for each service, with the unhealthy services first.

    The permanent registrations of a node that is down count as unhealthy, and the instances at a site that the node
    cannot reach as unreachable.

    Examples:
      gossip-grpc service overview
      gossip-grpc service overview --output json
    """
    with settings.client() as client:
        by_name: dict[str, list[Instance]] = {}
        for instance in client.instances(include_unreachable=True):
            by_name.setdefault(instance.service.lower(), []).append(instance)
    found = [_summarize_service(instances[0].service, instances) for instances in by_name.values()]
    found.sort(key=lambda one: (one.healthy > 0, -one.unhealthy - one.unreachable, -one.warning, one.service.lower()))
    if settings.json:
        show.as_json_array(one._asdict() for one in found)
    else:
        show.print_table(("service", "health", "instances", "cause"), map(_summary_row, found), cut=True)


class _ServiceSummary(NamedTuple):
    """The instances of a service, counted by health.

    Attributes:
        warning: those of the healthy ones that have a warning.
        cause: describes the first one that has a problem.
    """

    service: str
    instances: int
    healthy: int
    unhealthy: int
    draining: int
    unreachable: int
    maintenance: int
    warning: int
    cause: str


def _summarize_service(name: str, found: list[Instance]) -> _ServiceSummary:
    counts = Counter(str(instance.health) for instance in found)
    problems = ("unhealthy", "unreachable", "warning", "maintenance")
    failing = (instance for state in problems for instance in found if _describe_health(instance) == state)
    cause = next((f"{instance}: {_describe_cause(instance)}" for instance in failing), "")
    states = ("healthy", "unhealthy", "draining", "unreachable", "maintenance")
    warning = sum(instance.has_warning for instance in found)
    return _ServiceSummary(name, len(found), **{state: counts[state] for state in states}, warning=warning, cause=cause)


def _describe_health(instance: Instance) -> str:
    return "warning" if instance.has_warning else instance.health


def _describe_cause(instance: Instance) -> str:
    if (found := instance.maintenance) is None:
        return instance.cause
    return f"{found.reason} ({f'{found}, ' if found.node_id else ''}for {format_age(found)})"


def _summary_row(summary: _ServiceSummary) -> tuple[str, ...]:
    states = summary._asdict()
    health = next(
        (state for state in ("unhealthy", "unreachable", "warning", "healthy", "maintenance") if states[state]),
        "draining",
    )
    others = "".join(f", {states[state]} {state}" for state in ("unreachable", "draining") if states[state])
    others += f", {summary.maintenance} in maintenance" if summary.maintenance else ""
    others += f", {summary.warning} with a warning" if summary.warning else ""
    counts = f"{summary.healthy} of {summary.instances} healthy{others}"
    return summary.service, health, counts, show.format_cell(summary.cause)


@click.command(cls=Command, name="list")
@click.argument("name", required=False)
@node_options()
@session_option()
@click.pass_obj
def list_(settings: SharedOptions, name: str | None) -> None:
    """List the instances of a service, or of all services, with their health.

    That includes the permanent registrations of a node that is down. `service check list` shows every check, and so
    does the field `registrations` in JSON.

    Examples:
      gossip-grpc service list
      gossip-grpc service list web --output json | jq -r '.[].address'
    """
    with settings.client() as client:
        found = client.instances(name, include_registrations=True)
        if settings.json:
            show.as_json_array(map(asdict, found))
        else:
            _print_instances(list(found))


@click.command(cls=Command)
@click.argument("name")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    callback=parse_tags,
    metavar="TAG",
    help="Only instances with this tag. May be repeated.",
)
@node_options()
@session_option()
@click.pass_obj
def resolve(settings: SharedOptions, name: str, tags: tuple[str, ...]) -> None:
    """Print the address and port of each healthy instance, nearest first. Exit code 1 if there is none.

    Examples:
      gossip-grpc service resolve web
      gossip-grpc service resolve web --tag v2 | head -1
    """
    with settings.client() as client:
        found = client.resolve(name, tags=tags)
        complete_instances(client, found, name, tags=tags)
    if getattr(found, "returning", 0):
        warn("the nodes have just restarted, and further instances may return within 10 seconds")
    if settings.json:
        show.as_json_array(map(asdict, found))
    elif not found:
        fail(f"there is no healthy instance of {name}", code=EXIT_NOT_FOUND)
    else:
        click.echo("\n".join(map(str, found)))


@click.command(cls=Command)
@click.argument("name", required=False)
@node_options()
@session_option()
@click.pass_obj
@long_running()
def watch(settings: SharedOptions, name: str | None) -> None:
    """Print the instances of a service, or of all services, and then every change, until Ctrl-C.

    In JSON, each change prints one line with an array of all instances.

    Examples:
      gossip-grpc service watch web
    """
    before: dict[tuple[str, str], Instance] = {}
    problem = ""
    with settings.client() as client:
        for found in follow_listing(client, name):
            if found.sync is not None and found.sync.problem != problem:
                problem = found.sync.problem
                click.echo(f"Warning: the node {problem}" if problem else "The node is in sync again", err=True)
            if settings.json:
                click.echo(json.dumps([asdict(instance) for instance in found]))
                continue
            now = {(instance.service.lower(), str(instance)): instance for instance in found}
            for key in sorted(before.keys() | now.keys()):
                if now.get(key) != before.get(key):
                    _print_change(now.get(key) or before[key], "gone" if key not in now else _describe_health(now[key]))
            before = now


def _print_change(instance: Instance, word: str) -> None:
    styled = click.style(f"{word:9}", fg=_COLORS.get(word))
    more = "  ".join(filter(None, (" ".join(instance.tags), instance.cause)))
    click.echo(f"{watching.format_time(None)}  {styled}  {instance.service}  {instance}  {more}".rstrip())


def _print_instances(found: list[Instance]) -> None:
    """Print a table, with the optional columns that any instance uses. They follow the usual ones."""
    optional = {
        "weight": [str(one.weight) for one in found] if any(one.weight != DEFAULT_WEIGHT for one in found) else [],
        "id": [one.id for one in found],
        "metadata": [" ".join(map("=".join, one.metadata.items())) for one in found],
        "registrations": list(map(_count_registrations, found)),
    }
    used = {name: list(map(show.format_cell, cells)) for name, cells in optional.items() if any(cells)}
    rows = ((*_instance_row(one), *cells) for one, *cells in zip(found, *used.values(), strict=True))
    show.print_table((*_COLUMNS, *used), rows)


def _count_registrations(instance: Instance) -> str:
    """One failed registration does not show in the health of an instance that has others."""
    healthy = sum(one.health == "healthy" for one in instance.registrations)
    return f"{healthy} of {len(instance.registrations)} healthy" if len(instance.registrations) > 1 else ""


def _instance_row(instance: Instance) -> tuple[str, ...]:
    return (
        instance.service,
        str(instance),
        _describe_health(instance),
        " ".join(instance.tags),
        f"{instance.node_id} (external)" if instance.is_external else instance.node_id,
        show.format_cell(instance.zone),
        show.format_cell(_describe_cause(instance)),
    )
