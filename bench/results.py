"""The results of a benchmark: measurements, their samples and their targets."""

import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any


@dataclass(frozen=True, slots=True)
class Target:
    """A bound on the median."""

    bound: float
    at_least: bool

    def met(self, value: float) -> bool:
        return value >= self.bound if self.at_least else value <= self.bound

    def __str__(self) -> str:
        return f"{'>=' if self.at_least else '<='} {number(self.bound)}"


@dataclass(slots=True)
class Measurement:
    """One row of the results. `details` adds data to the JSON, and `note` adds text to the printed table.

    `who` names the system if several are compared. Each system gets a column in the page's table.
    """

    what: str
    unit: str
    values: Sequence[float]
    target: Target | None = None
    note: str = ""
    details: dict[str, Any] = field(default_factory=dict)
    who: str = ""

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    @property
    def met(self) -> bool | None:
        """Whether the median meets the target; None if there is no target."""
        return self.target.met(self.median) if self.target else None

    def spread(self) -> str:
        """The range of the values, or p10, p90 and the maximum if there are many."""
        values = sorted(self.values)
        if len(values) == 1:
            return ""
        if len(values) >= 20:
            deciles = statistics.quantiles(values, n=10)
            return f"p10 {number(deciles[0])}, p90 {number(deciles[-1])}, max {number(values[-1])}"
        return f"{number(values[0])} to {number(values[-1])}, {len(values)} runs"

    def as_json(self) -> dict[str, Any]:
        target = {"bound": self.target.bound, "at_least": self.target.at_least} if self.target else None
        return {
            "who": self.who,
            "what": self.what,
            "unit": self.unit,
            "median": self.median,
            "values": list(self.values),
            "target": target,
            "met": self.met,
            "note": self.note,
            "details": self.details,
        }


@dataclass(frozen=True, slots=True)
class Benchmark:
    """A named benchmark. `run` takes the number of runs."""

    name: str
    summary: str
    run: Callable[[int], list[Measurement]]


def repeated(measure: Callable[[], list[Measurement]]) -> Callable[[int], list[Measurement]]:
    """Make a benchmark from a function that measures one run. A row has the samples of the runs that returned it."""

    def run(runs: int) -> list[Measurement]:
        rows: dict[tuple[str, str, str], list[Measurement]] = {}
        for _ in range(runs):
            for one in measure():
                rows.setdefault((one.who, one.what, one.unit), []).append(one)
        return [replace(row[0], values=[value for one in row for value in one.values]) for row in rows.values()]

    return run


def divide_by_median(values: Iterable[float], baseline: Iterable[float]) -> list[float]:
    """Ratios whose median is the ratio of the two medians, so that it agrees with the other rows of its table."""
    median = statistics.median(baseline)
    return [value / median for value in values]


def at_least(bound: float) -> Target:
    return Target(bound, at_least=True)


def at_most(bound: float) -> Target:
    return Target(bound, at_least=False)


def number(value: float) -> str:
    """Format a number with about three significant digits."""
    size = abs(value)
    if size >= 1000 or value == int(value):
        return f"{value:,.0f}"
    return f"{value:.0f}" if size >= 100 else f"{value:.1f}" if size >= 10 else f"{value:.2f}"
