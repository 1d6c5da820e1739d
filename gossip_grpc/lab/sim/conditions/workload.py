"""The actions `update` and `create`, and their checker.

An update appends a unique token to the list in one key, or to those in several keys at once. A create claims a name.

| check        | invariant                                                                                       |
| ------------ | ----------------------------------------------------------------------------------------------- |
| `conditions` | the token of an acknowledged call is in each of its keys, so no name is given twice             |
| `conditions` | no token is there twice, and none of a call that was reported to have had no effect             |
| `progress`   | a call that the schedule marks as `required` succeeds                                           |

Without `strict_conditions`, a write is excused if its member was declared dead by a node that lacked the write.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from gossip_grpc.core.conditions.changes import Change, Conflict
from gossip_grpc.core.conditions.reservation import DecidedWrite
from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.core.messages import DecisionProgress
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import Reason
from gossip_grpc.lab.sim.conditions.calls import Outcome, Process, SimulatedCall
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.schedule import Action
from gossip_grpc.lab.sim.world import World

CALL_TIMEOUT, REQUIRED_TIMEOUT = 5.0, 3.0
"""Seconds that a call may take from when its node begins to serve it, and that a required call may take in all."""

MAX_ATTEMPTS = 6
"""The conflicts after which an update gives up."""

EXPIRING_PREFIX, TTL_MILLISECONDS = "expiring", 1_800_000
"""Keys with this prefix get a TTL, which outlasts any schedule unless a clock is wrong."""

_PENDING = "pending"


@dataclass(eq=False)
class _Operation:
    """One action. Its outcome is `acknowledged`, the reason of an error, or `pending` if no response has come."""

    action: Action
    token: str
    outcome: str = _PENDING
    write: DecidedWrite | None = None
    is_excused: bool = False

    @property
    def keys(self) -> tuple[str, ...]:
        return self.action.args[1:]

    def __str__(self) -> str:
        return f"{self.action.verb} {' '.join(self.keys)} at {self.action.nodes[0]} and {self.action.time:g} s"


class ConditionsWorkload:
    """The conditional writers of a world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._operations: list[_Operation] = []
        self._processes: dict[str, Process] = {}
        world.after_progress.append(self._on_progress)
        world.after_change.append(self._on_member_change)

    @property
    def outcomes(self) -> list[str]:
        """The outcome of each action, in the order of their beginnings."""
        return [operation.outcome for operation in self._operations]

    def find_process(self, name: str) -> Process | None:
        """Return the process of a host; None while the host is down."""
        host = self._world.hosts.get(name)
        if host is None or host.engine is None:
            return None
        if name not in self._processes or self._processes[name].engine is not host.engine:
            self._processes[name] = Process(self._world, host, host.engine)
        return self._processes[name]

    def _on_progress(self, host: SimulatedHost, progress: DecisionProgress) -> None:
        if (process := self.find_process(host.name)) is not None:
            process.on_progress(progress)

    def compare_clocks(self) -> None:
        """Tell each node how its wall clock differs from the others, as server/diagnostics/vitals.py does."""
        world = self._world
        for host in world.live_hosts():
            others = [other for other in world.live_hosts(host.cluster) if other is not host]
            leads = sorted(host.wall_time(world.now) - other.wall_time(world.now) for other in others)
            skew = min(leads, key=abs) if len(leads) > 1 else 0.0
            host.protocol.engine.on_clocks_compared(leads, skew, was_set=False)

    # Clients

    def apply(self, action: Action) -> None:
        """Begin an action. A paused node gets the call when it resumes."""
        if (process := self.find_process(action.nodes[0])) is None:
            return
        operation = _Operation(action, f"t{len(self._operations)}")
        self._operations.append(operation)
        process.run_after(0.0, self._attempt, process, operation, {}, 1)
        if action.args[0]:
            self._world.at(self._world.now + REQUIRED_TIMEOUT, partial(self._check_required, operation))

    def _attempt(self, process: Process, operation: _Operation, seen: dict[str, Record | None], attempt: int) -> None:
        store, is_create = process.engine.store, operation.action.verb == "create"
        entries = {key: None if is_create else store.registers.read(key, process.now) for key in operation.keys} | seen
        change = Change(
            [(key, None if entry is None else entry.dot) for key, entry in entries.items()],
            [_append_token(key, entry, operation.token) for key, entry in entries.items()],
            [],
            frozenset(key for key, entry in entries.items() if entry is not None),
        )

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Conflict) and not is_create and attempt < MAX_ATTEMPTS:
                seen[outcome.key] = outcome.entry
                process.run_after(0.001 * attempt, self._attempt, process, operation, seen, attempt + 1)
            else:
                self._finish(operation, outcome)

        SimulatedCall(process, self.find_process, change, CALL_TIMEOUT, on_outcome).attempt()

    def _finish(self, operation: _Operation, outcome: Outcome) -> None:
        if isinstance(outcome, DecidedWrite):
            operation.outcome, operation.write = ACKNOWLEDGED, outcome
        else:
            operation.outcome = Reason.CONDITION_FAILED if isinstance(outcome, Conflict) else outcome.reason
        if (trace := self._world.trace) is not None:
            what = f"{operation.token}, {operation}: {operation.outcome}"
            trace.add_event(self._world.now, "decided", operation.action.nodes[0], what=what)

    # Checks

    def _check_required(self, operation: _Operation) -> None:
        if operation.outcome != ACKNOWLEDGED:
            self._world.record_failure(f"progress: {operation} has the outcome {operation.outcome}")

    def _on_member_change(self, host: SimulatedHost, change: MemberChange) -> None:
        if change.after is not MemberState.DEAD or host.spec.strict:
            return
        for operation in self._operations:
            for record in () if operation.write is None else operation.write.records:
                is_missing = record.origin.node_id == change.node_id and not host.store.coverage.covers(*record.dot)
                operation.is_excused |= is_missing

    def find_violations(self) -> Iterator[str]:
        """Compare the outcomes with the keys. Call this once the cluster has converged."""
        hosts = [host for host in self._world.live_hosts() if host.engine is not None and host.engine.ready]
        for operation in self._operations if hosts else ():
            for key in operation.keys:
                count = _list_tokens(hosts[0].store.registers.get(key)).count(operation.token)
                if count > (operation.outcome in (ACKNOWLEDGED, Reason.OUTCOME_UNKNOWN, _PENDING)):
                    yield f"conditions: {operation} has the outcome {operation.outcome}, and {count} effects on {key}"
                elif not count and operation.outcome == ACKNOWLEDGED and not operation.is_excused:
                    yield f"conditions: {operation} was acknowledged, and is missing from {key}"


def _list_tokens(entry: Record | None) -> list[str]:
    return [] if entry is None else str(entry.content.value if entry.is_lease else entry.content).split()


def _append_token(key: str, entry: Record | None, token: str) -> PutEntry:
    ttl = TTL_MILLISECONDS if entry is None and key.startswith(EXPIRING_PREFIX) else 0
    return PutEntry(key, " ".join([*_list_tokens(entry), token]), ttl)
