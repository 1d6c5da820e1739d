"""Helpers for commands that change several keys, selected by name or by a confirmed prefix."""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any
lazy from concurrent.futures import ThreadPoolExecutor

import click

from gossip_grpc.cli import show
from gossip_grpc.cli.exits import EXIT_USAGE, fail, warn
from gossip_grpc.cli.options import combine_options
from gossip_grpc.errors import GossipError

_MAX_EXAMPLE_KEYS = 3
"""Keys that the confirmation prompt lists."""

_CONCURRENT_CALLS = 32
"""Calls that a command keeps in flight, so that they share messages and disk writes."""


keys_or_prefix = combine_options(
    click.argument("keys", metavar="[KEY]...", nargs=-1),
    click.option(
        "--prefix",
        metavar="TEXT",
        help="Select all keys with this prefix, after confirmation.",
    ),
    click.option("--yes", is_flag=True, help="With --prefix: do not ask for confirmation."),
)


def warn_if_pattern[T](prefix: str, items: Iterable[T]) -> Iterator[T]:
    """Pass on the results of a prefix query. If there are none, warn that `*` is not a wildcard."""
    found = iter(items)
    first = list(islice(found, 1))
    if not first and "*" in prefix:
        warn(f"no key begins with {prefix!r}. A prefix is not a pattern, so the * matches only itself")
    return chain(first, found)


def select_keys(
    keys: tuple[str, ...], prefix: str | None, yes: bool, listed: Callable[[str], Iterable[Any]], *, verb: str
) -> Sequence[str]:
    """Return the keys to change, asking for confirmation if they were selected by prefix.

    Args:
        listed: lists the items with a prefix. Each item has a `key`, which may repeat.
        verb: the action for the prompt, such as "delete".
    """
    if bool(keys) == (prefix is not None):
        raise click.UsageError("Give one or more KEYs, or --prefix TEXT.")
    if prefix is None:
        return tuple(dict.fromkeys(keys))
    found = sorted({item.key for item in warn_if_pattern(prefix, listed(prefix))})
    if yes or not found:
        return found
    examples = ", ".join(map(show.format_cell, found[:_MAX_EXAMPLE_KEYS])) + (
        ", ..." if len(found) > _MAX_EXAMPLE_KEYS else ""
    )
    action = f"{verb} {show.format_count(len(found), 'key')} ({examples})"
    if not sys.stdin.isatty():
        fail(f"this would {action}; add --yes to confirm", code=EXIT_USAGE)
    if not click.confirm(f"{action[0].upper()}{action[1:]}?", err=True):
        fail("nothing was done")
    return found


def apply_to_keys(keys: Sequence[str], work: Callable[[str], bool], *, done: str) -> list[str]:
    """Apply a change to each key, several at a time, and return the keys that it affected.

    Args:
        work: changes one key, and returns whether anything changed.
        done: the action in the past tense for error messages, such as "deleted".
    """

    def work_on_batch(batch: Sequence[str]) -> Iterator[str]:
        calls = [threads.submit(work, key) for key in batch]
        yield from (key for key, call in zip(batch, calls, strict=True) if not call.exception() and call.result())
        for call in calls:
            call.result()

    with ThreadPoolExecutor(_CONCURRENT_CALLS) as threads:
        return apply_to_batches(keys, _CONCURRENT_CALLS, work_on_batch, done=done)


def apply_to_batches(
    keys: Sequence[str], size: int, work: Callable[[Sequence[str]], Iterable[str]], *, done: str
) -> list[str]:
    """Like `apply_to_keys`, but `work` changes up to `size` keys at once, and returns those that it affected."""
    found: list[str] = []
    for start in range(0, len(keys), size):
        try:
            found += work(keys[start : start + size])
        except GossipError as error:
            if found:
                error.args = (f"{error} ({show.format_count(len(found), 'key')} {done} before)",)
            raise
    return found
