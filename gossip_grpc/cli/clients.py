"""`gossip-grpc clients`: lists the clients of one node or of all nodes."""

import asyncio
import dataclasses

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_UNAVAILABLE, fail, warn, warn_about_sync
from gossip_grpc.cli.options import SharedOptions, node_options
from gossip_grpc.errors import GossipError
lazy from gossip_grpc.client import ClientInfo, ClientList, Member
lazy from gossip_grpc.client.transport.failures import check_member

MAX_CONCURRENT_NODES = 16

NUMBER_COLUMNS = ("time", "calls/s", "rejected", "streams", "conns")


@click.command(cls=Command)
@click.option("--all", "every", is_flag=True, help="List the clients of all live members instead of one node.")
@click.option("--limit", type=click.IntRange(1, 10**9), help="Show only this many clients.  [default: all]")
@node_options()
@click.pass_obj
def clients(settings: SharedOptions, *, every: bool, limit: int | None) -> None:
    """List the clients of a node, the busiest first.

    A row is all connections from one host that have the same name and credential. TIME is the share of the node's time
    that the client's calls have recently taken. KEY is the cluster key in use, with its position in the node's key
    file. A client is listed until a minute after its last call. Clients choose their own names, so do not trust them.
    This requires the admin role.

    Examples:
      gossip-grpc clients
      gossip-grpc clients --all --limit 10
    """
    lists, errors = asyncio.run(_fetch_lists(settings, limit or 0, every=every))
    found = [(each.node_id, client) for each in lists for client in each.clients]
    found.sort(key=lambda row: row[1].time_share, reverse=True)
    shown = found[:limit]
    if settings.json:
        show.as_json_array({"node_id": node_id, **dataclasses.asdict(client)} for node_id, client in shown)
    else:
        rows = [({"node": show.format_cell(node_id)} if every else {}) | format_cells(one) for node_id, one in shown]
        show.print_table(
            list(rows[0]) if rows else ["name"], (list(row.values()) for row in rows), right=NUMBER_COLUMNS
        )
    if not limit and (omitted := sum(each.omitted for each in lists)):
        warn(f"{show.format_count(omitted, 'less busy client')} did not fit into the response")
    if errors:  # a script that looks for users of an old key must not mistake this for the whole list
        fail(*errors, code=EXIT_UNAVAILABLE)


def format_cells(client: ClientInfo) -> dict[str, str]:
    """Format a client's cells by column."""
    position = f"#{client.key_position}" if client.key_position else "removed"
    cells = {
        "name": client.name,
        "address": client.address,
        "time": f"{client.time_share:.1%}",
        "calls/s": f"{client.calls_per_second:,.1f}",
        "rejected": f"{client.rejections:,}",
        "streams": f"{client.streams:,}",
        "conns": f"{client.connections:,}",
        "credential": client.credential,
        "key": client.key_id and f"{client.key_id} ({position})",
        "library": client.library,
    }
    return {column: show.format_cell(text) for column, text in cells.items()}


async def _fetch_lists(settings: SharedOptions, limit: int, *, every: bool) -> tuple[list[ClientList], list[str]]:
    """Return the list of each node that has responded, and an error for each of the others."""
    async with settings.async_client() as client:
        lists = [await client.clients(limit=limit)]
        members = await client.members(statuses=("alive", "suspect")) if every else []
        if every and (sync := (await client.status()).sync) is not None and not sync.has_synced:
            warn_about_sync(sync.problem)
    errors: list[str] = []
    slots = asyncio.Semaphore(MAX_CONCURRENT_NODES)

    async def fetch(member: Member) -> None:
        name, address = member.node_id, member.client_address
        try:
            check_member(name, address)
            async with slots, dataclasses.replace(settings, address=(address,)).async_client() as other:
                found = await other.clients(limit=limit)
            check_member(name, address, found.node_id)
            lists.append(found)
        except GossipError as error:
            errors.append(show.format_cell(f"the clients of {name} are missing: {error}"))

    await asyncio.gather(*(fetch(member) for member in members if member.node_id != lists[0].node_id))
    return lists, sorted(errors)
