"""`gossip-grpc service check`: the results of all health checks, and the checks of a machine."""

import tomllib
from collections.abc import Iterator
from dataclasses import asdict, fields, replace
from typing import Any

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import CommandGroup
from gossip_grpc.cli.exits import EXIT_NOT_FOUND, fail
from gossip_grpc.cli.options import SharedOptions, node_options, session_option
from gossip_grpc.cli.parameter_types import DURATION, EMPTY_ARGUMENT
from gossip_grpc.common import parsing
lazy from gossip_grpc.client import Check, CheckResult, CheckStatus, Client

_DURATIONS = "interval", "timeout", "heartbeat", "deregister_after"

_STATUS_RANKS = {"passing": 2, "warning": 1}


class CheckType(click.ParamType["Check"]):
    """A health check: its URL, or a table with the keys of a check in the services file."""

    name = "check"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Check:
        if not value:
            self.fail(EMPTY_ARGUMENT, param, ctx)
        if not value.lstrip().startswith("{"):
            return Check(value)
        try:
            table = tomllib.loads(f"check = {value}")["check"]
        except tomllib.TOMLDecodeError as error:  # the text is not repeated, because a header may be a secret
            self.fail(f'{error.msg}; expected a table such as {{target = "tcp://", interval = "1s"}}', param, ctx)
        if "command" in table:
            self.fail("only a services file may have a command", param, ctx)
        known = {one.name for one in fields(Check)}
        for name in sorted(table.keys() - known):
            self.fail(parsing.unknown_name_message(name, known), param, ctx)
        durations = {name: DURATION.convert(str(table[name]), param, ctx) for name in _DURATIONS if name in table}
        return Check(**table | durations)


CHECK = CheckType()


@click.group(cls=CommandGroup)
@node_options(hidden=True)
def check() -> None:
    """Show the results of health checks, and manage the checks of a machine.

    A check of a machine, such as one of its free disk space, applies to all permanent registrations of its node.
    """


@check.command()
@click.argument("check_id", metavar="ID")
@click.option("--check", "probe", type=CHECK, help="The check that the node runs, as in `service register`.")
@click.option("--heartbeat", type=DURATION, help="Passing for this long after `service heartbeat --check-id ID`.")
@node_options()
@click.pass_obj
def register(settings: SharedOptions, check_id: str, probe: Check | None, heartbeat: float | None) -> None:
    """Add or replace a check of the called node's machine.

    Examples:
      gossip-grpc service check register proxy --check tcp://:3128
      gossip-grpc service check register disk --heartbeat 5m
    """
    if (probe is None) == (heartbeat is None):
        raise click.UsageError("give either --check or --heartbeat")
    with settings.client() as client:
        client.register_machine_check(replace(probe or Check(heartbeat=heartbeat or 0.0), id=check_id))
    if settings.json:
        show.as_json({"id": check_id})
    else:
        click.echo(f"registered the check {show.format_cell(check_id)} of the node's machine")


@check.command()
@click.argument("check_id", metavar="ID")
@node_options()
@click.pass_obj
def deregister(settings: SharedOptions, check_id: str) -> None:
    """Remove a check of the called node's machine. Exit code 1 if it has none with that ID.

    Examples:
      gossip-grpc service check deregister disk
    """
    with settings.client() as client:
        if not client.deregister_machine_check(check_id):
            fail(
                f"the node's machine has no check {check_id!r}; `gossip-grpc service check list` shows all",
                code=EXIT_NOT_FOUND,
            )
    if settings.json:
        show.as_json({"found": True})


@check.command(name="list")
@click.argument("name", required=False)
@node_options()
@session_option()
@click.pass_obj
def list_(settings: SharedOptions, name: str | None) -> None:
    """List the checks of each registration and machine with their output, the failing ones first.

    With NAME, only those of that service and of the machines on which it depends.

    Examples:
      gossip-grpc service check list
      gossip-grpc service check list web --output json
    """
    with settings.client() as client:
        found = sorted(_list_checks(client, name), key=lambda one: _STATUS_RANKS.get(one["status"], 0))
    if settings.json:
        show.as_json_array(found)
        return
    rows = (
        (
            one["service"] or "(machine)",
            one["instance"],
            one["node_id"],
            show.format_cell(one["id"]),
            one["kind"],
            one["status"],
            show.format_cell(one["output"].strip() or (one["notes"] if one["kind"] == "maintenance" else "")),
        )
        for one in found
    )
    show.print_table(("service", "instance", "node", "check", "kind", "status", "output"), rows)


def _list_checks(client: Client, name: str | None) -> Iterator[dict[str, Any]]:
    """A registration that fails although its checks pass gets a row for the cause, such as its node being down."""

    def describe(result: CheckResult, node_id: str, **place: str) -> dict[str, Any]:
        return {"service": "", "instance": "", "registration_id": "", "node_id": node_id} | place | asdict(result)

    machines = list(client.list_machine_checks())
    failing = {one.node_id for one in machines if one.check.status not in _STATUS_RANKS}
    owners = set()
    for instance in client.instances(name, include_registrations=True):
        for one in instance.registrations:
            place = {"service": instance.service, "instance": str(instance), "registration_id": one.id}
            rows = [describe(result, one.node_id, **place) for result in one.checks]
            is_explained = any(row["status"] not in _STATUS_RANKS for row in rows)
            if one.health == "unhealthy" and not (is_explained or (one.is_permanent and one.node_id in failing)):
                rows.append(
                    describe(CheckResult("", "", "node", CheckStatus.CRITICAL, one.cause, ""), one.node_id, **place)
                )
            yield from rows
            owners |= {one.node_id} if one.is_permanent else set()
    yield from (describe(one.check, one.node_id) for one in machines if name is None or one.node_id in owners)
