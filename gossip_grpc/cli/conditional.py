"""`gossip-grpc kv create`, `apply` and `edit`: writes that do not overwrite an unseen change."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from typing import IO, TYPE_CHECKING

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.base import DURATION, Command, SharedOptions, durability_option, node_options, session_option
from gossip_grpc.cli.values import read_content
from gossip_grpc.errors import GossipError
from gossip_grpc.platforms.children import DEFAULT_EDITOR, quote_argument

if TYPE_CHECKING:
    from gossip_grpc.client import Applied, Client, Entry

MIN_KEPT_TTL = 0.001
"""Seconds for which an edited value lives if its TTL ends just then."""


@click.command(cls=Command)
@click.argument("key")
@click.argument("value", required=False)
@click.option("--file", type=click.File("rb"), metavar="PATH", help="Write the content of a file, as bytes.")
@click.option("--ttl", type=DURATION, help="Expire the key after this TTL, such as 30s, 5m, 12h or 7d.")
@durability_option
@node_options()
@session_option()
@click.pass_obj
def create(
    settings: SharedOptions,
    key: str,
    value: str | None,
    file: IO[bytes] | None,
    ttl: float | None,
    durability: str | None,
) -> None:
    """Write a key only if it has no value.

    The exit code is 7 if the key has one. This is no lock: two sites, or the two sides of a partition, can both create
    the key, and the later write wins.

    Examples:
      gossip-grpc kv create logins/ann 7f3a
    """
    content = read_content(value, file, "VALUE")
    with settings.client() as client:
        _report_writes(settings, client, client.kv.create(key, content, ttl=ttl or None, durability=durability))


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
    durability: str | None,
) -> None:
    """Check conditions, and then write and delete keys together.

    Each option may be repeated, for up to 100 changes. If a condition fails, nothing changes, and the exit code is 7.

    One member checks the conditions of a whole site. This is no lock: two commands can both succeed at different sites,
    during a partition, or when that member crashes, and `kv put` ignores conditions. The later write then wins.

    Examples:
      gossip-grpc kv apply --if stock/7 n1/1798737600000:42 --put stock/7 11
      gossip-grpc kv apply --if-absent bo --put bo 7f3a --delete bob
    """
    if not (puts or deletes):
        raise click.UsageError("Give at least one --put or --delete.")
    conditions: dict[str, str | None] = {**dict(expected), **dict.fromkeys(absent)}
    if len(conditions) < len(expected) + len(absent):
        raise click.UsageError("Give only one condition for each key.")
    with settings.client() as client:
        applied = client.kv.apply(conditions=conditions, put=puts, delete=deletes, durability=durability)
        _report_writes(settings, client, applied)


@click.command(cls=Command)
@click.argument("key")
@durability_option
@node_options()
@session_option()
@click.pass_obj
def edit(settings: SharedOptions, key: str, durability: str | None) -> None:
    """Edit the value of a key in $VISUAL or $EDITOR, or create the key.

    If another client changes the key meanwhile, nothing is written, the exit code is 7, and your version stays in a
    file. The key keeps its expiry time. This is no lock, and has the limits of `kv apply`.

    Examples:
      gossip-grpc kv edit config/app.json
    """
    from gossip_grpc.client.results import Item  # noqa: PLC0415 - see the docstring of base.py

    with settings.client() as client:
        entry = client.kv.get(key, default=None)
        if entry is not None and entry.node_bound:
            raise click.UsageError(f"{key!r} is bound to a node, so only its writer can keep it. Use `kv put`.")
        folder = Path(tempfile.mkdtemp(prefix="gossip-grpc-edit-"))  # private, because the value may be a secret
        path = folder / f"value{_find_suffix(key)}"
        try:
            value = _edit_value(path, entry)
        except click.ClickException:
            shutil.rmtree(folder)
            raise
        if value == ("" if entry is None else entry.value):
            click.echo("the value is unchanged, so nothing was written", err=True)
        else:
            ttl = (
                None if entry is None or entry.expires_at is None else max(entry.expires_at - time.time(), MIN_KEPT_TTL)
            )
            try:
                applied = client.kv.apply(conditions={key: entry}, put=[Item(key, value, ttl)], durability=durability)
            except GossipError:
                click.echo(f"Your version is in {path}", err=True)
                raise
            _report_writes(settings, client, applied)
        shutil.rmtree(folder)


def _find_suffix(key: str) -> str:
    """Return the key's file extension, by which editors choose their syntax."""
    _, dot, suffix = key.rpartition(".")
    return f".{suffix}" if dot and suffix.isascii() and suffix.isalnum() and len(suffix) <= 10 else ""


def _edit_value(path: Path, entry: Entry | None) -> str | bytes:
    """Let the user edit a value in a file, and return the result, of the same type."""
    before = "" if entry is None else entry.value
    path.write_bytes(before.encode() if isinstance(before, str) else before)
    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR") or DEFAULT_EDITOR
    quoted = quote_argument(str(path))
    # The variable is a command line, such as `code --wait`, as it is for git.
    if code := subprocess.run(f"{editor} {quoted}", shell=True, check=False).returncode:  # noqa: S602
        raise click.UsageError(f"The editor {editor!r} has exited with {code}, so nothing was written. Check $EDITOR.")
    try:
        raw = path.read_bytes()
    except OSError as error:
        raise click.UsageError(f"The edited file cannot be read, so nothing was written: {error.strerror}.") from error
    if isinstance(before, bytes):
        return raw
    try:
        text = raw.decode("utf-8" if before.startswith("\ufeff") else "utf-8-sig")
    except UnicodeDecodeError as error:
        raise GossipError(f"the file is not UTF-8, so nothing was written. Your version is in {path}") from error
    # Most editors end the last line.
    return text if before.endswith("\n") else text.removesuffix("\n").removesuffix("\r" * text.endswith("\r\n"))


def _report_writes(settings: SharedOptions, client: Client, applied: Applied) -> None:
    if settings.json:
        dots = {key: show.dot_as_json(dot) for key, dot in applied.dots.items()}
        show.as_json({"clock": applied.session.clock, "dots": dots, "session": str(client.session)})
