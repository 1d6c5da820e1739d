"""`gossip-grpc wait-for-copies` and `leave`: commands that wait until other members hold a node's writes."""

import sys
from dataclasses import asdict, replace

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.command_classes import Command
from gossip_grpc.cli.exits import EXIT_UNAVAILABLE, fail
from gossip_grpc.cli.options import SharedOptions, node_options, session_option
from gossip_grpc.cli.parameter_types import EMPTY_ARGUMENT, CaseInsensitiveChoice
from gossip_grpc.cli.show import format_count
from gossip_grpc.errors import DeadlineError, SessionLostError, UnavailableError
lazy from gossip_grpc.client import Copy, Dot, Session
lazy from gossip_grpc.client.methods import unary_method
lazy from gossip_grpc.client.operations.copies import DEFAULT_COPY_TIMEOUT, leave_with_details


@click.command("wait-for-copies", cls=Command)
@click.option("--nodes", type=click.IntRange(1, 100), default=1, show_default=True, help="How many other members.")
@click.option("--other-site", is_flag=True, help="Count only members of other sites.")
@click.option("--zone", default="", metavar="ZONE", help="Count only members in this zone.")
@click.option(
    "--durability",
    type=CaseInsensitiveChoice(["memory", "disk"]),
    help="Count a copy in a member's memory, or only on its disk.  [default: disk, if the member has one]",
)
@node_options()
@session_option()
@click.pass_obj
def wait_for_copies(settings: SharedOptions, nodes: int, other_site: bool, zone: str, durability: str | None) -> None:
    """Wait until other members have confirmed the node's writes.

    The command waits for everything that the node holds, or with --session for the writes of that session. Without
    --session, every given address must respond, because an earlier command may have written at any of them. Behind a
    load balancer, only --session proves a write.

    After --timeout the exit code is 3. Nothing is undone, and the message says which copies exist.

    Examples:
      gossip-grpc wait-for-copies --nodes 2
      gossip-grpc wait-for-copies --zone office --durability disk --timeout 10m
    """
    if settings.session is not None and not settings.session.to_bytes():  # the wait would confirm nothing
        raise click.BadParameter(EMPTY_ARGUMENT, param_hint="'--session'")
    seconds = settings.timeout or DEFAULT_COPY_TIMEOUT
    with settings.client() as client:
        is_ambiguous = settings.session is None and len(client.addresses) > 1
        held = _read_held_writes(settings, client.addresses) if is_ambiguous else settings.session
        try:
            copies = client.with_receipt().wait_for_copies(
                nodes, other_site=other_site, zone=zone, durability=durability, session=held, timeout=seconds
            )
        except SessionLostError as error:  # the usual advice, to retry without the session, would hide the loss
            fail(str(error))
    if settings.json:
        show.as_json({"copies": list(map(asdict, copies))})
    else:
        rows = ((copy.node_id, show.format_cell(copy.zone), str(copy.durability)) for copy in copies)
        show.print_table(["member", "zone", "copy"], rows)


def _read_held_writes(settings: SharedOptions, addresses: tuple[str, ...]) -> Session:
    """Return a session of all that the nodes at some addresses hold."""
    advice = "That node may hold writes without a copy; pass --session, or only the address that you wrote to"
    held, above_gaps = Session(), set[Dot]()
    for address in addresses:
        with replace(settings, address=(address,)).client() as client:
            try:
                status = client.status()
            except (UnavailableError, DeadlineError) as error:
                fail(f"{error}. {advice}", code=EXIT_UNAVAILABLE)
        if status.coverage_omitted:
            fail(f"the node at {address} has too many writers to list. {advice}")
        held = held.merge(Session(complete=tuple(Dot(*end) for end in status.coverage.items())))
        above_gaps |= {Dot(origin, ranges[-1][1]) for origin, ranges in status.coverage_above.items() if ranges}
    return Session(0, tuple(sorted(above_gaps)), held.complete)


@click.command(cls=Command)
@click.option("--wait", is_flag=True, help="Leave only after another member has confirmed all data of the node.")
@node_options()
@click.pass_obj
def leave(settings: SharedOptions, wait: bool) -> None:
    """Make the node leave its cluster gracefully and shut down.

    The node hands over its data for at most 3 seconds, and the command warns if writes remain that no other member has.

    Use --wait before you delete a node's disk. The node then keeps running until another member has all its data: on
    that member's disk, if the node has a disk. After --timeout, by default 10m, the exit code is 3, and the node stays.
    The node's history is not handed over, so first run `wait-for-copies`, and then save `kv history --displaced`.

    Examples:
      gossip-grpc leave --address 10.0.0.7:7947
      gossip-grpc leave --wait --timeout 1h
    """
    if wait and sys.stderr.isatty():
        click.echo("waiting for another member to confirm the node's data; Ctrl-C keeps the node running", err=True)
    with settings.client() as client:
        peers, unconfirmed, copies = unary_method(leave_with_details)(client, wait=wait, timeout=settings.timeout)
    if settings.json:
        details = {"unconfirmed_writes": unconfirmed, "copies": list(map(asdict, copies))}
        show.as_json({"peers": peers} | {name: value for name, value in details.items() if value})
    else:
        click.echo(f"the node has left its cluster and is shutting down; it notified {format_count(peers, 'peer')}")
        if copies:
            click.echo(f"all its data is at {', '.join(map(_format_copy, copies))}")
    if unconfirmed:
        click.echo(
            f"Warning: the node has left with {format_count(unconfirmed, 'write')} that no running member has "
            "confirmed. If it has a data directory, keep that, start the node again, and use `leave --wait`.",
            err=True,
        )


def _format_copy(copy: Copy) -> str:
    return f"{copy.node_id} ({'on disk' if copy.durability == 'disk' else 'in memory only'})"
