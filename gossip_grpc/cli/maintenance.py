"""`gossip-grpc service maintenance`: takes instances out of the lookups, and puts them back."""

import time
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import CommandGroup
from gossip_grpc.cli.exits import EXIT_NOT_FOUND, fail, warn
from gossip_grpc.cli.options import SharedOptions, copies_option, node_options, session_option
lazy from gossip_grpc.client import Maintenance


@click.group(cls=CommandGroup)
@node_options(hidden=True)
def maintenance() -> None:
    """Take instances out of every lookup, and put them back.

    The process takes no part in that. Maintenance survives restarts, moves and new registrations.
    """


def _target_options(command: Callable[..., None]) -> Callable[..., None]:
    for decorate in (
        copies_option,
        click.option("--node-id", default="", metavar="NAME", help="All instances on this node's machine."),
        click.option("--host", default="", metavar="HOST", help="Where the instance listens.  [default: this machine]"),
        click.argument("port", type=click.IntRange(0, 65_535), required=False),
        click.argument("name", required=False),
    ):
        command = decorate(command)
    return command


def _parse_target(name: str | None, port: int | None, host: str, node_id: str) -> tuple[dict[str, Any], str]:
    """Return the arguments of the call, and their description."""
    if node_id and name is None and not host:
        return {"node_id": node_id}, f"node {node_id}"
    if node_id or name is None or port is None:
        raise click.UsageError("give either the NAME and PORT of an instance, or --node-id")
    return {"service": name, "port": port, "address": host}, f"{name} at port {port}{f' of {host}' if host else ''}"


@maintenance.command()
@_target_options
@click.option("--reason", required=True, metavar="TEXT", help="Why. Listings and metrics show it.")
@node_options()
@click.pass_obj
def start(settings: SharedOptions, name: str | None, port: int | None, *, host: str, node_id: str, reason: str) -> None:
    """Take the instance of service NAME on PORT, or all on a node's machine, out of the lookups.

    Examples:
      gossip-grpc service maintenance start web 8080 --reason "new disk"
      gossip-grpc service maintenance start --node-id a --reason "kernel update"
    """
    target, described = _parse_target(name, port, host, node_id)
    with settings.client() as client:
        count = client.start_maintenance(**target, reason=reason)
    if settings.json:
        show.as_json({"instances": count})
    else:
        click.echo(f"{described} is in maintenance, which affects {show.format_count(count, 'instance')}")
    if not (count or node_id):
        warn(
            "no such instance is registered now; `gossip-grpc service list` shows the addresses, and --host selects one"
        )


@maintenance.command()
@_target_options
@node_options()
@click.pass_obj
def end(settings: SharedOptions, name: str | None, port: int | None, *, host: str, node_id: str) -> None:
    """Put an instance, or the instances of a node, back into the lookups. Exit code 1 if it was not in maintenance.

    Examples:
      gossip-grpc service maintenance end web 8080
      gossip-grpc service maintenance end --node-id a
    """
    target, described = _parse_target(name, port, host, node_id)
    with settings.client() as client:
        if not client.end_maintenance(**target):
            fail(
                f"{described} has no maintenance of its own; `gossip-grpc service maintenance list` shows all",
                code=EXIT_NOT_FOUND,
            )
    if settings.json:
        show.as_json({"found": True})
    else:
        click.echo(f"the maintenance of {described} has ended")


@maintenance.command(name="list")
@click.argument("name", required=False)
@node_options()
@session_option()
@click.pass_obj
def list_(settings: SharedOptions, name: str | None) -> None:
    """List the instances and nodes in maintenance, including those that are not running.

    Examples:
      gossip-grpc service maintenance list
    """
    with settings.client() as client:
        found = list(client.list_maintenance(name))
    if settings.json:
        show.as_json_array(map(asdict, found))
    else:
        show.print_table(("target", "age", "reason"), ((str(one), format_age(one), one.reason) for one in found))


def format_age(found: Maintenance) -> str:
    """Return for how long a maintenance has lasted."""
    return show.format_duration(max(time.time() - found.started_at, 0.0))
