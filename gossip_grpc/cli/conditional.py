"""`gossip-grpc kv create`, `apply` and `edit`: writes that do not overwrite an unseen change."""

from typing import IO

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.editor import edit_value
from gossip_grpc.cli.exits import EXIT_CONDITION_FAILED
from gossip_grpc.cli.options import SharedOptions, durability_option, node_options, session_option
from gossip_grpc.cli.parameter_types import DURATION
from gossip_grpc.cli.values import read_content
from gossip_grpc.errors import ConditionFailedError
lazy from gossip_grpc.client import Applied, Client
lazy from gossip_grpc.client.results import Item


@click.command(cls=Command)
@click.argument("key")
@click.argument("value", required=False)
@click.option("--file", type=click.File("rb"), metavar="PATH", help="Write the content of a file, as bytes.")
@click.option("--ttl", type=DURATION, help="Expire the key after this TTL, such as 30s, 5m, 12h or 7d.")
@click.option("--quiet", is_flag=True, help="Print no error if the key has a value. The exit code is still 7.")
@durability_option
@node_options()
@session_option()
@click.pass_obj
def create(
    settings: SharedOptions,
    key: str,
    value: str | None,
    file: IO[bytes] | None,
    *,
    ttl: float | None,
    quiet: bool,
    durability: str | None,
) -> None:
    """Write a key only if it has no value.

    The exit code is 7 if the key has one. A cluster of several nodes needs --initial-voters.

    Examples:
      gossip-grpc kv create logins/ann 7f3a
    """
    content = read_content(value, file, "VALUE")
    with settings.client() as client:
        put = [Item(key, content, ttl or None)]
        try:
            applied = client.kv.apply(conditions={key: None}, put=put, durability=durability)
        except ConditionFailedError:
            if quiet:
                raise click.exceptions.Exit(EXIT_CONDITION_FAILED) from None
            raise
        _report_writes(settings, client, applied)


@click.command(cls=Command)
@click.option(
    "--if",
    "expected",
    nargs=2,
    multiple=True,
    metavar="KEY WRITE_ID",
    help="Require that KEY still has this write, as `kv get --details` shows it.",
)
@click.option("--if-absent", "absent", multiple=True, metavar="KEY", help="Require that KEY has no value.")
@click.option("--put", "puts", nargs=2, multiple=True, metavar="KEY VALUE", help="Write KEY, as text.")
@click.option("--delete", "deletes", multiple=True, metavar="KEY", help="Delete KEY.")
@click.option("--ttl", type=DURATION, help="Expire the written keys after this TTL, such as 30s, 5m, 12h or 7d.")
@click.option("--keep-expiry", is_flag=True, help="Keep the expiry time of each written key that has one.")
@durability_option
@node_options()
@session_option()
@click.pass_obj
def apply(
    settings: SharedOptions,
    expected: tuple[tuple[str, str], ...],
    absent: tuple[str, ...],
    puts: tuple[tuple[str, str], ...],
    deletes: tuple[str, ...],
    *,
    ttl: float | None,
    keep_expiry: bool,
    durability: str | None,
) -> None:
    """Check conditions, and then write and delete keys together.

    Each option may be repeated, for up to 100 changes. If a condition fails, nothing changes, and the exit code is 7.
    As with `kv put`, a written key never expires, unless you pass --ttl or --keep-expiry.

    A majority of the site's voters confirms the outcome. `kv put` ignores conditions, so do not mix the two on one key.

    Examples:
      gossip-grpc kv apply --if stock/7 n1/1798737600000:42 --put stock/7 11
      gossip-grpc kv apply --if-absent bo --put bo 7f3a --delete bob
      gossip-grpc kv apply --if-absent seat/7 --put seat/7 ann --ttl 10m
    """
    if ttl and keep_expiry:
        raise click.UsageError("Give either --ttl or --keep-expiry.")
    if not (puts or deletes):
        raise click.UsageError("Give at least one --put or --delete.")
    conditions: dict[str, str | None] = {**dict(expected), **dict.fromkeys(absent)}
    if len(conditions) < len(expected) + len(absent):
        raise click.UsageError("Give only one condition for each key.")
    with settings.client() as client:
        items = [Item(key, value, ttl) for key, value in puts]
        applied = client.kv.apply(
            conditions=conditions, put=items, delete=deletes, keep_expiry=keep_expiry, durability=durability
        )
        _report_writes(settings, client, applied)


@click.command(cls=Command)
@click.argument("key")
@click.option("--exact", is_flag=True, help="Keep a final newline, even if the value had none.")
@durability_option
@node_options()
@session_option()
@click.pass_obj
def edit(settings: SharedOptions, key: str, exact: bool, durability: str | None) -> None:
    """Edit the value of a key in $VISUAL or $EDITOR, or create the key.

    If another client changes the key meanwhile, nothing is written, the exit code is 7, and your version stays in a
    file. The key keeps its expiry time. In a cluster without voters, the command prints how to write that file.

    Most editors end the last line. That newline is removed if the value had none, unless you pass --exact.

    Examples:
      gossip-grpc kv edit config/app.json
    """
    with settings.client() as client:
        entry = client.kv.get(key, default=None)
        if entry is not None and entry.node_bound:
            raise click.UsageError(f"{key!r} is bound to a node, so only its writer can keep it. Use `kv put`.")
        before = "" if entry is None else entry.value
        with edit_value(key, before, is_exact=exact) as value:
            if value == before:
                click.echo("the value is unchanged, so nothing was written", err=True)
                return
            item = Item(key, value, flags=0 if entry is None else entry.flags)
            applied = client.kv.apply(conditions={key: entry}, put=[item], keep_expiry=True, durability=durability)
        _report_writes(settings, client, applied)


def _report_writes(settings: SharedOptions, client: Client, applied: Applied) -> None:
    if settings.json:
        dots = {key: show.dot_as_json(dot) for key, dot in applied.dots.items()}
        show.as_json({"clock": applied.session.clock, "dots": dots, "session": str(client.session)})
