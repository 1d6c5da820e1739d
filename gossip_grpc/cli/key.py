"""`gossip-grpc key`: creates the cluster key, and the credentials derived from it."""

import contextlib
import datetime
import os
import stat
import sys
from functools import partial
from io import UnsupportedOperation
from pathlib import Path

import click

from gossip_grpc.cli.command_classes import CommandGroup
from gossip_grpc.cli.parameter_types import DURATION
from gossip_grpc.common.platforms.permissions import restrict_to_owner
lazy from gossip_grpc.process.security.cluster_key import new_key
lazy from gossip_grpc.process.security.sources import read_keys

_key_file = partial(click.option, "--cluster-key-file", metavar="FILE", envvar="GOSSIP_CLUSTER_KEY_FILE", required=True)


@click.group(cls=CommandGroup)
def key() -> None:
    """Create the key that secures a cluster.

    Give the same key to every node and every client.
    """


@key.command()
def new() -> None:
    """Print a new cluster key. If redirected to a file, the file gets mode 600.

    Anyone with the key has full access to the cluster. A key file may hold several keys, one per line. All are trusted
    and the first is used, so you can rotate keys without downtime.

    Examples:
      gossip-grpc key new > cluster.key
      gossip-grpc node --cluster-key-file cluster.key
    """
    print_secret(new_key())


def print_secret(text: str) -> None:
    """Print a secret. If stdout is a regular file, first restrict it to its owner."""
    with contextlib.suppress(UnsupportedOperation):  # stdout has no file descriptor
        out = sys.stdout.fileno()
        if stat.S_ISREG(os.fstat(out).st_mode):
            restrict_to_owner(out)
    click.echo(text)


@key.command("list")
@_key_file(help="The cluster key.")
def list_keys(cluster_key_file: str) -> None:
    """Print the id of each key in a key file. The ids are not secret.

    `gossip-grpc clients` shows which of them each client uses.

    Examples:
      gossip-grpc key list --cluster-key-file cluster.key
    """
    for authority in read_keys(cluster_key_file):
        click.echo(authority.key_id)


@key.command()
@_key_file(help="The cluster key.")
def ca(cluster_key_file: str) -> None:
    r"""Print the CA certificate with which clients verify nodes. It is not secret.

    Clients that use a token need only this certificate. Every node's certificate has the name gossip-grpc.

    Examples:
      gossip-grpc key ca --cluster-key-file cluster.key > ca.crt
      gossip-grpc members --tls-ca ca.crt --tls-name gossip-grpc \
          --token-file web.token
    """
    for authority in read_keys(cluster_key_file):
        click.echo(authority.pem, nl=False)


@key.command()
@_key_file(help="The cluster key.")
def token(cluster_key_file: str) -> None:
    r"""Print the token derived from the key, for the HTTP API and the web UI.

    The token grants full access, like the key. The HTTP port has no TLS, so send the token only over loopback.

    Examples:
      gossip-grpc key token --cluster-key-file cluster.key
    """
    print_secret(read_keys(cluster_key_file)[0].token)


@key.command()
@click.argument("directory", type=click.Path(path_type=Path))
@_key_file(help="The cluster key.")
@click.option("--valid", type=DURATION, default="365d", show_default=True, help="How long the certificate is valid.")
def client(directory: Path, cluster_key_file: str, valid: float) -> None:
    r"""Write a client certificate to DIRECTORY, for applications that cannot read a cluster key.

    The files are ca.crt, client.crt and client.key. They grant the same client permissions as the key, but cannot be
    used to run a node. Every node's certificate has the name gossip-grpc.

    Examples:
      gossip-grpc key client web --cluster-key-file cluster.key
      grpcurl -cacert web/ca.crt -cert web/client.crt -key web/client.key \
          -authority gossip-grpc 127.0.0.1:7947 list
    """
    authorities = read_keys(cluster_key_file)
    now = datetime.datetime.now(datetime.UTC)
    if valid >= (datetime.datetime(datetime.MAXYEAR, 12, 31, tzinfo=datetime.UTC) - now).total_seconds():
        raise click.BadParameter("a certificate must expire before the end of the year 9999", param_hint="--valid")
    certificate, private = authorities[0].issue_certificate("client", (), now, datetime.timedelta(seconds=valid))
    directory.mkdir(parents=True, exist_ok=True)
    trusted = b"".join(authority.pem for authority in authorities)
    for name, content in (("ca.crt", trusted), ("client.crt", certificate), ("client.key", private)):
        path = directory / name
        path.unlink(missing_ok=True)
        path.touch(0o600)
        path.write_bytes(content)
    click.echo(
        f"{directory}/ca.crt, client.crt and client.key expire on {now + datetime.timedelta(seconds=valid):%Y-%m-%d}"
    )
