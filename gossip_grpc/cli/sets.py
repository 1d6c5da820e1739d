"""`gossip-grpc set`: OR-sets, in which an add wins over a concurrent remove."""

from collections.abc import Iterable
from itertools import chain

import click

from gossip_grpc.cli import several, show, watching
from gossip_grpc.cli.command_classes import CommandGroup
from gossip_grpc.cli.exits import EXIT_NOT_FOUND
from gossip_grpc.cli.long_running import long_running
from gossip_grpc.cli.options import SharedOptions, durability_option, node_options, session_option
from gossip_grpc.cli.parameter_types import DURATION
lazy from gossip_grpc.cli.command_runner import CommandRunner
lazy from gossip_grpc.client import SetEvent
lazy from gossip_grpc.client.methods import listing_method
lazy from gossip_grpc.client.operations import sets as operations

_MAX_BATCH_ELEMENTS, _MAX_BATCH_CHARACTERS = 1_000, 512 << 10
"""Limits of one call that removes elements. That many characters fit into a message even at four bytes each."""


@click.group("set", cls=CommandGroup)
@node_options(hidden=True)
def sets() -> None:
    """Add and remove set elements.

    A removal affects only the additions that the node has seen, so an element that is concurrently added elsewhere
    stays. These commands write elements as text.
    """


@sets.command()
@click.argument("key")
@click.argument("elements", nargs=-1, required=True)
@click.option(
    "--ttl", type=DURATION, help="Expire the elements after this TTL, such as 30s, unless they are added again."
)
@click.option("--node-bound", is_flag=True, help="Hide the elements while the node is dead or has left.")
@durability_option
@node_options()
@session_option()
@click.pass_obj
def add(
    settings: SharedOptions,
    key: str,
    elements: tuple[str, ...],
    ttl: float | None,
    node_bound: bool,
    durability: str | None,
) -> None:
    """Add elements to a set and print how many are new.

    Examples:
      gossip-grpc set add colours red green blue
      gossip-grpc set add online ada --ttl 30s
    """
    with settings.runner() as client:
        added = client.run(
            operations.add_elements(key, *elements, ttl=ttl, node_bound=node_bound, durability=durability)
        )
        _print_count(settings, key, "added", added, client)


@sets.command()
@click.argument("key")
@click.argument("elements", nargs=-1, required=True)
@durability_option
@node_options()
@session_option()
@click.pass_obj
def remove(settings: SharedOptions, key: str, elements: tuple[str, ...], durability: str | None) -> None:
    """Remove elements from a set and print how many were present.

    Examples:
      gossip-grpc set remove colours red
    """
    with settings.runner() as client:
        removed = client.run(operations.remove_elements(key, *elements, durability=durability))
        _print_count(settings, key, "removed", removed, client)


@sets.command()
@several.keys_or_prefix
@durability_option
@node_options()
@session_option()
@click.pass_obj
def clear(
    settings: SharedOptions, keys: tuple[str, ...], prefix: str | None, yes: bool, durability: str | None
) -> None:
    """Remove all elements from sets, by name or by prefix.

    Elements that the node has not seen yet stay. With --prefix the command lists the matches and asks for confirmation;
    without a terminal it needs --yes.

    Examples:
      gossip-grpc set clear colours
      gossip-grpc set clear --prefix tags/
    """
    with settings.client() as client:

        def list_clearable(prefix: str) -> Iterable[object]:
            return chain(client.set.list(prefix), listing_method(operations.list_hidden_sets)(client, prefix))

        def clear_set(key: str) -> bool:
            # Hidden elements would otherwise reappear with their node.
            elements = list({*listing_method(operations.list_hidden_elements)(client, key), *client.set.get(key)})
            size = min(_MAX_BATCH_ELEMENTS, max(_MAX_BATCH_CHARACTERS // max(map(len, elements), default=1), 1))
            for start in range(0, len(elements), size):
                client.set.remove(key, *elements[start : start + size], durability=durability)
            return bool(elements)

        found = several.apply_to_keys(
            several.select_keys(keys, prefix, yes, list_clearable, verb="clear"), clear_set, done="cleared"
        )
    if settings.json:
        show.as_json({"cleared": found, "session": str(client.session)})
    else:
        click.echo(f"{show.format_count(len(found), 'key')} cleared")


@sets.command()
@click.argument("key")
@node_options()
@session_option()
@click.pass_obj
def get(settings: SharedOptions, key: str) -> None:
    """Print the elements of a set, sorted, one per line.

    Bytes are shown as base64:..., and in JSON as {"base64": "..."}. Each element is one line, with control characters
    and backslashes escaped as `printf %b` reads them.

    Examples:
      gossip-grpc set get colours
      gossip-grpc set get colours --output json
    """
    ordered = settings.collect_listing(operations.list_elements(key))
    if settings.json:
        show.as_json({"key": key, "elements": [show.value_as_json(element) for element in ordered]})
    else:
        show.print_lines(map(show.format_cell, ordered))


@sets.command()
@click.argument("key")
@click.argument("elements", nargs=-1, required=True)
@node_options()
@session_option()
@click.pass_obj
def contains(settings: SharedOptions, key: str, elements: tuple[str, ...]) -> None:
    """Print true or false for each element, and exit with 1 unless the set has all of them.

    Examples:
      gossip-grpc set contains colours green
    """
    with settings.runner() as client:
        found = client.run(operations.has_elements(key, *elements))
    if settings.json:
        show.as_json({"key": key, "elements": list(elements), "found": found})
    else:
        show.print_lines(str(one).lower() for one in found)
    if not all(found):
        click.get_current_context().exit(EXIT_NOT_FOUND)


@sets.command("list")
@click.argument("prefix", default="")
@node_options()
@session_option()
@click.pass_obj
def list_sets(settings: SharedOptions, prefix: str) -> None:
    """List the sets that begin with PREFIX, or all, with their sizes.

    Examples:
      gossip-grpc set list
    """
    with settings.runner() as client:
        found = several.warn_if_pattern(prefix, client.iter_items(operations.list_sets(prefix)))
        if settings.json:
            show.as_json_array({"key": item.key, "size": item.size} for item in found)
        else:
            show.print_table(
                ["key", "size"], ((show.format_cell(item.key), str(item.size)) for item in found), right=["size"]
            )


@sets.command()
@watching.watch_options
@node_options()
@session_option()
@click.pass_obj
@long_running()
def watch(settings: SharedOptions, prefix: str, resume: str) -> None:
    """Print the elements of the sets that begin with PREFIX, or of all, and then every change, until Ctrl-C.

    Each event is one line: the set, the element, and the origin and Lamport clock of the write. In JSON, each line is
    an object with a token. `--resume TOKEN` continues after that event, with the same PREFIX.

    Examples:
      gossip-grpc set watch
      gossip-grpc set watch colours --output json
    """
    with settings.client() as client:
        watching.print_events(
            client.set.watch(prefix, resume, report_sync=True),
            as_json=settings.json,
            about=_describe_event,
            facts=_event_fields,
        )


def _describe_event(event: SetEvent) -> str:
    return "" if event.element is None else f"{show.format_cell(event.key)}: {watching.format_value(event.element)}"


def _event_fields(event: SetEvent) -> dict[str, object]:
    return {"key": event.key, "element": None if event.element is None else show.value_as_json(event.element)}


def _print_count(settings: SharedOptions, key: str, verb: str, count: int, client: CommandRunner) -> None:
    if settings.json:
        show.as_json({"key": key, verb: count, "session": str(client.session)})
    else:
        click.echo(count)
