"""`gossip-grpc node`: its help, and command lines that daemon/start.py does not read by itself."""

from __future__ import annotations

import sys

import click

from gossip_grpc.cli.base import Command
from gossip_grpc.cli.config import load_options
from gossip_grpc.daemon.start import log_format, read_flags, refuse, start


class _Node(Command):
    """The command, whose stderr is a log."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reports a wrong flag as JSON, if the log is set to that."""
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            if log_format(read_flags(args)[0]) != "json":
                raise
            ctx.exit(refuse(error.format_message(), "json"))


@click.command(cls=_Node)
@load_options
def node(file: str | None, **flags: object) -> None:
    r"""Run a node until it is stopped.

    After SIGTERM or Ctrl-C the node leaves its cluster and stops. After SIGHUP it reads its configuration again. It
    logs to stderr.

    A flag wins over an environment variable (GOSSIP_ and the setting's name, such as GOSSIP_NODE_ID), that over the
    TOML file, that over the profile, and that over the default. `gossip-grpc config print` shows the result, and also
    the settings without a flag.

    Examples:
      gossip-grpc node
      gossip-grpc node --node-id b --peer-listen 127.0.0.1:8946 \
          --client-listen 127.0.0.1:8947 --join 127.0.0.1:7946
      gossip-grpc node --config node.toml --log-format json
    """
    sys.exit(start(file, **flags))
