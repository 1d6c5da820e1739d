"""`gossip-grpc token`: creates tokens and adds their permissions to an access file."""

from __future__ import annotations

from pathlib import Path

import click

from gossip_grpc.cli.base import CaseInsensitiveChoice, CommandGroup, fail, warn
from gossip_grpc.cli.key import print_secret
from gossip_grpc.cli.kubernetes import KubernetesRelease
from gossip_grpc.common import input_files
from gossip_grpc.errors import ConfigError


@click.group(cls=CommandGroup)
def token() -> None:
    """Create access tokens for clients.

    A node with --access-file accepts only the clients in that file.
    """


def _warn_about_patterns(_: click.Context, __: click.Parameter, given: tuple[str, ...]) -> tuple[str, ...]:
    for prefix in given:
        if prefix.endswith("*"):
            warn(f"a prefix is not a pattern, so the * in {prefix!r} matches only itself")
    return given


@token.command()
@click.option(
    "--role", type=CaseInsensitiveChoice(["read", "write", "admin"]), required=True, help="The client's permissions."
)
@click.option("--name", default="", help="Client name for errors and logs.  [default: a prefix of the hash]")
@click.option(
    "--prefix",
    multiple=True,
    callback=_warn_about_patterns,
    metavar="PREFIX",
    help="Allow only names with this prefix, of every type: keys, topics, services and so on; repeatable.",
)
@click.option(
    "--kv", multiple=True, callback=_warn_about_patterns, metavar="PREFIX", help="Like --prefix, for keys only."
)
@click.option(
    "--counter", multiple=True, callback=_warn_about_patterns, metavar="PREFIX", help="Likewise for counters."
)
@click.option("--set", multiple=True, callback=_warn_about_patterns, metavar="PREFIX", help="Likewise for sets.")
@click.option("--event", multiple=True, callback=_warn_about_patterns, metavar="PREFIX", help="Likewise for topics.")
@click.option(
    "--service", multiple=True, callback=_warn_about_patterns, metavar="PREFIX", help="Likewise for service names."
)
@click.option(
    "--query", multiple=True, callback=_warn_about_patterns, metavar="PREFIX", help="Likewise for asking queries."
)
@click.option(
    "--respond",
    multiple=True,
    callback=_warn_about_patterns,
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
def new(
    role: str, name: str, access_file: str, kubernetes: str | None, prefix: tuple[str, ...], **kinds: tuple[str, ...]
) -> None:
    """Print a new token, and add its client to the access file.

    The access file stores only a hash, so the token is shown only once. Copy the file to all nodes, which reload it
    within seconds. To revoke a token, remove its client from the file.

    Roles: read can see data and members. write can also change data. admin can also stop nodes, remove members, set
    tags and take backups.

    Examples:
      gossip-grpc token new --role write --service web --kv flags/ > web.token
      gossip-grpc node --cluster-key-file cluster.key --access-file access.toml
      gossip-grpc kv put flags/banner on --token-file web.token
      gossip-grpc token new --kubernetes gossip-grpc --role read --name ops
    """
    from gossip_grpc.security import access  # noqa: PLC0415 - imports gRPC

    prefixes = {"prefixes": prefix, **kinds}
    if role == access.Role.ADMIN and any(prefixes.values()):
        fail("--prefix cannot be combined with the role admin, which has full access", code=2)
    if kubernetes is not None and not name:
        fail("--kubernetes requires --name, after which the token's Secret is named", code=2)
    release = None if kubernetes is None else KubernetesRelease(kubernetes)
    new_token = access.new_token()
    added = access.format_entry(name or access.token_hash(new_token)[:8], new_token, access.Role(role), prefixes)
    if release is not None:
        access_file, before = f"Secret {release.access_secret}", release.access_text
    else:
        before = input_files.read_text(access_file) if Path(access_file).exists() else ""
    try:
        access.parse_access_file(access_file, f"{before}\n{added}")
    except ConfigError as error:
        fail(*str(error).splitlines(), code=2)
    if release is not None:
        secret = release.store_token(name, new_token, f"{before}\n{added}" if before else added)
        release.refresh_pods(access.token_hash(added)[:8])
        click.echo(f"stored the token in the Secret {secret}, and its permissions in the {access_file}", err=True)
        return
    input_files.append_text(access_file, f"\n{added}" if before else added)
    print_secret(new_token)
    click.echo(f"added the token to {access_file}; copy that file to all nodes", err=True)
