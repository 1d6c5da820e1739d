"""Chooses the node that `backup` and `kv dump` read from, so that stale data never passes for the cluster's."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace

import click

from gossip_grpc.cli.exits import EXIT_UNAVAILABLE, fail
from gossip_grpc.cli.options import SharedOptions
from gossip_grpc.errors import GossipError
lazy from gossip_grpc.cli.command_runner import CommandRunner
lazy from gossip_grpc.client.operations.cluster import get_status

allow_unsynced_option = click.option(
    "--allow-unsynced", is_flag=True, help="Accept a node that is not in sync, and so may lack writes of other nodes."
)


@contextmanager
def connect_to_synced_node(
    settings: SharedOptions, *, allow_unsynced: bool, remedy: str = "Use another node, or --allow-unsynced"
) -> Iterator[CommandRunner]:
    """Yield a client of a node that is in sync, or else exit. With `allow_unsynced`, any node is the last resort."""
    with ExitStack() as stack:
        client = stack.enter_context(settings.runner())
        problem, chosen = _describe_problem(client), client
        # A client of one address cannot fail over to a node that is not in sync.
        others = [address for address in client.addresses if address != client.address]
        for address in [client.address, *others] if others else []:
            with suppress(GossipError):
                candidate = stack.enter_context(replace(settings, address=(address,)).runner())
                if not _describe_problem(candidate):
                    problem, chosen = "", candidate
                    break
        if problem and not allow_unsynced:
            fail(f"{problem}, so its data may be stale. {remedy}", code=EXIT_UNAVAILABLE)
        yield chosen


def _describe_problem(client: CommandRunner) -> str:
    status = client.run(get_status())
    return f"node {status.node_id} {status.sync.problem}" if status.sync and status.sync.problem else ""
