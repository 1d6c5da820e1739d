"""`gossip-grpc consul convert-acls`: prints the access file with which Consul's tokens work at the nodes."""

from contextlib import closing

import click

from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_FAILURE, EXIT_UNAVAILABLE, fail, warn
lazy from gossip_grpc.cli.consul.access_entries import AccessEntries
lazy from gossip_grpc.cli.consul.agent_settings import AgentSettings
lazy from gossip_grpc.cli.consul.api import Api, ApiError, OutageError, read_consul_access


@click.command("convert-acls", cls=Command)
@click.option(
    "--consul",
    "url",
    metavar="URL",
    envvar="CONSUL_HTTP_ADDR",
    default="127.0.0.1:8500",
    help="An agent of Consul.  [env: CONSUL_HTTP_ADDR; default: 127.0.0.1:8500]",
)
@click.option(
    "--agent-config",
    metavar="PATH",
    multiple=True,
    help="An agent's folder or file; repeatable. Callers without a token get the rights of its default token, instead "
    "of the anonymous token's.",
)
@click.option("--insecure", is_flag=True, help="Allow the secrets in plaintext between machines.")
def convert_acls(url: str, agent_config: tuple[str, ...], *, insecure: bool) -> None:
    """Print an access file with the tokens of a running Consul.

    The same secrets then work at the nodes, never with wider rights to keys and services. The file has only their
    hashes. What it cannot express is named in a comment, and in a warning.

    CONSUL_HTTP_TOKEN must be a management token. The other variables of the `consul` command apply too.

    Examples:
      gossip-grpc consul convert-acls > access.toml
    """
    default_secret = AgentSettings(agent_config).take(str, "acl.tokens.default", "acl_token") or ""
    with closing(Api("Consul", read_consul_access(url, allows_plaintext=insecure), is_node=False)) as consul:
        try:
            entries = AccessEntries(consul)
            text = entries.format_file(default_secret)
        except OutageError as error:
            fail(str(error), code=EXIT_UNAVAILABLE)
        except ApiError as error:
            remedy = "set CONSUL_HTTP_TOKEN to a management token"
            if "ACL support disabled" in str(error):
                remedy = (
                    "name a server with --consul. If that has no ACLs either, use `consul convert-config --no-acls`"
                )
            fail(f"{error}; {remedy}", code=EXIT_FAILURE)
    click.echo(text)
    for warning in entries.warnings:
        warn(warning)
