"""Checks that batches stay whole and events stay in order, after every input of every node.

| check     | invariant                                                                                                |
| --------- | -------------------------------------------------------------------------------------------------------- |
| `batches` | the keys of a prefix that only `batch` writes all come from the same batch, or are all absent            |
| `events`  | a process delivers each event once, and skips or reorders a publisher's events only after it has told    |
|           | its subscribers of a gap. Without a fault, it has no reason to do so                                     |
"""

from dataclasses import dataclass, field

from gossip_grpc.core.crdt.events import event_of
from gossip_grpc.core.model.records import Dot, Kind
from gossip_grpc.core.replica.store import Store
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.scenario import CLIENT_VERBS
from gossip_grpc.lab.sim.world import World


@dataclass(slots=True)
class _Progress:
    """How far the store of one process has been checked."""

    store: Store
    version: int = -1
    next_number: int = 1
    delivered: set[Dot] = field(default_factory=set)


class OrderingCheck:
    """Checks a world from its start, if its schedule has batches or events."""

    def __init__(self, world: World) -> None:
        actions = [*world.schedule.actions, *(repeat.action for repeat in world.schedule.repeats)]
        self._world = world
        self._batch_sizes: dict[str, int] = {one.args[0]: one.args[1] for one in actions if one.verb == "batch"}
        faults = (one.time for one in actions if one.verb not in (*CLIENT_VERBS, "agree", "check"))
        self._first_fault = min(faults, default=world.schedule.end)
        self._progress: dict[str, _Progress] = {}
        self._reported: set[str] = set()
        if any(action.verb in ("batch", "publish") for action in actions):
            world.after_input.append(self._after_input)

    def _report(self, check: str, problem: str) -> None:
        if check not in self._reported:  # the first one has the cause
            self._reported.add(check)
            self._world.record_failure(f"{check}: {problem}")

    def _after_input(self, host: SimulatedHost) -> None:
        progress = self._progress.get(host.name)
        if progress is None or progress.store is not host.store:
            progress = self._progress[host.name] = _Progress(host.store)
        if progress.version != host.store.version:
            progress.version = host.store.version
            self._check_batches(host)
        if progress.next_number < host.store.events.retained_numbers.stop:
            self._check_events(host, progress)

    def _check_batches(self, host: SimulatedHost) -> None:
        for prefix, size in self._batch_sizes.items():
            records = [host.store.get(Kind.REGISTER, f"{prefix}{number}") for number in range(1, size + 1)]
            if len({record and (record.origin, record.clock) for record in records}) > 1:
                dots = ", ".join(str(record.dot) if record else "none" for record in records)
                self._report("batches", f"{host.name} shows a part of a batch of {prefix}: {dots}")

    def _check_events(self, host: SimulatedHost, progress: _Progress) -> None:
        events = host.store.events
        numbers = range(progress.next_number, events.retained_numbers.stop)
        progress.next_number = numbers.stop
        for record in map(events.get_delivered, numbers):
            previous = Dot(record.origin, event_of(record).previous)
            if record.dot in progress.delivered:
                self._report("events", f"{host.name} delivers {record.dot} twice")
            progress.delivered.add(record.dot)
            # After a restart, a publisher names its last write of any kind.
            is_event = self._world.history.has_write(previous, [("event", event_of(record).topic)])
            # A process that has started since may have missed the event before it had a subscriber.
            is_excused = host.life.start > 0 or (events.gaps.count and self._world.now >= self._first_fault)
            if is_event and previous not in progress.delivered and not is_excused:
                self._report("events", f"{host.name} delivers {record.dot} without {previous}")
