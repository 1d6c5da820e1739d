"""The demo's display state: steps, nodes and totals. `Story` writes it, and views read it."""

from dataclasses import dataclass, field
from enum import StrEnum

from gossip_grpc.client import Status
from gossip_grpc.lab.demo.agreement import ReplicaState, majority_state


class StepState(StrEnum):
    """The progress of a step."""

    WAITING = "waiting"
    RUNNING = "running"
    DONE = "ok"
    FAILED = "FAILED"


class NodeState(StrEnum):
    """The state of a node's process, as the demo sees it."""

    STARTING = "starting"
    UP = "up"
    CATCHING_UP = "catching up"
    KILLED = "killed"
    ENDED = "exited"
    """The process exited, or something other than the demo killed it."""


@dataclass(slots=True)
class StoryStep:
    """One step of the demo.

    Attributes:
        name: a short name for tables.
        title: a description of the step.
        progress: the step's state.
        done: completed units of work.
        total: all units of work.
        detail: the current activity; after success, a summary of the result.
        seconds: the duration, including convergence.
        agreed: node -> seconds from the last write until it converged; empty if the step does not wait for that.
        problems: the failed checks.
    """

    name: str
    title: str
    progress: StepState = StepState.WAITING
    done: int = 0
    total: int = 0
    detail: str = ""
    seconds: float = 0.0
    agreed: dict[str, float] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    @property
    def outcome(self) -> str:
        """The step's result, in one line."""
        if not self.problems:
            return self.detail
        more = f" (and {len(self.problems) - 1:,} more)" if len(self.problems) > 1 else ""
        return self.problems[0].partition("\n")[0] + more


@dataclass(slots=True)
class NodeRow:
    """One row of the table of nodes."""

    node: str
    life: NodeState = NodeState.STARTING
    address: str = ""
    status: Status | None = None
    counter: int = 0


@dataclass(slots=True)
class DemoTotals:
    """Operation counts for the summary."""

    writes: int = 0
    reads: int = 0
    kills: int = 0
    bytes: int = 0


@dataclass(slots=True)
class Board:
    """Everything that a view displays."""

    rows: dict[str, NodeRow]
    steps: list[StoryStep] = field(default_factory=list)
    tally: DemoTotals = field(default_factory=DemoTotals)
    counter: int = 0
    """The sum of all acknowledged increments."""

    def list_problems(self) -> list[str]:
        """All failed checks and unfinished steps; empty only if every step succeeded."""
        wrong = [f"{step.name}: {problem}" for step in self.steps for problem in step.problems]
        missing = [step.name for step in self.steps if step.progress in (StepState.WAITING, StepState.RUNNING)]
        return [*wrong, *([f"not reached: {', '.join(missing)}"] if missing else [])]

    def format_verdict(self) -> str:
        """The overall result, in one sentence."""
        if any(step.problems for step in self.steps):
            return "Some checks failed."
        if self.list_problems():
            return "The demo ended early."
        return f"All {len(self.rows)} nodes converged on the expected data."

    def format_totals(self) -> dict[str, str]:
        """The totals for the summary, by label."""
        tally = self.tally
        return {
            "writes": f"{tally.writes:,}",
            "reads compared": f"{tally.reads:,}",
            "counter": f"{self.counter:,}",
            "kills": f"{tally.kills}",
            "sent between nodes": f"{tally.bytes / 1e3:,.0f} kB",
        }

    def timed_steps(self) -> list[StoryStep]:
        """The steps that have convergence times."""
        return [step for step in self.steps if step.agreed]

    def replica_states(self) -> dict[str, ReplicaState]:
        """The states of the nodes that respond."""
        return {row.node: ReplicaState.from_status(row.status) for row in self.rows.values() if row.status is not None}

    def majority_state(self) -> ReplicaState | None:
        """The state that most nodes share, if there is one."""
        return majority_state(self.replica_states().values())


def format_duration(seconds: float) -> str:
    """Format a duration as milliseconds below one second, otherwise as seconds with one decimal."""
    return f"{seconds * 1000:.0f} ms" if seconds < 0.9995 else f"{seconds:.1f} s"
