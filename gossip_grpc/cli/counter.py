"""`gossip-grpc counter`: PN-counters, windowed counters and rate limits."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict

import click

from gossip_grpc.cli import several, show, watching
from gossip_grpc.cli.command_classes import CommandGroup
from gossip_grpc.cli.exits import EXIT_RATE_LIMITED, warn
from gossip_grpc.cli.long_running import long_running
from gossip_grpc.cli.options import (
    SharedOptions,
    copies_option,
    durability_option,
    node_options,
    request_id_option,
    session_option,
)
from gossip_grpc.cli.parameter_types import DURATION, DurationType
from gossip_grpc.errors import GossipError, Reason
lazy from gossip_grpc.client import CounterEvent
lazy from gossip_grpc.client.operations import counters

MAX_DELETE_BATCH = 100
"""The most counters that a node deletes in one call."""

_window_option = click.option(
    "--window", type=DURATION, help="Use the windowed counter with this window length, such as 1m."
)
_ago_option = click.option(
    "--ago", type=click.IntRange(min=0), default=0, help="With --window: go back this many windows. Default: 0."
)


@click.group(cls=CommandGroup)
@node_options(hidden=True)
def counter() -> None:
    """Use counters, windowed counters and rate limits.

    Each node increments its own shard of a counter, and the value is the sum of all shards. An unused counter is 0.
    """


@counter.command()
@click.argument("key")
@click.argument("amount", type=int, default=1)
@_window_option
@click.option(
    "--keep",
    type=DurationType(0, 3650 * 86_400),
    help="With --window: keep a window readable this long after its end. Default: one window.",
)
@request_id_option
@durability_option
@node_options()
@session_option()
@click.pass_obj
def add(
    settings: SharedOptions,
    key: str,
    amount: int,
    window: float | None,
    keep: float | None,
    durability: str | None,
    request_id: str | None,
) -> None:
    """Add AMOUNT (default 1) to a counter and print its value.

    A negative amount subtracts. If a response is lost, the command retries, and the increment still counts once. If the
    command fails and says that the increment may have taken effect, check the counter before you retry. With
    --request-id, retrying is always safe.

    Examples:
      gossip-grpc counter add hits
      gossip-grpc counter add stock -5
      gossip-grpc counter add hits --window 1m --keep 1h
    """
    with settings.runner() as client:
        value = client.run(
            counters.add_to_counter(key, amount, window=window, keep=keep, durability=durability, request_id=request_id)
        )
        _print_value(settings, key, value, session=str(client.session))


@counter.command()
@click.argument("key")
@click.argument("limit", type=int)
@click.option("--window", type=DURATION, default="1m", help="The length of the window. Default: 1m.")
@click.option("--amount", type=int, default=1, help="Hits to count; 0 only reads what remains. Default: 1.")
@click.option("--sliding", is_flag=True, help="Also count the part of the previous window that is within one window.")
@request_id_option
@durability_option
@node_options()
@session_option()
@click.pass_obj
def limit(
    settings: SharedOptions,
    key: str,
    limit: int,
    window: float,
    amount: int,
    sliding: bool,
    durability: str | None,
    request_id: str | None,
) -> None:
    """Count a hit if fewer than LIMIT were counted in the window.

    The exit code is 0 if the hit is allowed, and 5 if it is over the limit. The limit is exact at one node. Several
    nodes may admit slightly more, and each side of a partition admits the whole limit.

    Examples:
      gossip-grpc counter limit rate/ada 100 --window 1m
      gossip-grpc counter limit rate/ada 100 --window 1m --sliding --output json
    """
    with settings.runner() as client:
        result = client.run(
            counters.check_limit(key, limit, window, amount, sliding, durability=durability, request_id=request_id)
        )
    if settings.json:
        show.as_json({"key": key, **asdict(result), "session": str(client.session)})
    elif result.allowed:
        click.echo(f"allowed: {result.remaining} remaining, the window ends in {result.reset_after:.1f} s")
    else:
        click.echo(f"rejected: {result.remaining} remaining, retry in {result.reset_after:.1f} s")
    if not result.allowed:
        raise SystemExit(EXIT_RATE_LIMITED)


@counter.command()
@click.argument("key")
@_window_option
@_ago_option
@node_options()
@session_option()
@click.pass_obj
def get(settings: SharedOptions, key: str, window: float | None, ago: int) -> None:
    """Print the value of a counter.

    Examples:
      gossip-grpc counter get hits
      gossip-grpc counter get hits --window 1m --ago 1
    """
    with settings.runner() as client:
        _print_value(settings, key, client.run(counters.get_counter(key, window=window, ago=ago)))


@counter.command()
@several.keys_or_prefix
@_window_option
@durability_option
@node_options()
@session_option()
@click.pass_obj
def reset(
    settings: SharedOptions,
    keys: tuple[str, ...],
    prefix: str | None,
    yes: bool,
    window: float | None,
    durability: str | None,
) -> None:
    """Reset counters to 0, by name or by prefix.

    Increments that the node has not seen yet survive. With --prefix the command lists the matches and asks for
    confirmation; without a terminal it needs --yes. With --window it resets the current and the previous window, which
    lifts a rate limit.

    Examples:
      gossip-grpc counter reset hits
      gossip-grpc counter reset --prefix page/
      gossip-grpc counter reset rate/ada --window 1m
    """
    with settings.client() as client:

        def reset_counter(key: str) -> bool:
            client.counter.reset(key, window=window, durability=durability)
            return True

        def list_resettable(prefix: str) -> Iterator[object]:
            yield from client.counter.list(prefix, window=window)
            if window is not None:  # a sliding limit also counts the previous window
                yield from client.counter.list(prefix, window=window, ago=1)

        chosen = several.apply_to_keys(
            several.select_keys(keys, prefix, yes, list_resettable, verb="reset"), reset_counter, done="reset"
        )
    if not chosen and window is None:
        warn(f"no permanent counter begins with {prefix!r}. To reset rate limits, add their window: --window 1m")
    if settings.json:
        show.as_json({"reset": chosen, "session": str(client.session)})
    elif len(chosen) != 1:
        click.echo(f"{show.format_count(len(chosen), 'key')} reset")


@counter.command()
@several.keys_or_prefix
@durability_option
@node_options()
@session_option()
@click.pass_obj
def delete(
    settings: SharedOptions, keys: tuple[str, ...], prefix: str | None, yes: bool, durability: str | None
) -> None:
    """Delete counters, by name or by prefix.

    Their records are freed after tombstone_retention. Increments that the node has not seen yet survive. With --prefix
    the command lists the matches and asks for confirmation; without a terminal it needs --yes. Windowed counters are
    not deleted: they expire, and `counter reset --window` clears them.

    Examples:
      gossip-grpc counter delete hits
      gossip-grpc counter delete --prefix page/
    """
    with settings.runner() as client:
        chosen = several.select_keys(
            keys, prefix, yes, lambda prefix: client.iter_items(counters.list_counters(prefix)), verb="delete"
        )

        def delete_batch(batch: Sequence[str]) -> Iterable[str]:
            try:
                return client.run(counters.delete_counters(batch, durability=durability))
            except GossipError as error:
                if error.reason != Reason.NOT_IMPLEMENTED:  # a node of release 0.12.0
                    raise
            return (key for key in batch if client.run(counters.delete_counter(key, durability=durability)).found)

        found = several.apply_to_batches(chosen, MAX_DELETE_BATCH, delete_batch, done="deleted")
    if settings.json:
        show.as_json({"deleted": found, "session": str(client.session)})
    else:
        click.echo(f"{show.format_count(len(found), 'key')} deleted")


@counter.command()
@several.keys_or_prefix
@copies_option
@node_options()
@click.pass_obj
def compact(settings: SharedOptions, keys: tuple[str, ...], prefix: str | None, yes: bool) -> None:
    """Merge the shares of past members, which keeps the counters' values.

    Connect to the oldest live member, while it reaches a majority.
    A past member that returns later with unreplicated increments may have its earlier ones counted twice.

    Examples:
      gossip-grpc counter compact jobs
      gossip-grpc counter compact --prefix page/
    """
    shares = 0
    with settings.client() as client:
        for key in several.select_keys(keys, prefix, yes, client.counter.list, verb="compact"):
            while moved := client.counter.compact(key):
                shares += moved
    if settings.json:
        show.as_json({"shares": shares})
    else:
        click.echo(f"{show.format_count(shares, 'share')} merged")


@counter.command("list")
@click.argument("prefix", default="")
@_window_option
@_ago_option
@node_options()
@session_option()
@click.pass_obj
def list_counters(settings: SharedOptions, prefix: str, window: float | None, ago: int) -> None:
    """List the counters that begin with PREFIX, or all.

    Examples:
      gossip-grpc counter list
      gossip-grpc counter list page/ --output json
      gossip-grpc counter list rate/ --window 1m
    """
    with settings.runner() as client:
        found = several.warn_if_pattern(
            prefix, client.iter_items(counters.list_counters(prefix, window=window, ago=ago))
        )
        if settings.json:
            show.as_json_array({"key": item.key, "value": item.value} for item in found)
        else:
            show.print_table(
                ["key", "value"], ((show.format_cell(item.key), str(item.value)) for item in found), right=["value"]
            )


@counter.command()
@watching.watch_options
@node_options()
@session_option()
@click.pass_obj
@long_running()
def watch(settings: SharedOptions, prefix: str, resume: str) -> None:
    """Print the counters that begin with PREFIX, or all, and then every change, until Ctrl-C.

    Each event is one line: the key, the old and new value, and the origin and Lamport clock of the write. In JSON, each
    line is an object with a token. `--resume TOKEN` continues after that event, with the same PREFIX.

    Examples:
      gossip-grpc counter watch
      gossip-grpc counter watch page/ --output json
    """
    with settings.client() as client:
        watching.print_events(
            client.counter.watch(prefix, resume, report_sync=True),
            as_json=settings.json,
            about=_describe_event,
            facts=_event_fields,
        )


def _describe_event(event: CounterEvent) -> str:
    if event.counter is None:
        return ""
    old = f"{event.old_value} -> " if event.kind in ("changed", "deleted") else ""
    return f"{show.format_cell(event.counter.key)}: {old}{event.counter.value}"


def _event_fields(event: CounterEvent) -> dict[str, object]:
    if event.counter is None:
        return {"key": "", "value": None, "old_value": None}
    old = event.old_value if event.kind in ("changed", "deleted") else None
    return {"key": event.counter.key, "value": event.counter.value, "old_value": old}


def _print_value(settings: SharedOptions, key: str, value: int, **more: str) -> None:
    if settings.json:
        show.as_json({"key": key, "value": value, **more})
    else:
        click.echo(value)
