"""The updates of watchers and subscribers match the store, in random simulated clusters with every fault."""

import re
from collections.abc import Hashable
from functools import cache
from itertools import count, islice, pairwise
from random import Random

import pytest

from gossip_grpc.core.crdt.events import REORDER_TIMEOUT
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.model.changes import CounterUpdate, EventUpdate, RegisterUpdate, SetUpdate
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.generate import generate
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.lab.sim.world import World

pytestmark = [pytest.mark.no_cover, pytest.mark.long]

SEEDS = 12

EVENTS = 60
"""Events published per schedule."""

SPREAD = 20.0
"""Virtual seconds without events at the end, so that all events can arrive."""

Shown = dict[Hashable, object]


def shown(store: Store) -> Shown:
    """All that clients see of a store."""
    found: Shown = {key: store.registers.get(key) for key in store.registers.keys.after()}
    found.update({("counter", key): store.counters.value(key) for key in store.counters.keys.after()})
    found.update({("set", key, one): True for key in store.sets.keys.after() for one in store.sets.elements(key)})
    return {name: value for name, value in found.items() if value}


class Watcher:
    """Watches everything at a node from its start, and builds its view from the updates alone."""

    def __init__(self, engine: Engine) -> None:
        self.store = engine.store
        self.store.changes.set_watched(on=True)
        self.known = shown(self.store)
        self.events: list[tuple[float, Dot]] = []
        self.wrong: list[str] = []

    def read(self, now: float) -> None:
        for update in self.store.changes.take_updates():
            match update:
                case EventUpdate(record):
                    self.events.append((now, record.dot))
                case RegisterUpdate(key, before, after):
                    self._change(key, before, after)
                case CounterUpdate(key, old, new):
                    self._change(("counter", key), old or None, new or None)
                case SetUpdate(key, element, present):
                    self._change(("set", key, element), None if present else True, present or None)

    def _change(self, name: Hashable, before: object, after: object) -> None:
        if self.known.get(name) != before:
            self.wrong.append(f"{name} was {self.known.get(name)}, but the update says that it was {before}")
        if after is None:
            self.known.pop(name, None)
        else:
            self.known[name] = after


class Streams:
    """Watchers at all nodes of a world, and publishers."""

    def __init__(self, world: World, seed: int) -> None:
        self.watchers: dict[Engine, Watcher] = {}
        self.published: dict[Dot, float] = {}
        self.refused: list[tuple[float, LocalError]] = []
        """With the seconds for which the node had run."""
        self._world = world
        self._rng = Random(seed)
        world.after_input.append(self._read)
        for host in world.hosts.values():
            self._read(host)
        for _ in range(EVENTS):
            world.at(self._rng.uniform(0.0, world.schedule.end - SPREAD), self._publish)

    def _read(self, host: SimulatedHost) -> None:
        if host.engine is not None:
            if host.engine not in self.watchers:
                self.watchers[host.engine] = Watcher(host.engine)
            self.watchers[host.engine].read(self._world.now)

    def _publish(self) -> None:
        host = self._rng.choice(list(self._world.hosts.values()))
        if host.engine is None or host.paused or host.engine.leaving:
            return
        try:
            record = host.engine.writes.publish("news", "x", "", host.monotonic_time(self._world.now))
        except LocalError as error:
            self.refused.append((self._world.now - host.life.start, error))
            return
        self.published[record.dot] = self._world.now
        self._world.pump(host)


def play(seed: int, *, crashes: bool = True) -> Streams:
    """Run a random schedule without corruption (which causes no update), clock drift and restores."""
    left_out = "rot|drift|restore" if crashes else "rot|drift|restore|crash"
    lines = [line for line in generate(seed).splitlines() if not re.search(f" ({left_out}) ", line)]
    world = Simulation(parse("\n".join(lines)), seed)
    streams = Streams(world, seed)
    world.run()
    return streams


@cache
def random_runs() -> list[Streams]:
    """Runs that several tests share. They are no fixture, because `no_cover` does not apply to fixtures."""
    return [play(seed) for seed in range(SEEDS)]


def test_a_watcher_knows_what_the_node_shows_and_no_change_surprises_him() -> None:
    for seed, streams in enumerate(random_runs()):
        for watcher in streams.watchers.values():
            assert watcher.wrong == [], f"seed {seed}"
            assert watcher.known == shown(watcher.store), f"seed {seed}"


def test_no_event_is_told_twice() -> None:
    assert sum(len(watcher.events) for streams in random_runs() for watcher in streams.watchers.values()) > 10 * SEEDS
    for seed, streams in enumerate(random_runs()):
        for watcher in streams.watchers.values():
            dots = [dot for _, dot in watcher.events]
            assert len(dots) == len(set(dots)), f"seed {seed}"


def test_events_of_one_node_are_told_in_order_unless_one_is_late() -> None:
    for seed, streams in enumerate(random_runs()):
        following = {before: after for before, after in pairwise(sorted(streams.published)) if before[0] == after[0]}
        for watcher in streams.watchers.values():
            last: dict[Origin, int] = {}
            for at, dot in watcher.events:
                if dot.sequence < last.get(dot.origin, 0):
                    late = at - streams.published[following[dot]]
                    assert late >= REORDER_TIMEOUT, (
                        f"seed {seed}: {dot} came {late} s after the next was published, and later"
                    )
                last[dot.origin] = max(dot.sequence, last.get(dot.origin, 0))


def test_each_event_reaches_every_node_where_nobody_crashes() -> None:
    tried = 0
    # Schedules that reap have nodes that leave, and partitions that outlast the retention of events.
    for seed in islice((seed for seed in count() if "reap=" not in generate(seed)), SEEDS):
        if " join " in generate(seed):
            continue  # newcomers get what is kept
        streams = play(seed, crashes=False)
        for watcher in streams.watchers.values():
            missed = streams.published.keys() - {dot for _, dot in watcher.events}
            assert not missed, f"seed {seed}: {watcher.store.origin} never got {missed}"
            tried += len(streams.published)
    assert tried > 100 * SEEDS


def test_a_node_that_runs_takes_writes_whoever_it_can_reach() -> None:
    assert sum(len(streams.published) for streams in random_runs()) > 10 * SEEDS
    for seed, streams in enumerate(random_runs()):
        for age, error in streams.refused:
            assert error.reason == Reason.NOT_READY, f"seed {seed}"
            assert age <= EngineSettings().bootstrap_window, f"seed {seed}"
