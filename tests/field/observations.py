"""What one side of a comparison saw in a scenario, in a form that can be stored as JSON."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import NamedTuple


class Sample(NamedTuple):
    """One call of the application, or one look at a mirror or watch.

    Attributes:
        at: seconds from the start of the scenario.
        seconds: the duration of a call, or the latency of an event.
        problem: such as "failed", "timed out", "stale" or "missing"; empty if all was well.
    """

    machine: str
    activity: str
    at: float
    seconds: float
    problem: str = ""
    detail: str = ""


@dataclass(slots=True)
class Observations:
    """One run of one scenario.

    Attributes:
        checks: the number of checks, by guarantee.
        violations: the violations, by guarantee.
        starved: the share of the time in which a node was starved of CPU, which excuses some guarantees.
    """

    deployment: str
    event: str
    samples: list[Sample] = field(default_factory=list)
    checks: dict[str, int] = field(default_factory=dict)
    violations: dict[str, list[str]] = field(default_factory=dict)
    starved: float = 0.0

    def save(self, path: Path) -> None:
        """Write a file atomically, so that an interrupted run leaves no partial one."""
        partial = path.with_suffix(".partial")
        partial.write_text(json.dumps(asdict(self)))
        partial.replace(path)

    @classmethod
    def load(cls, path: Path) -> Observations:
        """Read a file of `save`."""
        stored = json.loads(path.read_text())
        return cls(**stored | {"samples": [Sample(*sample) for sample in stored["samples"]]})


def locate_observations(folder: Path, deployment: str, event: str, number: int) -> Path:
    """The file for a run of a scenario, in the folder of a side."""
    return folder / f"{deployment}.{event}.{number}.json"
