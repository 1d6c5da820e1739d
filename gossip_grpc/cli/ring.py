"""`gossip-grpc ring`: shows key ownership for applications that shard their data with `gossip_grpc.ring`."""

from dataclasses import asdict

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import CommandGroup
from gossip_grpc.cli.exits import EXIT_NOT_FOUND, fail
from gossip_grpc.cli.handlers import parse_tag_pairs
from gossip_grpc.cli.options import SharedOptions, combine_options, node_options
from gossip_grpc.cli.parameter_types import DURATION
lazy from gossip_grpc.ring import Ring

_ring_options = combine_options(
    click.option("--copies", type=click.IntRange(1), default=3, show_default=True, help="Number of replicas per key."),
    click.option(
        "--tag",
        "tags",
        metavar="NAME=VALUE",
        multiple=True,
        callback=parse_tag_pairs,
        help="Only members with this tag own keys; repeatable.",
    ),
    click.option(
        "--grace",
        type=DURATION,
        default="30s",
        show_default=True,
        help="How long a dead or departed member keeps its keys.",
    ),
    click.option("--without", metavar="NODE", multiple=True, help="Compute the ring without this member; repeatable."),
)
"""These options define the ring, and must match the application's."""


@click.group(cls=CommandGroup)
@node_options(hidden=True)
def ring() -> None:
    """Show key ownership on the consistent hash ring.

    This is for applications that shard their own data with `gossip_grpc.ring`. The nodes themselves hold all data.
    """


@ring.command()
@click.argument("key")
@_ring_options
@node_options()
@click.pass_obj
def owners(
    settings: SharedOptions, key: str, copies: int, tags: dict[str, str], grace: float, without: tuple[str, ...]
) -> None:
    """List the members that own KEY, the primary first.

    Examples:
      gossip-grpc ring owners user:42
      gossip-grpc ring owners user:42 --output json | jq -r '.[].node_id'
    """
    found = _build_ring(settings, tags, grace, without).owners(key, copies)
    if settings.json:
        show.as_json_array(map(asdict, found))
        return
    rows = ((one.node_id, one.client_address, show.format_cell(one.zone), str(one.status)) for one in found)
    show.print_table(["node", "address", "zone", "status"], rows)


@ring.command()
@_ring_options
@node_options()
@click.pass_obj
def shares(settings: SharedOptions, copies: int, tags: dict[str, str], grace: float, without: tuple[str, ...]) -> None:
    """List the share of all keys that each member owns, including replicas.

    Examples:
      gossip-grpc ring shares
      gossip-grpc ring shares --without n3
    """
    found = _build_ring(settings, tags, grace, without)
    parts = found.shares(copies)
    if settings.json:
        show.as_json(parts)
        return
    rows = (
        (one.node_id, show.format_cell(one.zone), str(one.status), f"{parts[one.node_id]:.1%}") for one in found.members
    )
    show.print_table(["node", "zone", "status", "share"], rows, right=["share"])


def _build_ring(settings: SharedOptions, tags: dict[str, str], grace: float, without: tuple[str, ...]) -> Ring:
    with settings.client() as client:
        found = Ring((one for one in client.members() if one.node_id not in without), tags=tags, grace=grace)
    if not found.members:
        fail("no member owns keys: none has these tags, or all are gone", code=EXIT_NOT_FOUND)
    return found
