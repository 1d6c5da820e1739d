"""Decides from the stored observations of two releases what has become worse for the application.

Each activity of each machine is compared with itself in the same scenario, by the number of samples with each problem.
Nothing here knows an activity or a bug. Faults and a busy machine cause problems on both sides, in varying numbers, so
a difference counts only if it is large, and only if it appears in every run of its scenario.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.field.observations import Observations

FACTOR, MARGIN = 2, 3
"""A problem is worse if its count is at least `FACTOR` times the earlier one, plus `MARGIN`."""

SLOW_MARGIN = 6
"""The margin for slow calls, of which one stall of the test machine causes several in every activity."""

SLOW = 1.0
"""Seconds after which a successful call is slow."""

ERRORS = ("failed", "timed out")

Subject = tuple[str, str, str]
"""A machine, an activity and a problem."""


@dataclass(frozen=True, slots=True)
class Regression:
    """A problem that the later release has more often.

    Attributes:
        before: the problem's count in each run of the earlier release.
        after: the same for the later release.
        samples: the number of samples of the activity in the first run of the later release.
        example: the detail of one sample with the problem.
    """

    machine: str
    activity: str
    problem: str
    before: tuple[int, ...]
    after: tuple[int, ...]
    samples: int
    example: str

    @property
    def subject(self) -> Subject:
        """What has become worse."""
        return self.machine, self.activity, self.problem

    def __str__(self) -> str:
        before, after = (", ".join(map(str, counts)) for counts in (self.before, self.after))
        example = f" ({' '.join(self.example.split())})" if self.example else ""
        return f"{self.activity} at {self.machine}: {self.problem} {before} -> {after} of {self.samples}{example}"


def count_problems(run: Observations) -> Counter[Subject]:
    """Count the samples with each problem. A call that timed out has also failed."""
    counts: Counter[Subject] = Counter()
    for sample in run.samples:
        problems = {sample.problem} - {""}
        if sample.problem == "timed out":
            problems.add("failed")
        elif sample.seconds > SLOW and sample.problem != "failed":
            problems.add("slow")
        counts.update((sample.machine, sample.activity, problem) for problem in problems)
    return counts


def find_regressions(before: Sequence[Observations], after: Sequence[Observations]) -> Iterator[Regression]:
    """Yield the problems that are worse in each run of the later release than in any run of the earlier one."""
    earlier, later = [count_problems(run) for run in before], [count_problems(run) for run in after]
    examples = {(one.machine, one.activity, one.problem): one.detail for one in reversed(after[0].samples)}
    totals = Counter((one.machine, one.activity) for one in after[0].samples)
    for subject in sorted(later[0]):
        if all(_is_worse(subject, old, new) for old in earlier for new in later):
            counts = [tuple(run[subject] for run in side) for side in (earlier, later)]
            yield Regression(*subject, *counts, totals[subject[:2]], examples.get(subject, ""))


def _is_worse(subject: Subject, old: Counter[Subject], new: Counter[Subject]) -> bool:
    machine, activity, problem = subject
    count = new[subject]
    if problem not in ERRORS:  # a slow or stale result is no worse than the failure that it replaces
        count -= max(0, old[machine, activity, "failed"] - new[machine, activity, "failed"])
    return count >= FACTOR * old[subject] + (SLOW_MARGIN if problem == "slow" else MARGIN)


def find_idle_activities(before: Sequence[Observations], after: Sequence[Observations]) -> list[str]:
    """The activities that have never had a result in the later release. They compare nothing, or have gone silent."""
    worked: defaultdict[str, bool] = defaultdict(bool)
    for runs, is_later in ((before, False), (after, True)):
        for sample in (sample for run in runs for sample in run.samples):
            worked[sample.activity] |= is_later and sample.problem not in ERRORS
    return sorted(activity for activity, has_worked in worked.items() if not has_worked)
