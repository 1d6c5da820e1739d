"""`gossip-grpc consul`: the commands for a move from Consul. Each has a module of its own."""

import click

from gossip_grpc.cli.command_classes import CommandGroup

_COMMANDS = {
    "convert-acls": "gossip_grpc.cli.consul.convert_acls",
    "convert-config": "gossip_grpc.cli.consul.convert_config",
    "sync": "gossip_grpc.cli.consul.sync",
}


@click.group(cls=CommandGroup, elsewhere=_COMMANDS)
def consul() -> None:
    """Move from Consul, and run beside it meanwhile."""
