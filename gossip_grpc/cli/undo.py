"""Undoes the deletes and overwrites under a prefix, for `kv restore --prefix`.

Each write is conditional on the version that the history showed as current, so an edit in between is never lost.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import groupby
from math import inf
from operator import attrgetter
from typing import Any

from gossip_grpc.cli import show
from gossip_grpc.cli.batches import MAX_APPLY_BYTES, MAX_APPLY_KEYS, split_batches
from gossip_grpc.cli.history_coverage import find_uncovered, has_missed
from gossip_grpc.cli.values import count_bytes
from gossip_grpc.errors import ConditionFailedError, GossipError, Reason
lazy from gossip_grpc.client import Client, Dot, History, HistorySource, Item, Version
lazy from gossip_grpc.client.operations.conditional import apply_changes

_MAX_BATCH_BYTES = MAX_APPLY_BYTES - (16 << 10)
"""Leaves room for the TTLs."""

MAX_ARRIVAL_DELAY = 2.0
"""Seconds after which a write reaches a node so late that the node may have missed the key's previous value."""

_NEEDS_VOTERS = (Reason.NO_VOTERS, Reason.NO_MAJORITY)


class Outcome(StrEnum):
    """What happens to a key that has changed."""

    RESTORED = "restored"
    EDITED = "edited"
    EDITED_LATER = "edited_later"
    CONFLICT = "conflict"
    CREATED = "created"
    EXPIRED = "expired"
    NODE_BOUND = "node_bound"
    UNDATED = "undated"
    LOST = "lost"
    UNSYNCED = "unsynced"


@dataclass(slots=True)
class Step:
    """The plan for one key.

    Attributes:
        version: the value to restore or, for a key that is new or lost, its current version.
        expected: the write that the key must still have; None if it must have no value.
        is_doubtful: whether the key may have had a later value, which no journal has.
    """

    version: Version
    outcome: Outcome
    expected: Dot | None = None
    is_doubtful: bool = False

    @property
    def is_write(self) -> bool:
        return self.outcome is Outcome.RESTORED


def plan_steps(changes: History, *, since: float, until: float = inf, overwrite: bool = False) -> list[Step]:
    """Decide what to do with each key of a listing of changes. Keys that need nothing are left out."""
    now, sources = read_node_time(changes), {source.node_id: source for source in changes.sources}
    steps = []
    for _, group in groupby(changes, attrgetter("key")):
        versions = list(group)
        step = _plan_key(versions, since, until, now, overwrite=overwrite)
        period = [each for each in versions if since <= (each.written_at or since) <= until]
        # The wanted value is the one before the last delete or, for an overwrite, before the period's first write.
        undone = period[-1] if overwrite and period else versions[0]
        if versions[0] in period and (overwrite or undone.is_delete) and _may_lack_previous(undone, versions, sources):
            step = step or Step(versions[0], Outcome.LOST)
            step.is_doubtful = True
        if step is not None:
            steps.append(step)
    return steps


def read_node_time(changes: History) -> float:
    """Return the nodes' Unix time, because a fast clock on this machine would cut a TTL short."""
    return min((source.read_at for source in changes.sources if source.read_at), default=time.time())


def may_lack_later_value(versions: Sequence[Version], sources: Sequence[HistorySource]) -> bool:
    """Whether a key may have had an unlisted value after the oldest of its versions, which are given newest first."""
    dots, by_node = {each.dot for each in versions}, {source.node_id: source for source in sources}
    *later, oldest = versions
    ended = [oldest, *(each for each in later if each.replaced_by is not None)]
    if any(each.replaced_by not in dots and find_uncovered(sources, each.ended_at or 0) for each in ended):
        return True
    return any(_may_lack_previous(each, versions, by_node) for each in later)


def _may_lack_previous(write: Version, versions: Sequence[Version], sources: Mapping[str, HistorySource]) -> bool:
    """Whether a write is missing from its own node's journal, while no other node recorded the value that it ended."""
    source = sources.get(write.dot.origin.node_id)
    if not (write.written_at and has_missed(source, write.written_at)):
        return False
    if earlier := versions[versions.index(write) + 1 :]:
        return (earlier[0].ended_at or inf) > write.written_at + MAX_ARRIVAL_DELAY
    # Otherwise each key that a node without a journal has created would be in doubt.
    return write.is_delete or not (source is None or source.problem)


def _select_values(versions: Sequence[Version], since: float) -> list[Version]:
    """Return the values that a key has had since a time, newest first."""
    dots, values = {each.dot for each in versions}, []
    for each in versions:
        is_earlier = (each.written_at or since) < since
        # A listing has all deletes of its period. A node that was away learns of earlier ones only when it returns.
        if not (each.is_delete or (is_earlier and each.state == "deleted" and each.replaced_by not in dots)):
            values.append(each)
        if is_earlier:  # journals differ, so one may list versions that had been replaced before the period began
            break
    return values


def _plan_key(versions: Sequence[Version], since: float, until: float, now: float, *, overwrite: bool) -> Step | None:
    newest, values = versions[0], _select_values(versions, since)
    if not values:
        return Step(newest, Outcome.UNDATED) if not newest.is_delete and newest.replaced_by is None else None
    wanted = values[-1] if overwrite else values[0]
    is_deleted = newest.is_delete or newest.state == "deleted"
    has_value = not is_deleted and newest.state != "expired"
    if not is_deleted and len(values) == 1:
        return Step(newest, Outcome.CREATED) if has_value and (newest.written_at or since) >= since else None
    content_of = attrgetter("value", "expires_at", "node_bound", "flags")
    if has_value and content_of(newest) == content_of(values[-1]):
        return None
    if not (is_deleted or overwrite):
        return Step(values[-1], Outcome.EDITED) if has_value else None
    if (newest.written_at or max(each.ended_at or since for each in values)) > until:  # a logical clock has no time
        return Step(wanted, Outcome.EDITED_LATER)
    if wanted.state == "expired" or (wanted.expires_at or inf) <= now:
        return Step(wanted, Outcome.EXPIRED)
    if wanted.node_bound:  # a write would bind it to the wrong node
        return Step(wanted, Outcome.NODE_BOUND)
    return Step(wanted, Outcome.RESTORED, newest.dot if has_value else None)


def apply_steps(client: Client, steps: Sequence[Step], durability: str | None, node_time: float) -> None:
    """Write the values of a plan. The step of a key that has changed meanwhile gets the outcome CONFLICT."""
    done, clock_offset = 0, node_time - time.monotonic()
    for writes in split_batches([step for step in steps if step.is_write], _size_of, MAX_APPLY_KEYS, _MAX_BATCH_BYTES):
        batch = {step.version.key: step for step in writes}
        while batch:
            versions = {key: step.version for key, step in batch.items()}
            conditions = {key: step.expected for key, step in batch.items()}
            try:
                _write_versions(client, versions, conditions, durability, time.monotonic() + clock_offset)
            except ConditionFailedError as error:
                batch.pop(error.metadata["key"]).outcome = Outcome.CONFLICT
            except GossipError as error:
                advice = (
                    "pass --unchecked to restore without voters"
                    if error.reason in _NEEDS_VOTERS
                    else "it is safe to run again"
                )
                error.args = (f"{error} ({show.format_count(done, 'key')} restored before; {advice})",)
                raise
            else:
                done += len(batch)
                break


def put_steps(client: Client, steps: Sequence[Step], durability: str | None, node_time: float) -> None:
    """Write the values of a plan without conditions."""
    put_versions(client, [step.version for step in steps if step.is_write], durability, node_time)


def put_versions(client: Client, versions: Iterable[Version], durability: str | None, node_time: float) -> None:
    """Write earlier values as plain puts, which need no voters. Each keeps the rest of its lifetime."""
    clock_offset = node_time - time.monotonic()

    def find_ttl(version: Version) -> float | None:
        return version.expires_at and max(version.expires_at - time.monotonic() - clock_offset, 0.001)

    items = (Item(one.key, _value_of(one), ttl=find_ttl(one), flags=one.flags) for one in versions)
    client.kv.put_many(items, durability=durability)


def _write_versions(
    client: Client,
    versions: Mapping[str, Version],
    conditions: Mapping[str, Dot | None],
    durability: str | None,
    now: float,
) -> None:
    """Write earlier values atomically, with their exact expiry times. `now` is the nodes' Unix time."""
    call = apply_changes(
        conditions=conditions,
        put=[Item(key, _value_of(version), flags=version.flags) for key, version in versions.items()],
        durability=durability,
    )
    request: Any = call.request
    for put in request.puts:
        if (expires_at := versions[put.key].expires_at) is not None:
            put.expire_time.FromMilliseconds(round(expires_at * 1000))
            put.ttl.FromMilliseconds(max(int((expires_at - now) * 1000), 1))
    client.run(call)


def _size_of(step: Step) -> int:
    return count_bytes(_value_of(step.version))


def _value_of(version: Version) -> str | bytes:
    assert version.value is not None  # noqa: S101 - the listing has values, and no delete is restored
    return version.value
