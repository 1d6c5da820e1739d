"""`gossip-grpc token`: creates, lists and revokes the tokens of an access file."""

import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import CommandGroup
from gossip_grpc.cli.exits import EXIT_NOT_FOUND, fail, warn
from gossip_grpc.cli.key import print_secret
from gossip_grpc.cli.kubernetes import KubernetesRelease
from gossip_grpc.cli.options import SharedOptions, combine_options, output_option
from gossip_grpc.cli.parameter_types import CaseInsensitiveChoice
from gossip_grpc.cli.times import format_time
from gossip_grpc.common import input_files, paths
from gossip_grpc.common.platforms.files import sync_path
from gossip_grpc.common.platforms.locks import try_lock
from gossip_grpc.errors import ConfigError
lazy from gossip_grpc.process.security import access, token_entries
lazy from gossip_grpc.process.security.access import describe_pattern
lazy from gossip_grpc.process.security.token_entries import TokenEntry

_LOCK_TIMEOUT = 10.0
"""Seconds for which a command waits for another one that changes the access file."""

_source_options = combine_options(
    click.option(
        "--access-file",
        metavar="FILE",
        envvar="GOSSIP_ACCESS_FILE",
        default="access.toml",
        show_default=True,
        help="The access file.",
    ),
    click.option(
        "--kubernetes",
        metavar="[NAMESPACE/]NODES",
        help="Use the access file of the Helm release with this StatefulSet or DaemonSet, through kubectl.",
    ),
)


@click.group(cls=CommandGroup)
def token() -> None:
    """Create, list and revoke the access tokens of clients.

    A node with --access-file accepts only the clients in that file.
    """


def _check_grants(_: click.Context, option: click.Parameter, given: tuple[str, ...]) -> tuple[str, ...]:
    try:
        warnings = [describe_pattern(str(option.name), text) for text in given]
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    for warning in filter(None, warnings):
        warn(warning)
    return given


@token.command()
@click.option(
    "--role", type=CaseInsensitiveChoice(["read", "write", "admin"]), required=True, help="The client's permissions."
)
@click.option("--name", default="", help="Client name for errors and logs.  [default: a prefix of the hash]")
@click.option(
    "--prefix",
    multiple=True,
    callback=_check_grants,
    metavar="PREFIX",
    help="Allow only names with this prefix, of every type: keys, topics, services and so on; repeatable.",
)
@click.option(
    "--kv",
    multiple=True,
    callback=_check_grants,
    metavar="PREFIX",
    help="Like --prefix, for keys only; '*' is all keys.",
)
@click.option("--counter", multiple=True, callback=_check_grants, metavar="PREFIX", help="Likewise for counters.")
@click.option("--set", multiple=True, callback=_check_grants, metavar="PREFIX", help="Likewise for sets.")
@click.option("--event", multiple=True, callback=_check_grants, metavar="PREFIX", help="Likewise for topics.")
@click.option(
    "--service",
    multiple=True,
    callback=_check_grants,
    metavar="NAME",
    help="Allow this service, or with 'NAME*' all that begin with NAME; repeatable.",
)
@click.option("--query", multiple=True, callback=_check_grants, metavar="PREFIX", help="Likewise for asking queries.")
@click.option(
    "--respond",
    multiple=True,
    callback=_check_grants,
    metavar="PREFIX",
    help="Likewise for responding to queries.",
)
@click.option(
    "--access-file",
    metavar="FILE",
    envvar="GOSSIP_ACCESS_FILE",
    default="access.toml",
    show_default=True,
    help="The file to add the client to; created if missing.",
)
@click.option(
    "--kubernetes",
    metavar="[NAMESPACE/]NODES",
    help="Add the client to the Helm release with this StatefulSet or DaemonSet, using kubectl. The token is stored in "
    "the Secret NAME-gossip instead of being printed.",
)
@click.option("--secret", metavar="NAME", help="With --kubernetes: the Secret for the token.  [default: NAME-gossip]")
def new(
    role: str,
    name: str,
    access_file: str,
    kubernetes: str | None,
    secret: str | None,
    prefix: tuple[str, ...],
    **kinds: tuple[str, ...],
) -> None:
    """Print a new token, and add its client to the access file.

    The access file stores only a hash, so the token is shown only once. Copy the file to all nodes, which reload it
    within seconds. Older tokens of the same name stay valid until you run `token revoke`.

    Roles: read can see data and members. write can also change data. admin can also stop nodes, remove members, set
    tags and take backups.

    Examples:
      gossip-grpc token new --role write --service web --kv flags/ > web.token
      gossip-grpc node --cluster-key-file cluster.key --access-file access.toml
      gossip-grpc kv put flags/banner on --token-file web.token
      gossip-grpc token new --kubernetes gossip-grpc --role read --name ops
    """
    prefixes = {"prefixes": prefix, **kinds}
    if role == access.Role.ADMIN and any(prefixes.values()):
        fail("--prefix cannot be combined with the role admin, which has full access", code=2)
    if kubernetes is not None and not name:
        fail("--kubernetes requires --name, after which the token's Secret is named", code=2)
    if secret is not None and kubernetes is None:
        fail("--secret requires --kubernetes", code=2)
    release = None if kubernetes is None else KubernetesRelease(kubernetes)
    new_token = access.new_token()
    added = access.format_entry(name or access.token_hash(new_token)[:8], new_token, access.Role(role), prefixes)
    added = token_entries.add_creation_time(added)
    if release is not None:
        access_file, before = f"Secret {release.access_secret}", release.access_text
    else:
        before = input_files.read_text(access_file) if paths.exists(Path(access_file)) else ""
    try:
        access.parse_access_file(access_file, f"{before}\n{added}")
    except ConfigError as error:
        fail(*str(error).splitlines(), code=2)
    if release is not None:
        secret = secret or f"{name}-gossip"
        release.store_token(secret, new_token, f"{before}\n{added}" if before else added)
        click.echo(f"stored the token in the Secret {secret}, and its permissions in the {access_file}", err=True)
    else:
        with _lock_file(access_file):
            input_files.append_text(access_file, f"\n{added}" if before else added)
        print_secret(new_token)
        click.echo(f"added the token to {access_file}; copy that file to all nodes", err=True)
    if older := [each for each in token_entries.list_tokens(access_file, before) if each.name == name]:
        source = ["--access-file", access_file] if kubernetes is None else ["--kubernetes", kubernetes]
        command = shlex.join(["gossip-grpc", "token", "revoke", *dict.fromkeys(each.id for each in older), *source])
        warn(f"older tokens stay valid: {_name_tokens(older)}. Once the client uses the new one, run: {command}")


@token.command("list")
@_source_options
@output_option()
@click.pass_obj
def list_tokens(settings: SharedOptions, access_file: str, kubernetes: str | None) -> None:
    """List the valid tokens, in the order in which they were added.

    A token's ID is the start of its SHA-256 hash. Clients with certificates are not listed.

    Examples:
      gossip-grpc token list --access-file /etc/gossip-grpc/access.toml
      gossip-grpc token list --kubernetes gossip-grpc
    """
    if kubernetes is None:
        entries = token_entries.list_tokens(access_file, input_files.read_text(access_file))
    else:
        release = KubernetesRelease(kubernetes)
        entries = token_entries.list_tokens(f"Secret {release.access_secret}", release.access_text)
    if settings.json:
        show.as_json([{"id": each.id, **each._asdict()} for each in entries])
        return
    rows = (
        (each.id, show.format_cell(each.name), each.role, format_time(each.created_at), _format_prefixes(each))
        for each in entries
    )
    show.print_table(["id", "name", "role", "created", "prefixes"], rows)


@token.command()
@click.argument("wanted", metavar="ID|NAME...", nargs=-1, required=True)
@click.option("--keep-newest", is_flag=True, help="Keep the token of each NAME that was added last, to end a rotation.")
@_source_options
def revoke(wanted: tuple[str, ...], access_file: str, kubernetes: str | None, *, keep_newest: bool) -> None:
    """Remove tokens from the access file.

    An ID from `token list` selects one token, and a NAME all tokens of that client. If one of them matches nothing,
    nothing is revoked. Within seconds of getting the file, a node rejects the tokens and closes their streams.

    Examples:
      gossip-grpc token revoke 3fa9c1e0
      gossip-grpc token revoke shop --keep-newest --kubernetes gossip-grpc
    """

    def remove_from(path: str, text: str) -> tuple[list[TokenEntry], str]:
        entries = token_entries.list_tokens(path, text)
        hashes = {sha256 for word in wanted for sha256 in _select_tokens(entries, word, keep_newest=keep_newest)}
        return [each for each in entries if each.sha256 in hashes], token_entries.remove_tokens(path, text, hashes)

    if kubernetes is None:
        input_files.read_text(access_file)  # the lock would create a missing file
        with _lock_file(access_file):
            revoked, rest = remove_from(access_file, input_files.read_text(access_file))
            input_files.shorten_text(access_file, rest)
            sync_path(Path(access_file))
        place = f"{access_file}; copy that file to all nodes"
    else:
        release = KubernetesRelease(kubernetes)
        revoked, rest = remove_from(place := f"the Secret {release.access_secret}", release.access_text)
        release.store_access_file(rest)
    click.echo(f"revoked {_name_tokens(revoked)} in {place}" if revoked else "there is no older token", err=True)


def _select_tokens(entries: Sequence[TokenEntry], word: str, *, keep_newest: bool) -> list[str]:
    """Return the hashes of the tokens with a name or an ID."""
    if named := list(dict.fromkeys(each.sha256 for each in entries if each.name == word)):
        return named[:-1] if keep_newest else named
    found = {each.sha256 for each in entries if word.lower() in (each.id, each.sha256)}
    if not found:  # the word is cut, because it may be a token
        fail(f"no token has the ID or name {word[:20]!r}; `gossip-grpc token list` shows them", code=EXIT_NOT_FOUND)
    if len(found) > 1:
        fail(f"{word} is ambiguous; give one of {', '.join(sorted(found))}", code=2)
    return list(found)


def _name_tokens(entries: Sequence[TokenEntry]) -> str:
    return ", ".join(f"{each.id} ({show.format_cell(each.name)}, {each.role})" for each in entries)


def _format_prefixes(entry: TokenEntry) -> str:
    parts = (f"{'any' if kind == 'prefixes' else kind}={','.join(given)}" for kind, given in entry.prefixes.items())
    return show.format_cell(" ".join(parts)) or "all"


@contextmanager
def _lock_file(path: str) -> Iterator[None]:
    """Keep a concurrent command from writing a revoked token back."""
    deadline = time.monotonic() + _LOCK_TIMEOUT
    try:
        with Path(path).open("ab") as file:
            with suppress(OSError):  # some file systems have no locks
                while not try_lock(file.fileno()):
                    if time.monotonic() > deadline:
                        fail(f"another command is changing {path}; try again")
                    time.sleep(0.05)
            yield
    except OSError as error:
        fail(f"{path} cannot be written: {(error.strerror or str(error)).lower()}")
