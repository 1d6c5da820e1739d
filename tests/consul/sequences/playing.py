"""Plays a sequence at Consul and at another cluster, and shortens one that shows a difference."""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

from tests.consul.agents import AGENTS, Cluster, wait_until
from tests.consul.sequences.differences import INDEX, Difference, compare_responses
from tests.consul.sequences.sides import Side, Snapshot
from tests.consul.sequences.steps import Call, Step, Switch, draw_sequence
from tests.consul.sequences.targets import Targets
from tests.consul.sequences.tolerances import is_tolerated

SETTLING_TIMEOUT = 20.0
"""The seconds that the other cluster gets to show what Consul shows."""

SHRINKING_TIMEOUT = 120.0
"""After these seconds, the shortest sequence so far is reported."""


class Failure(NamedTuple):
    """The differences after the last of some steps."""

    steps: Sequence[Step]
    differences: list[Difference]

    def resembles(self, other: Failure) -> bool:
        return not {one.field for one in self.differences}.isdisjoint(one.field for one in other.differences)

    def describe(self, seed: int) -> str:
        steps = [f"{number:4}. {step}" for number, step in enumerate(self.steps, 1)]
        # Most differences show at every member, and in several reads.
        distinct = {(one.field, str(one.theirs), str(one.ours)): one for one in reversed(self.differences)}
        return "\n".join(
            (
                f"Seed {seed} differs from Consul. Repeat it with `make test-sequences ARGS='--seeds {seed}..{seed}'`.",
                "The shortest sequence that was found:",
                *(steps or ["    no step: the clusters differ when new, or after the removal of all they had"]),
                "The differences:",
                *(f"    {one}" for one in list(reversed(distinct.values()))[:15]),
            )
        )


class Player:
    """Real Consul, the cluster that is compared with it, and the targets of their probes."""

    def __init__(self, consul: Cluster, other: Cluster, targets: Targets, timeout: float = SETTLING_TIMEOUT) -> None:
        self._clusters = consul, other
        self._targets = targets
        self._timeout = timeout

    def check(self, seed: int) -> str | None:
        """Play the sequence of a seed, and return the report of its failure."""
        failure = self.play(draw_sequence(seed))
        return failure and self.shrink(failure).describe(seed)

    def play(self, steps: Sequence[Step], timeout: float | None = None) -> Failure | None:
        """Play until the first difference that is not tolerated."""
        timeout = timeout or self._timeout
        theirs, ours = sides = [Side(cluster, self._targets) for cluster in self._clusters]
        self._targets.reset()
        for side in sides:
            side.clear()
        if differences := _compare_settled(theirs, ours, timeout):
            return Failure([], differences)
        with ThreadPoolExecutor(len(sides)) as pool:  # so that restarts and timers take their time once
            for count, step in enumerate(steps, 1):
                if isinstance(step, Switch):
                    self._targets.switch(*step)
                outcomes = pool.map(Side.perform, sides, (step, step))
                request = f"{step.method} {step.path}" if isinstance(step, Call) else type(step).__name__
                found = compare_responses(getattr(step, "agent", ""), request, *outcomes)
                differences = [one for one in found if not is_tolerated(one, theirs.history[-1])]
                if differences := differences or _compare_settled(theirs, ours, timeout):
                    return Failure(steps[:count], differences)
        return None

    def shrink(self, failure: Failure) -> Failure:
        """Leave out ever smaller runs of steps, as long as the same field differs."""
        deadline, shortest, size = time.monotonic() + SHRINKING_TIMEOUT, failure, len(failure.steps)
        while size:
            end = len(shortest.steps) - 1  # the last step stays, because it shows the difference
            while end > 0 and time.monotonic() < deadline:
                start = max(end - size, 0)
                found = self.play([*shortest.steps[:start], *shortest.steps[end:]], min(self._timeout, 3))
                if found and found.resembles(failure):
                    shortest = found
                end = min(start, len(shortest.steps) - 1)
            size //= 2
        # The attempts were impatient, so a slow cluster may have misled them.
        confirmed = shortest is not failure and self.play(shortest.steps)
        return confirmed or failure


def _compare_settled(theirs: Side, ours: Side, timeout: float) -> list[Difference]:
    """Wait until Consul has settled, and then until all our members show the same. Return what still differs."""
    expected, shown, differences = theirs.read_settled_consul(), {}, []

    def is_equal() -> bool:
        shown.update(ours.read_all())
        differences[:] = (one for one in _compare_snapshots(expected, shown) if not is_tolerated(one, expected))
        return not differences

    with suppress(TimeoutError):
        wait_until(is_equal, "equal reads", timeout)
    theirs.history.append(expected)
    ours.history.append(shown)
    return differences or list(_find_unmoved_indexes(theirs.history[-2:], ours.history[-2:]))


def _compare_snapshots(theirs: Snapshot, ours: Snapshot) -> Iterator[Difference]:
    for member, responses in ours.items():
        expected = theirs.get(member, theirs[AGENTS[0]])
        for path, response in responses.items():
            yield from compare_responses(member, f"GET {path}", expected[path], response)


def _find_unmoved_indexes(theirs: Sequence[Snapshot], ours: Sequence[Snapshot]) -> Iterator[Difference]:
    """A blocking query misses a change that leaves the index as it was."""
    for member in AGENTS:
        for path, new in theirs[-1][member].items():
            old, our_old, our_new = (snapshot[member][path] for snapshot in (theirs[0], ours[0], ours[-1]))
            if old.index_header != new.index_header and our_old.index_header == our_new.index_header:
                changes = compare_responses(member, f"GET {path}", old, new)
                if any(not is_tolerated(one, theirs[0]) and not is_tolerated(one, theirs[-1]) for one in changes):
                    yield Difference(member, f"GET {path}", (INDEX,), "a new index", "the same index", new)
