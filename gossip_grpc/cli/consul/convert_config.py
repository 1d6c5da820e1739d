"""`gossip-grpc consul convert-config`: prints the configuration of the node that replaces an agent."""

import click

from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import warn
from gossip_grpc.common import parsing
from gossip_grpc.errors import ConfigError
lazy from gossip_grpc.cli.consul.agent_settings import AgentSettings
lazy from gossip_grpc.cli.consul.node_settings import Choices, Conversion
lazy from gossip_grpc.cli.toml_output import format_comment, format_toml
lazy from gossip_grpc.node.discovery import definitions
lazy from gossip_grpc.process.config import Config


@click.command("convert-config", cls=Command)
@click.argument("paths", metavar="PATH...", nargs=-1, required=True)
@click.option("--voters", metavar="NAME,...", default="", help="The names of Consul's servers, which its files lack.")
@click.option("--no-acls", is_flag=True, help="Consul has no ACLs, so serve its API to anyone who reaches the port.")
@click.option(
    "--config-dir",
    metavar="DIRECTORY",
    default="/etc/gossip-grpc",
    show_default=True,
    help="Where the node finds cluster.key and access.toml.",
)
@click.option(
    "--data-dir", metavar="DIRECTORY", default="/var/lib/gossip-grpc", show_default=True, help="The node's data."
)
def convert_config(paths: tuple[str, ...], voters: str, *, no_acls: bool, config_dir: str, data_dir: str) -> None:
    """Print the configuration of the node that replaces a Consul agent.

    Each PATH is a -config-dir or a -config-file of the agent. Its command-line options are not read. Each setting that
    does not carry over is named in a comment, and in a warning.

    Examples:
      gossip-grpc consul convert-config /etc/consul.d --voters a,b,c > node.toml
    """
    choices = Choices(tuple(parsing.split_list(voters)), config_dir, data_dir, no_acls)
    conversion = Conversion(AgentSettings(paths), choices)
    values, notes = conversion.values, conversion.notes
    try:
        Config(**values)
        if "services_file" in values:
            definitions.read_services(values["services_file"], "127.0.0.1")
    except ConfigError as error:
        notes += [f"the node will not start until this is fixed: {line}" for line in str(error).splitlines()]
    click.echo(format_comment("Create the cluster key once for all nodes, with `gossip-grpc key new`."))
    for name, value in values.items():
        click.echo(f"{name} = {format_toml(value)}")
    if notes:
        click.echo("\n# Differences from the agent:")
    for note in notes:
        click.echo(format_comment(f"- {note}"))
        warn(note)
