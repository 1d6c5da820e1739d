"""Checks of invariants that span time. They run after every input of every node, from the start of a world.

| check       | invariant                                                                                     |
| ----------- | --------------------------------------------------------------------------------------------- |
| `clocks`    | a Lamport clock never decreases within a generation                                           |
| `later`     | the later write of a key wins, as far as the wall clocks allow; see later_wins.py             |
| `shares`    | a node's view of another node's counter share never decreases                                 |
| `bounds`    | no node ever counts more than was added, or less than the increments that it covers           |
| `invention` | no node covers more writes of an origin than that origin made                                 |
| `ghosts`    | no node ever serves data that it knows to be deleted                                          |
| `readiness` | an empty node accepts no writes before it finds its cluster or its bootstrap window ends, and |
|             | becomes ready only with the writes that all ready nodes had when it started                   |
| `leases`    | no node ever serves an expired value, or hides an unexpired one                               |
| `recovery`  | a node recovers from its disk the state that it had when it crashed                           |
| `sessions`  | a session sees all its earlier reads and writes, and its writes win over them                 |
| `majority`  | at most one side of a partition has a majority; see majority.py                               |
| `resilience`| a healthy cluster ends in sync, and has a majority or says what to do; see resilience.py      |
| `listings`  | no healthy instance goes missing, and none returns after its end; see checkers/listings.py    |
| `heals`     | checksum repair only happens for known causes; see heals.py                                   |

ordering.py checks batches and events. sites/checks.py has further checks for clusters with sites, and
replacements/checks.py for those with little memory.
"""

from collections import defaultdict
from collections.abc import Hashable
from math import isclose
from typing import NamedTuple, cast

from gossip_grpc.core.cleanup.past_members import ANNOUNCEMENT_KEY
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import Notice
from gossip_grpc.core.model.records import Actor, Dot, Kind, Origin, Record, is_fold_share
from gossip_grpc.core.replica.store import Store
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.checkers import check_invariants
from gossip_grpc.lab.sim.checkers.counter_bounds import CounterBounds
from gossip_grpc.lab.sim.checkers.listings import ListingCheck
from gossip_grpc.lab.sim.checkers.records import is_leased_key, is_purged, record_rank
from gossip_grpc.lab.sim.checkers.values import Deletion, find_ghosts, find_lease_violations
from gossip_grpc.lab.sim.heals import find_unexplained_repair
from gossip_grpc.lab.sim.history import ACKNOWLEDGED, SessionResponse
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.later_wins import LaterWinsCheck
from gossip_grpc.lab.sim.majority import MajorityCheck
from gossip_grpc.lab.sim.ordering import OrderingCheck
from gossip_grpc.lab.sim.replacements.checks import RoomCheck
from gossip_grpc.lab.sim.resilience import ResilienceCheck
from gossip_grpc.lab.sim.scenario import Profile
from gossip_grpc.lab.sim.sites.checks import CheckCounts, SiteChecks

MAX_CLOCK_RATE = 2
"""Maximum speed of a monotonic clock relative to virtual time. It shortens the bootstrap window by this factor."""

_MAX_GHOSTS = 20
"""Maximum number of `ghosts` violations to report. Each would recur after every input."""


class _JoinState(NamedTuple):
    """The state of the cluster when a node started.

    Attributes:
        engine: the node's engine.
        start: the start time.
        seeds: the ready nodes among its seeds, with their engines.
        held: the writes held by all nodes that were ready then, and by every node that has become ready since.
    """

    engine: Engine
    start: float
    seeds: list[tuple[SimulatedHost, Engine | None]]
    held: set[Dot]


class WorldMonitor:
    """Checks a world from its start.

    Attributes:
        has_folded: whether any node has committed a fold.
        site_checks: how many of the checks for sites have run, and how many were skipped.
    """

    def __init__(self, world: Simulation) -> None:
        self.has_folded = False
        self._bounds: dict[str, CounterBounds] = defaultdict(CounterBounds)
        self._world = world
        self._violations: list[str] = []
        self._written: dict[Origin, int] = {}
        self._clocks: dict[tuple[Origin, int], int] = {}
        self._shares: dict[tuple[Origin, int, str, Actor], tuple[int, int]] = {}
        self._leases: dict[str, dict[str, None]] = defaultdict(dict)
        self._seen = 0
        self._later_wins = LaterWinsCheck(world.schedule)
        self._deletions: dict[str, list[Deletion]] = defaultdict(list)
        self._versions: dict[Origin, int] = {}
        self._states: dict[str, tuple[Store, int, int]] = {}
        self._writes = world.history.writes
        self._dots: dict[str, dict[Dot, None]] = defaultdict(dict)
        self._known: dict[tuple[str, str], Record] = {}
        self._has_touches = any(action.verb == "touch" for action in world.schedule.actions)
        self._joins: dict[str, _JoinState] = {}
        self._ready: dict[str, Engine] = {}
        MajorityCheck(world)
        OrderingCheck(world)
        if any(spec.room for spec in world.schedule.clusters):
            RoomCheck(world)
        if world.services is not None:
            ListingCheck(world, world.services)
        self.site_checks = SiteChecks(world, world.sites).counts if world.sites else CheckCounts()
        for spec in world.schedule.clusters:
            ResilienceCheck(world, spec)
        world.after_call.append(self._after_call)
        world.after_input.append(self._after_input)
        world.after_heal.append(self._after_heal)
        world.after_load.append(self._after_load)
        world.after_registry_write.append(self._later_wins.record_stamp)
        world.checker = lambda world: [*self.take_violations(), *check_invariants(world)]
        for host in world.hosts.values():
            self._after_input(host)

    def take_violations(self) -> list[str]:
        """Return and clear the violations found so far."""
        self._check_shares()
        self._check_coverage()
        found, self._violations = self._violations, []
        return found

    def _after_heal(self, host: SimulatedHost, notice: Notice) -> None:
        """Check that a checksum repair has a known cause."""
        problem = find_unexplained_repair(self._world, host, notice)
        if problem is not None:
            self._violations.append(f"heals: {problem} (at {self._world.now:.3f} s)")

    def _after_input(self, host: SimulatedHost) -> None:
        engine = host.engine
        if engine is None:
            return
        self._check_joins(host, engine)
        store = engine.store
        if self._has_touches:
            self._record_ended_touches(host)
        if self._leases:
            self._check_leases(host)
        time = store.clock.time
        state = self._states.get(host.name)
        if (
            state is not None
            and state[1] == store.version
            and state[2] == time
            and state[0] is store
            and self._seen == len(self._writes)
        ):
            return  # fast path for the usual case, since this runs after every input
        origin = store.origin
        self._states[host.name] = (store, store.version, time)
        life = _generation_key(host)
        before = self._clocks.get(life, 0)
        if time < before:
            self._violations.append(f"clocks: that of {host.name} went back from {before} to {time}")
        self._clocks[life] = time
        self._written[origin] = max(store.coverage.sequence(origin), self._written.get(origin, 0))
        self._check_writes(host)
        if self._versions.get(origin) != store.version:
            self._versions[origin] = store.version
            self._check_ghosts(host)
            self._check_counters(host)

    def _record_ended_touches(self, host: SimulatedHost) -> None:
        """Add the tombstones that a node has written for late touches to the history, as if a client had."""
        store, history = host.store, self._world.history
        for record in store.records_by(store.origin, self._written.get(store.origin, 0)):
            if record.lineage is not None and record.is_tombstone:
                # It ranks below the writes that ended the version, so it claims to have seen none.
                write = history.begin_write(self._world.now, host.name, "end-touches", (record.slot,), None)
                history.finish_write(write, ACKNOWLEDGED, [record])

    def _check_counters(self, host: SimulatedHost) -> None:
        found = self._bounds[host.cluster].find_violations(host)
        self._violations += [f"bounds: {problem} (at {self._world.now:.3f} s)" for problem in found]
        counters = host.store.counters
        self.has_folded = self.has_folded or any(
            any(map(is_fold_share, records)) and all(record.kind is not Kind.COUNTER_VOID for record in records)
            for records in map(counters.all_records, counters.folds)
        )

    def _after_load(self, host: SimulatedHost, store: Store) -> None:
        """Check that a node recovers from its disk the state that it had when it crashed."""
        if host.commits is not None:
            return  # it has lost its uncommitted changes
        for name, (before, after) in _image_differences(host.store, store).items():
            self._violations.append(f"recovery: {host.name} crashed with the {name} {before} and starts with {after}")

    def _check_leases(self, host: SimulatedHost) -> None:
        """Check that a node serves no expired value, and hides no unexpired one."""
        if len(self._violations) < _MAX_GHOSTS:
            now = self._world.now
            found = find_lease_violations(host, self._leases[host.cluster], now)
            self._violations += [f"leases: {problem} (at {now:.3f} s)" for problem in found]

    def _after_call(self, host: SimulatedHost, response: SessionResponse) -> None:
        """Check that a node which serves a session covers its earlier reads and writes, and returns nothing older."""
        dots = self._dots[response.session]
        lacking = [str(dot) for dot in dots if not host.store.coverage.covers(*dot)]
        if lacking:
            self._violations.append(
                f"sessions: {host.name} answered {response.session} at {self._world.now:.3f} s and does not cover its "
                f"{', '.join(lacking)}"
            )
        dots.update(dict.fromkeys(record.dot for record in response.records))
        if response.key is None or any(key == response.key for _, _, key in self._world.history.rots):
            return
        name, record = (response.session, response.key), response.records[0] if response.records else None
        known = self._known.get(name)
        if record is None and not response.wrote and (purged := self._find_purged_delete(host, response.key)):
            record = purged if known is None else max(purged, known, key=record_rank)
        if known is None or (record is not None and record_rank(record) > record_rank(known)):
            if record is not None:
                self._known[name] = record
        elif response.wrote and record is not None:
            self._violations.append(
                f"sessions: {response.session} wrote {record}, which loses to {known}, which it knew"
            )
        elif (
            not response.wrote
            and (record is None or record_rank(record) != record_rank(known))
            and not self._was_deleted(host, known, record)
        ):
            self._violations.append(
                f"sessions: {host.name} showed {response.session} {record} at {self._world.now:.3f} s; it knew {known}"
            )

    def _find_purged_delete(self, host: SimulatedHost, key: str) -> Record | None:
        """The delete that a read has seen if it finds no record, because its node has purged the tombstone."""
        writes = self._world.history.writes_to(("register", key))
        covered = [record for write in writes for record in write.records if host.store.coverage.covers(*record.dot)]
        last = max(covered, key=record_rank, default=None)
        return last if last is not None and last.is_tombstone and is_purged(host.store, last) else None

    def _was_deleted(self, host: SimulatedHost, known: Record, shown: Record | None) -> bool:
        """Whether a session's record was deleted and purged, so that no value or an older one is visible."""
        return any(
            record.deletes
            and record_rank(record) >= record_rank(known)
            and host.store.coverage.covers(*record.dot)
            and (shown is None or is_purged(host.store, record))
            for write in self._world.history.writes_to(("register", str(known.slot)))
            for record in write.records
        )

    def _check_writes(self, host: SimulatedHost) -> None:
        """Check the order of new writes, and that an empty node makes none before it may become ready."""
        writes = self._world.history.writes
        for write in writes[self._seen :]:
            for origin, sequence in write.dots:  # conditional writes have origins of their own
                self._written[origin] = max(sequence, self._written.get(origin, 0))
            if write.is_acknowledged:
                self._bounds[self._world.hosts[write.node].cluster].record_write(write)
                found = self._later_wins.check_write(self._world.hosts[write.node], write)
                self._violations += [f"later: {problem} (at {write.time:.3f} s)" for problem in found]
            if write.verb in ("delete", "set-remove") or any(record.is_lease for record in write.records):
                cluster = self._world.hosts[write.node].cluster
                self._deletions[cluster] += [(record, write.seen_dots) for record in write.records if record.deletes]
                self._leases[cluster] |= {record.slot: None for record in write.records if is_leased_key(record)}
            if not write.is_acknowledged or write.node != host.name or host.life.from_disk or host.spec.nodes == 1:
                continue
            # another joining node has written nothing yet either
            alone = host.store.coverage.origins() <= {host.store.origin} and not host.has_peers
            is_first = host.spec.profile is Profile.WAN and set(host.seeds) <= {host.address}  # a hub without seeds
            if alone and not is_first and write.time < host.life.start + host.spec.bootstrap / MAX_CLOCK_RATE:
                self._violations.append(f"readiness: {write} was taken by a node that had met nobody yet")
        self._seen = len(writes)

    def _check_joins(self, host: SimulatedHost, engine: Engine) -> None:
        """Check that a node becomes ready only with the data that its cluster had, unless the network is faulty."""
        join = self._joins.get(host.name)
        network = self._world.network
        if join is None or join.engine is not engine:
            ready = [other for other in self._world.live_hosts(host.cluster) if other.engine and other.engine.ready]
            dots = {dot for write in self._writes if write.is_acknowledged for dot in write.dots}
            held = {dot for dot in dots if all(other.store.coverage.covers(*dot) for other in ready)}
            seeds = engine.membership.directory.seeds() if network.plain and not engine.ready else []
            found = [(other, other.engine) for other in ready if other.address in seeds]
            self._joins[host.name] = _JoinState(engine, self._world.now, found, held)
        elif join.seeds and engine.ready:
            self._joins[host.name] = join._replace(seeds=[])
            lacks = sorted(dot for dot in join.held if not host.store.coverage.covers(*dot))
            waited = self._world.now - join.start >= host.spec.bootstrap / MAX_CLOCK_RATE
            has_seed = any(seed.engine is there and not seed.hindered for seed, there in join.seeds)
            if lacks and has_seed and network.plain and not waited and not engine.leaving:
                self._violations.append(f"readiness: {host.name} is ready without {lacks[0]}, which all others had")
        if engine.ready and self._ready.get(host.name) is not engine:
            self._ready[host.name] = engine
            self._expect_no_more_than(host)

    def _expect_no_more_than(self, ready: SimulatedHost) -> None:
        """Expect less of joining nodes: they may sync with any ready node, even one that became ready later."""
        covers = ready.store.coverage.covers
        for name, join in self._joins.items():
            if join.seeds and self._world.hosts[name].cluster == ready.cluster:
                join.held.difference_update([dot for dot in join.held if not covers(*dot)])

    def _check_ghosts(self, host: SimulatedHost) -> None:
        """Check that a node serves no data that it knows to be deleted. A later repair would hide the violation."""
        deletions = self._deletions[host.cluster]
        if deletions:
            rotten = {key for _, _, key in self._world.history.rots}
            suspects = [one for one in deletions if not (one[0].kind is Kind.REGISTER and one[0].slot in rotten)]
            suspects = [one for one in suspects if one[0].dot not in self._world.history.lost]
            ghosts = find_ghosts(host, suspects, self._world.reaped_writes)
            found = [f"ghosts: {ghost} (at {self._world.now:.3f} s)" for ghost in ghosts]
            self._violations += found[: max(0, _MAX_GHOSTS - len(self._violations))]

    def _check_shares(self) -> None:
        """Check that a node's view of a counter share never decreases, unless it was deleted or folded."""
        deleted = {write.args[0] for write in self._writes if write.verb == "counter-delete"}
        for host in self._world.live_hosts():
            store = host.store
            for key in (key for key in store.counters.keys.after() if key not in deleted):
                for origin in store.counters.actors(key):
                    now = store.counters.share(key, origin)
                    name = (*_generation_key(host), key, origin)
                    before = self._shares.get(name, (0, 0))
                    is_folded = now == (0, 0) and store.registers.get(ANNOUNCEMENT_KEY) is not None
                    if (now[0] < before[0] or now[1] < before[1]) and not is_folded:
                        self._violations.append(
                            f"shares: {host.name} read {before}, then {now} of {origin} in counter {key}"
                        )
                    self._shares[name] = now

    def _check_coverage(self) -> None:
        """Check that no node covers more writes of an origin than that origin made."""
        for host in self._world.live_hosts():
            coverage = host.store.coverage
            for origin in sorted(coverage.origins()):
                if coverage.highest_sequence(origin) > self._written.get(origin, 0):
                    self._violations.append(
                        f"invention: {host.name} covers {origin}:{coverage.highest_sequence(origin)}; "
                        f"{origin} wrote {self._written.get(origin, 0)} times"
                    )


def _generation_key(host: SimulatedHost) -> tuple[Origin, int]:
    """Identifies a period in which a node's knowledge only grows. A joining node has no generation yet."""
    origin = host.store.origin
    return origin, host.restores if origin.generation else host.lives


def _image_differences(one: Store, other: Store) -> dict[str, tuple[object, object]]:
    """The differences between the persistent state of two stores, by part."""
    before, after = _disk_image(one), _disk_image(other)
    for dot, end in before["timers"].items():  # timers are stored as remaining time, which causes rounding
        if dot in after["timers"] and isclose(cast("float", end), cast("float", after["timers"][dot]), abs_tol=1e-6):
            after["timers"][dot] = end
    found: dict[str, tuple[object, object]] = {}
    for name, parts in before.items():
        if parts != after[name]:
            both = parts.items() & after[name].items()
            found[name] = (dict(parts.items() - both), dict(after[name].items() - both))
    return found


def _disk_image(store: Store) -> dict[str, dict[Hashable, Hashable]]:
    changes = store.snapshot()()
    return {
        "records": {one.record.dot: (one.area, one.since) for one in changes.stored},
        "timers": {one.record.dot: one.timer_end for one in changes.stored if one.timer_end is not None},
        "origins": dict(changes.origins),
        "clock": {"time": store.clock.time},
    }
