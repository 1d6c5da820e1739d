"""Undoes the deletes and overwrites under a prefix, for `kv restore --prefix`.

Each write is conditional on the version that the history showed as current, so an edit in between is never lost.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import groupby
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING

from gossip_grpc.cli import show
from gossip_grpc.errors import ConditionFailedError, GossipError

if TYPE_CHECKING:
    from gossip_grpc.client import Client, Dot, History, Version

MAX_BATCH_KEYS, MAX_BATCH_BYTES = 100, 240 << 10
"""What one Apply accepts, with room for the TTLs. A single value may be larger."""


class Outcome(StrEnum):
    """What happens to a key that has changed."""

    RESTORED = "restored"
    EDITED = "edited"
    EDITED_LATER = "edited_later"
    CONFLICT = "conflict"
    CREATED = "created"
    EXPIRED = "expired"
    NODE_BOUND = "node_bound"


@dataclass(slots=True)
class Step:
    """The plan for one key.

    Attributes:
        version: the value to restore or, for a key that is new, its current one.
        expected: the write that the key must still have; None if it must have no value.
        ttl: the rest of the version's TTL in seconds.
    """

    version: Version
    outcome: Outcome
    expected: Dot | None = None
    ttl: float | None = None


def plan_steps(changes: History, *, since: float, until: float = inf, overwrite: bool = False) -> list[Step]:
    """Decide what to do with each key of a listing of changes. Keys that need nothing are left out."""
    # The nodes' clock, because a fast one on this machine would cut a TTL short.
    now = min((source.read_at for source in changes.sources if source.read_at), default=since)
    steps = (
        _plan_key(list(versions), since, until, now, overwrite=overwrite)
        for _, versions in groupby(changes, attrgetter("key"))
    )
    return [step for step in steps if step is not None]


def _plan_key(versions: Sequence[Version], since: float, until: float, now: float, *, overwrite: bool) -> Step | None:
    newest = versions[0]
    # Journals differ, so one may list versions that had been replaced elsewhere before the period began.
    first = next((index for index, each in enumerate(versions) if (each.written_at or since) < since), len(versions))
    values = [each for each in versions[: first + 1] if not each.is_delete]
    if not values:
        return None
    wanted = values[-1] if overwrite else values[0]
    is_deleted = newest.is_delete or newest.state == "deleted"
    has_value = not is_deleted and newest.state != "expired"
    if not is_deleted and len(values) == 1:
        return Step(newest, Outcome.CREATED) if has_value and first else None
    if has_value and newest.value == values[-1].value:
        return None
    if not (is_deleted or overwrite):
        return Step(values[-1], Outcome.EDITED) if has_value else None
    if (newest.written_at or since) > until:
        return Step(wanted, Outcome.EDITED_LATER)
    ttl = None if wanted.expires_at is None else wanted.expires_at - now
    if wanted.state == "expired" or (ttl is not None and ttl < 1):
        return Step(wanted, Outcome.EXPIRED)
    if wanted.node_bound:  # a write would bind it to the wrong node
        return Step(wanted, Outcome.NODE_BOUND)
    return Step(wanted, Outcome.RESTORED, newest.dot if has_value else None, ttl)


def apply_steps(client: Client, steps: Sequence[Step], durability: str | None) -> None:
    """Write the values of a plan. The step of a key that has changed meanwhile gets the outcome CONFLICT."""
    from gossip_grpc.client.results import Item  # noqa: PLC0415 - see the docstring of base.py

    done = 0
    for batch in _split_batches([step for step in steps if step.outcome is Outcome.RESTORED]):
        while batch:
            try:
                client.kv.apply(
                    conditions={key: step.expected for key, step in batch.items()},
                    put=[Item(key, _value_of(step), step.ttl) for key, step in batch.items()],
                    durability=durability,
                )
            except ConditionFailedError as error:
                batch.pop(error.metadata["key"]).outcome = Outcome.CONFLICT
            except GossipError as error:
                error.args = (f"{error} ({show.format_count(done, 'key')} restored before; it is safe to run again)",)
                raise
            else:
                done += len(batch)
                break


def _split_batches(steps: Sequence[Step]) -> Iterator[dict[str, Step]]:
    batch: dict[str, Step] = {}
    total = 0
    for step in steps:
        value = _value_of(step)
        size = len(value.encode() if isinstance(value, str) else value)
        if batch and (len(batch) == MAX_BATCH_KEYS or total + size > MAX_BATCH_BYTES):
            yield batch
            batch, total = {}, 0
        batch[step.version.key] = step
        total += size
    yield batch


def _value_of(step: Step) -> str | bytes:
    assert step.version.value is not None  # noqa: S101 - the listing has values, and no delete is restored
    return step.version.value
