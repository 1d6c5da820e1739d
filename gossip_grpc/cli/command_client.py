"""The client of the commands."""

from gossip_grpc.cli.command_runner import CommandRunner
from gossip_grpc.client import Client


class CommandClient(CommandRunner, Client):
    """A `Client` that warns if its node has not synced."""
