"""What `consul sync` has changed and what has failed, for its output, its metrics and its own check."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal, NamedTuple

from gossip_grpc.cli.consul.api import Api, ApiError, OutageError

MAX_PROBLEMS = 1_000
"""The rejected items that are remembered for one task."""

type Action = Literal["put", "delete"]
type Kind = Literal["instance", "machine", "key"]


class Change(NamedTuple):
    """A write or a delete in one system."""

    system: str
    action: Action
    kind: Kind
    name: str

    def __str__(self) -> str:
        return f"{self.system}: {self.action} {self.kind} {self.name}"


class Report:
    """The state of all tasks. A task, such as the copying of one service, fails until it next succeeds.

    Args:
        on_problem: gets each new message, and whether that is an outage.
    """

    def __init__(self, on_change: Callable[[Change], None], on_problem: Callable[[str, bool], None]) -> None:
        self._on_change = on_change
        self._on_problem = on_problem
        self._lock = threading.Lock()
        self._changes: Counter[tuple[str, str, str]] = Counter()
        self._outages: dict[str, str] = {}
        self._problems: dict[str, list[str]] = {}

    def add_change(self, target: Api, action: Action, kind: Kind, name: str) -> None:
        with self._lock:
            self._changes[target.name, kind, action] += 1
            self._on_change(Change(target.name, action, kind, name))

    @contextmanager
    def running(self, task: str, *, is_vital: bool = False) -> Iterator[list[str]]:
        """Run a task once, and record its ApiError. The task appends what it must skip to the yielded list.

        Args:
            is_vital: even a rejection is an outage, because nothing is copied without this task.
        """
        problems: list[str] = []
        outage = ""
        try:
            yield problems
        except ApiError as error:
            if is_vital or isinstance(error, OutageError):
                outage = str(error)
            else:
                problems.append(f"{task}: {error}")
        with self._lock:
            if outage:
                if outage not in self._outages.values():
                    self._on_problem(outage, True)
                self._outages[task] = outage
                return
            self._outages.pop(task, None)
            known = set(self._problems.pop(task, ()))
            if problems:
                self._problems[task] = problems[:MAX_PROBLEMS]
            for message in problems[:MAX_PROBLEMS]:
                if message not in known:
                    self._on_problem(message, False)

    def has_failed(self, task: str) -> bool:
        return task in self._outages or task in self._problems

    def has_outage(self, task: str) -> bool:
        return task in self._outages

    def list_outages(self) -> list[str]:
        with self._lock:
            return sorted(set(self._outages.values()))

    def list_problems(self) -> list[str]:
        with self._lock:
            return [message for messages in self._problems.values() for message in messages]

    def count_changes(self) -> dict[tuple[str, str, str], int]:
        """Return the number of changes by system, kind and action."""
        with self._lock:
            return dict(self._changes)
