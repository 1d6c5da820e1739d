"""An abstract model of retirement, explored exhaustively. It shares no code with the store.

A past member has written the values 1 and 2. Of three replicas, one has seen both, one the first, and one neither. In
any order, replicas delete and purge values, sync, receive delayed rumors, and retire the member.
"""

from collections.abc import Iterator
from itertools import permutations
from typing import NamedTuple

import pytest

VALUES = frozenset({1, 2})
NOTHING: frozenset[int] = frozenset()


class Replica(NamedTuple):
    held: frozenset[int] = NOTHING
    listed: frozenset[int] = NOTHING  # the member's entry in the version vector
    archived: frozenset[int] = NOTHING
    deleted: frozenset[int] = NOTHING  # the deletes that it must reflect; known only to the checker

    @property
    def covered(self) -> frozenset[int]:
        return self.listed | self.archived


def sync(receiver: Replica, sender: Replica, design: str) -> Replica:
    purged = (sender.listed if design == "archive without dropping" else sender.covered) - sender.held
    held = (receiver.held | (sender.held - receiver.covered)) - purged
    archived = receiver.archived | sender.archived
    return Replica(held, (receiver.listed | sender.listed) - archived, archived, receiver.deleted | sender.deleted)


def local_steps(replica: Replica, design: str) -> Iterator[Replica]:
    for value in replica.held:
        yield replica._replace(held=replica.held - {value}, deleted=replica.deleted | {value})
    for value in VALUES - replica.covered:
        yield replica._replace(held=replica.held | {value}, listed=replica.listed | {value})
    has_gap = replica.covered == {2} and design != "archive despite gaps"
    if replica.listed and not replica.held and not has_gap:
        prefix = frozenset(range(1, max(replica.covered) + 1))
        archived = {"forget by age": NOTHING, "generation floor": VALUES}.get(design, prefix)
        yield replica._replace(listed=NOTHING, archived=archived)


def find_violation(design: str) -> str | None:
    pending = [(Replica(VALUES, VALUES), Replica(frozenset({1}), frozenset({1})), Replica())]
    seen = set(pending)
    while pending:
        state = pending.pop()
        if any(replica.held & replica.deleted for replica in state):
            return "a deleted value returns"
        if any(replica.covered - replica.held - replica.deleted for replica in state):
            return "a write is lost"
        steps = [(index, after) for index in range(3) for after in local_steps(state[index], design)]
        steps += [(index, sync(state[index], state[other], design)) for index, other in permutations(range(3), 2)]
        successors = {(*state[:index], after, *state[index + 1 :]) for index, after in steps} - seen
        seen |= successors
        pending += successors
    return None


@pytest.mark.parametrize(
    ("design", "violation"),
    [
        ("archive", None),
        ("forget by age", "a deleted value returns"),
        ("generation floor", "a write is lost"),
        ("archive without dropping", "a deleted value returns"),
        ("archive despite gaps", "a write is lost"),
    ],
)
def test_only_an_exact_archive_is_safe(design: str, violation: str | None) -> None:
    assert find_violation(design) == violation
