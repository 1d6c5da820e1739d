"""Planted faults: plausible bugs in the core, each injected by patching it at run time (mutation testing).

`gossip-grpc simulate check --plant NAME` runs schedules against a core with that bug. The tests check that the checkers
detect every fault; an undetected fault means that a checker is missing. The names of the functions here are the values
of `--plant`.

A patch replaces an attribute with a public name, and takes the same parameters. The core has no hooks for faults.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

from gossip_grpc.core import broadcast as broadcast_module
from gossip_grpc.core.broadcast import Broadcast
from gossip_grpc.core.crdt import leases as leases_module
from gossip_grpc.core.crdt.counter.pn_counter import DuplicateGroup, PNCounters
from gossip_grpc.core.crdt.lease_sums import LeaseChecksum
from gossip_grpc.core.crdt.leases import Leases
from gossip_grpc.core.crdt.or_set import ORSets
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.messages import Call, Prune, Send
from gossip_grpc.core.model import records as records_module
from gossip_grpc.core.model.archive import EMPTY_ARCHIVE, encode_batch
from gossip_grpc.core.model.changes import Area, DiskChanges, OriginState
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND, LamportClock
from gossip_grpc.core.model.origin_log import OriginLogs
from gossip_grpc.core.model.records import RANKS, CounterKey, Deletion, Dot, Kind, Origin, Record, Window
from gossip_grpc.core.model.timers import Timers
from gossip_grpc.core.model.tombstones import Entry, SupersededRecords, Tombstones
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.node.joining import JoinTracker
from gossip_grpc.core.node.lifecycle import Lifecycle
from gossip_grpc.core.node.write_order import WriteOrder
from gossip_grpc.core.replica import digests as sync_module
from gossip_grpc.core.replica import folding
from gossip_grpc.core.replica import merge as merge_module
from gossip_grpc.core.replica import retirement as retirement_module
from gossip_grpc.core.replica import slots as slots_module
from gossip_grpc.core.replica.digests import Comparison, Delta, Digest
from gossip_grpc.core.replica.garbage import CLEANUP_BATCH_SIZE
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync import inbound as inbound_module
from gossip_grpc.core.sync import scheduler as rounds_module
from gossip_grpc.core.sync.deferral import Deferral
from gossip_grpc.core.sync.inbound import Inbound, InboundDelta
from gossip_grpc.core.sync.lease_check import LeaseCheck
from gossip_grpc.core.writing.writes import Writes
from gossip_grpc.lab.planting import Patch, apply_patches, patch_attribute
from gossip_grpc.lab.sim import calls as calls_module
from gossip_grpc.lab.sim.catalog import faults as catalog_faults
from gossip_grpc.lab.sim.conditions import faults as condition_faults
from gossip_grpc.lab.sim.copies import faults as copy_faults
from gossip_grpc.lab.sim.host import SimulatedHost
from gossip_grpc.lab.sim.purges import faults as purge_faults
from gossip_grpc.lab.sim.replacements import faults as replacement_faults
from gossip_grpc.lab.sim.reuse import faults as reuse_faults
from gossip_grpc.lab.sim.stops import faults as stop_faults
from gossip_grpc.node.discovery import listing as listing_module
from gossip_grpc.node.discovery.deadlines import Deadlines


@contextmanager
def plant_fault(name: str) -> Iterator[None]:
    """Plant a fault for the duration of the block.

    Raises:
        KeyError: there is no fault of that name.
    """
    with apply_patches(FAULTS[name]()):
        yield


def describe_fault(name: str) -> str:
    """A one-sentence description of a fault."""
    return (FAULTS[name].__doc__ or "").strip()


# Coverage and deltas


def interrupted_delta_completes() -> list[Patch]:
    """An interrupted delta advances coverage to the sender's snapshot."""

    def drop(self: Inbound, call: Call) -> None:
        with suppress(KeyError):  # no delta has begun
            self.end_fetch(call, lambda header, now: None, 0.0)

    return [(Inbound, "abort_fetch", drop)]


def coverage_without_holes() -> list[Patch]:
    """A pushed record also covers all earlier writes of its origin."""

    def add(self: Coverage, origin: Origin, sequence: int) -> bool:
        return self.add_range(origin, 1, sequence)

    return [(Coverage, "add", add)]


def covered_dots_accepted() -> list[Patch]:
    """A record whose dot is covered is merged again."""
    original = Store.merge

    def merge(
        self: Store, records: Iterable[Record], now: float, *, repair: bool = False, time_left: Mapping[Dot, float] = {}
    ) -> list[Record]:
        records = list(records)
        covered = [record for record in records if self.coverage.covers(*record.dot)]
        fresh = original(self, records, now, repair=repair, time_left=time_left)
        return fresh + original(self, covered, now, repair=True)

    return [(Store, "merge", merge)]


def delta_misses_its_first() -> list[Patch]:
    """A delta omits the first record that the receiver lacks."""
    original = OriginLogs.missing_from
    return [(OriginLogs, "missing_from", lambda self, coverage: original(self, coverage)[1:])]


def delta_ignores_ranges() -> list[Patch]:
    """A delta starts after the highest covered dot of an origin, even if there are holes below it."""
    original = OriginLogs.missing_from

    def missing(self: OriginLogs, coverage: Coverage) -> list[Record]:
        return [
            record for record in original(self, coverage) if record.sequence > coverage.highest_sequence(record.origin)
        ]

    return [(OriginLogs, "missing_from", missing)]


def snapshot_taken_late() -> list[Patch]:
    """A delta omits its sender's last write, but claims to include it."""
    original = Store.delta

    def delta(self: Store, base: Digest, *, repair: bool = False) -> Delta:
        made = original(self, base, repair=repair)
        own = [record for record in made.records if record.origin == self.origin and record.kind is not Kind.MEMBER]
        return replace(made, records=[record for record in made.records if record not in own[-1:]])

    return [(Store, "delta", delta)]


def delta_chunk_lost() -> list[Patch]:
    """A chunk in the middle of a fetched delta is not merged."""
    original = InboundDelta.merge

    def merge(
        self: InboundDelta,
        records: list[Record],
        now: float,
        *,
        superseded: bool = False,
        time_left: Mapping[Dot, float] = {},
    ) -> list[Record]:
        keep = records if self.merged + self.ignored == 0 else records[:-1]
        return original(self, keep, now, superseded=superseded, time_left=time_left)

    return [(InboundDelta, "merge", merge)]


def foreign_base_taken() -> list[Patch]:
    """A node accepts a delta that was computed for its previous process."""
    original = InboundDelta.__init__

    def init(self: InboundDelta, store: Store, header: Delta, deferral: Deferral | None = None) -> None:
        original(self, store, replace(header, base=Digest(run=store.run)), deferral)

    return [(InboundDelta, "__init__", init)]


# Conflict resolution


def tie_by_arrival() -> list[Patch]:
    """If two registers have the same clock, the one that arrives last wins."""

    def wins(new: Record, old: Record) -> bool:
        if new.kind is Kind.REGISTER:
            return new.clock >= old.clock
        return records_module.wins(new, old)

    return [(merge_module, "wins", wins)]


def last_arrival_wins() -> list[Patch]:
    """The register that arrives last wins."""

    def wins(new: Record, old: Record) -> bool:
        return new.kind is Kind.REGISTER or records_module.wins(new, old)

    return [(merge_module, "wins", wins)]


def deletion_always_wins() -> list[Patch]:
    """A tombstone wins over every value."""

    def rank(record: Record) -> tuple[Any, ...]:
        return (record.content is None, record.clock, record.origin.node_id, record.origin.generation)

    def wins(new: Record, old: Record) -> bool:
        return rank(new) > rank(old) if new.kind is Kind.REGISTER else records_module.wins(new, old)

    return [(merge_module, "wins", wins)]


def removal_always_wins() -> list[Patch]:
    """A removal also wins over additions that it had not seen."""

    def rank(record: Record) -> tuple[Any, ...]:
        return (record.content[1], record.content[0], record.clock, record.origin, record.sequence)

    return [(RANKS, Kind.SET_ELEMENT, rank)]  # type: ignore[list-item]  # the key of an entry, not an attribute


def share_by_clock_of_the_reader() -> list[Patch]:
    """An older share of a counter replaces a newer one if it arrives late."""

    def rank(record: Record) -> tuple[Any, ...]:
        return (-record.sequence,)

    return [(RANKS, Kind.COUNTER_SHARE, rank)]  # type: ignore[list-item]  # the key of an entry, not an attribute


def reset_cancels_everything() -> list[Patch]:
    """After a reset, a counter ignores all increments, even those that the reset had not seen."""
    original = PNCounters.value

    def value(self: PNCounters, key: str) -> int:
        if any(record.kind is Kind.COUNTER_RESET for record in self.session_records(key)):
            return 0
        return original(self, key)

    return [(PNCounters, "value", value)]


def nothing_is_void() -> list[Patch]:
    """An increment that is retried on another node counts twice."""
    return [(Store, "void_duplicates", lambda self, now, *, own=False: [])]


def reset_forgets_the_request() -> list[Patch]:
    """A reset cancels only the increment that it has seen, and not its duplicate."""
    return [(DuplicateGroup, "surplus", lambda self: self.amount * max(self.live - 1, 0))]


def void_does_not_wait() -> list[Patch]:
    """The second of two duplicate increments never counts, even if the first is missing."""
    return [
        (
            DuplicateGroup,
            "surplus",
            lambda self: self.amount * (len(self.additions) - 1 if not self.cancelled else self.live),
        )
    ]


def clock_not_merged() -> list[Patch]:
    """The Lamport clock does not advance to the clocks of merged records."""
    return [(LamportClock, "witness", lambda self, time: None)]


def clock_goes_back() -> list[Patch]:
    """The Lamport clock takes the value of the last merged record, even if that is smaller."""

    def witness(self: LamportClock, time: int) -> None:
        self.time = max(time, 1)

    return [(LamportClock, "witness", witness)]


def wall_time_alone() -> list[Patch]:
    """A write is stamped with wall time, even if its node has seen a higher clock."""
    original = LamportClock.tick

    def tick(self: LamportClock, unix_time: float = 0.0) -> int:
        ticked = original(self, unix_time)
        return int(unix_time * TICKS_PER_SECOND) if self.uses_wall_time and unix_time else ticked

    return [(LamportClock, "tick", tick)]


def wall_time_ignored() -> list[Patch]:
    """A hybrid clock only counts writes."""
    original = LamportClock.tick
    return [(LamportClock, "tick", lambda self, unix_time=0.0: original(self))]


def clock_follows_step_back() -> list[Patch]:
    """When the wall clock is set back, the Lamport clock is set back with it."""
    original = SimulatedHost.step_wall_clock

    def step_wall_clock(self: SimulatedHost, seconds: float, now: float) -> None:
        original(self, seconds, now)
        self.store.clock.time = min(self.store.clock.time, int(self.wall_time(now) * TICKS_PER_SECOND))

    return [(SimulatedHost, "step_wall_clock", step_wall_clock)]


def clock_misses_step_forward() -> list[Patch]:
    """A node keeps distrusting its wall clock after that clock was corrected."""
    original = WriteOrder.compare_clocks

    def compare_clocks(self: WriteOrder, offsets: Collection[float], *, was_set: bool = False) -> None:
        original(self, [float("inf")] if was_set else offsets)

    return [(WriteOrder, "compare_clocks", compare_clocks)]


def clock_skips_after_restart() -> list[Patch]:
    """A node that restarts from its disk resumes with its clock a minute ahead."""
    original = SimulatedHost.load_store

    def load_store(self: SimulatedHost, now: float, origin: Origin | None = None) -> Store:
        store = original(self, now, origin)
        store.clock.time += 60 * TICKS_PER_SECOND
        return store

    return [(SimulatedHost, "load_store", load_store)]


def restored_without_wall_time() -> list[Patch]:
    """A node that was restored from a backup counts on from the backup's clock."""
    original = SimulatedHost.attach_engine

    def attach_engine(
        self: SimulatedHost, engine: Engine, now: float, *, from_disk: bool = False, restored: bool = False
    ) -> None:
        engine.write_order.is_hybrid &= not restored
        original(self, engine, now, from_disk=from_disk, restored=restored)

    return [(SimulatedHost, "attach_engine", attach_engine)]


def clock_of_records_alone() -> list[Patch]:
    """A node that adopts a sender's coverage does not adopt its clock."""
    original = Store.complete_delta

    def complete(self: Store, header: Delta, received: Coverage | None = None) -> int:
        return original(self, replace(header, clock=0), received)

    return [(Store, "complete_delta", complete)]


# Deletion


def tombstone_forgotten_at_once() -> list[Patch]:
    """A tombstone is discarded immediately, without raising the purge floor."""
    original = Store.purge

    def purge(self: Store, now: float, retention: float, most: int = CLEANUP_BATCH_SIZE) -> int:
        for record in [record for record in self.records() if record.is_tombstone]:
            self.forget(record.kind, record.slot)
        return original(self, now, retention, most)

    return [(Store, "purge", purge)]


def purged_unsettled() -> list[Patch]:
    """A tombstone is purged once it is old, even if it is not causally stable."""
    original = Store.purge

    def purge(self: Store, now: float, retention: float, most: int = CLEANUP_BATCH_SIZE) -> int:
        with patch_attribute(SupersededRecords, "is_settled", lambda self, origin, sequence: True):
            return original(self, now, retention, most)

    return [(Store, "purge", purge)]


def graves_forgotten() -> list[Patch]:
    """A superseded tombstone is not kept."""
    original = SupersededRecords.keep_if_needed

    def keep(self: SupersededRecords, loser: Record, winner: Record | None, now: float) -> None:
        if loser.deletes:
            self.tombstones.drop(loser.dot)
        else:
            original(self, loser, winner, now)

    return [(SupersededRecords, "keep_if_needed", keep)]


def purged_without_floor() -> list[Patch]:
    """Purging does not raise the floor, so peers keep deleted data."""
    original = Store.purge

    def purge(self: Store, now: float, retention: float, most: int = CLEANUP_BATCH_SIZE) -> int:
        purged = original(self, now, retention, most)
        self.floor.clear()
        return purged

    return [(Store, "purge", purge)]


def full_sync_drops_nothing() -> list[Patch]:
    """A full sync does not drop the records that the sender has purged."""
    original = Store.complete_delta

    def complete(self: Store, header: Delta, received: Coverage | None = None) -> int:
        return original(self, header, None)

    return [(Store, "complete_delta", complete)]


def full_sync_drops_the_unseen() -> list[Patch]:
    """A full sync also drops writes that the sender had not seen."""
    original = Store.complete_delta

    def complete(self: Store, header: Delta, received: Coverage | None = None) -> int:
        if received is not None:
            for record in list(self.records()):
                if record.kind is not Kind.MEMBER and not received.covers(*record.dot):
                    self.forget(record.kind, record.slot)
        return original(self, header, received)

    return [(Store, "complete_delta", complete)]


def tombstones_never_purged() -> list[Patch]:
    """Tombstones are kept forever."""
    return [(Store, "purge", lambda self, now, retention, most=CLEANUP_BATCH_SIZE: 0)]


# TTLs and node-bound values


def ended_value_shown() -> list[Patch]:
    """A value stays visible after its TTL."""
    return [(Leases, "expire", lambda self, now: 0), (Leases, "deadline", lambda self: float("inf"))]


def ended_value_forgotten_at_once() -> list[Patch]:
    """An expired value is dropped without leaving a tombstone."""
    original = Store.expire

    def expire(self: Store, now: float) -> int:
        ended = original(self, now)
        for record in [record for record in self.records() if record.is_lease] if ended else ():
            if leases_module.is_over(record, now, self.wall_offset, record.origin):
                self.forget(record.kind, record.slot)
        return ended

    return [(Store, "expire", expire)]


def ended_values_never_purged() -> list[Patch]:
    """An expired value is kept forever."""
    original = Tombstones.take_due

    def take_due(self: Tombstones, now: float, retention: float, limit: int) -> dict[Dot, Entry]:
        return {dot: entry for dot, entry in original(self, now, retention, limit).items() if not entry[0].is_lease}

    return [(Tombstones, "take_due", take_due)]


def lease_fingerprinted() -> list[Patch]:
    """Leased values count in the fingerprint, so nodes diverge once one of them has purged such a value."""

    def fingerprint(record: Record) -> int:
        return record.sequence if record.is_lease else records_module.fingerprint(record)

    return [(slots_module, "fingerprint", fingerprint)]


def node_bound_value_of_the_dead_shown() -> list[Patch]:
    """A node-bound value stays visible after its node is gone."""
    return [(Leases, "set_down", lambda self, node_id, now, *, down, lately=False: None)]


def node_bound_value_outlives_its_life() -> list[Patch]:
    """A node-bound value stays after its node has started a new generation."""

    def is_over(record: Record, now: float, wall_offset: float, member_origin: Origin | None) -> bool:
        return 0 < leases_module.lease_of(record).expires_at <= (now + wall_offset) * 1000

    return [(leases_module, "is_over", is_over)]


def wall_clock_removes_values() -> list[Patch]:
    """A value is removed when it expires by the wall clock, so a clock that is ahead loses it."""
    original = Store.expire

    def expire(self: Store, now: float) -> int:
        for record in [record for record in self.records() if record.is_lease and not record.is_released]:
            if leases_module.is_over(record, now, self.wall_offset, record.origin) and self.timer_end(record):
                with patch_attribute(
                    Timers, "pop_expired", lambda timers, time, one=record: end_now(timers, one, time)
                ):
                    original(self, now)
        return original(self, now)

    def end_now(timers: Timers, record: Record, now: float) -> Iterator[tuple[float, Record]]:
        timers.cancel(record)
        yield now, record

    return [(Store, "expire", expire)]


def set_element_outlives_its_ttl() -> list[Patch]:
    """A set element stays visible when its lease hides it."""
    return [(ORSets, "on_visibility", lambda self, record, cause: None)]


# Windows and deleted counters


def limit_counts_only_own_hits() -> list[Patch]:
    """A rate limit ignores the hits that other nodes have admitted."""

    def window_total(self: Store, window: Window, now: float) -> int:
        return self.counters.share(window, self.counters.live_actor(window, self.origin) or self.origin)[0]

    return [(Store, "window_total", window_total)]


def windows_never_freed() -> list[Patch]:
    """Windows are kept forever."""
    return [(Store, "forget_windows", lambda self, now, retention: 0)]


def delete_cancels_the_unseen() -> list[Patch]:
    """A counter's delete also cancels the increments that it had not seen."""
    original = PNCounters.value

    def value(self: PNCounters, key: CounterKey) -> int:
        is_deleted = any(type(record.content) is Deletion for record in self.all_records(key))
        return 0 if is_deleted else original(self, key)

    return [(PNCounters, "value", value)]


# Divergence


def fingerprints_not_compared() -> list[Patch]:
    """Equal coverage counts as agreement, whatever the fingerprints are."""
    original = sync_module.compare_digests

    def compare(ours: Digest, theirs: Digest) -> Comparison:
        return replace(original(ours, theirs), diverged=False)

    def digest_hash(self: Digest) -> int:
        return self.coverage.hash()

    return [(rounds_module, "compare_digests", compare), (Digest, "hash", digest_hash)]


def leases_not_compared() -> list[Patch]:
    """Equal digests count as agreement, whatever leases the nodes hold."""

    def is_repair_due(self: LeaseCheck, name: str, theirs: LeaseChecksum | None, now: float) -> bool:
        return False

    return [(LeaseCheck, "is_repair_due", is_repair_due)]


def fingerprint_keeps_the_dead() -> list[Patch]:
    """A value that a node overwrites or deletes stays in the fingerprint."""
    original = Store.write

    def write(
        self: Store, kind: Kind, slot: Hashable, content: Any, now: float, *, clock: int = 0, lineage: Any = None
    ) -> Record:
        old = self.registers.get(str(slot)) if kind is Kind.REGISTER else None
        if old is not None:
            self._slots._fingerprint += records_module.fingerprint(old)  # noqa: SLF001  planted inside
        return original(self, kind, slot, content, now, clock=clock, lineage=lineage)

    return [(Store, "write", write)]


def repair_overtaken() -> list[Patch]:
    """A node accepts a repair although it has purged tombstones since the comparison."""
    return [(InboundDelta, "check_repair", lambda self: None)]


def repair_of_everything() -> list[Patch]:
    """Different fingerprints count as divergence, even if coverage differs too."""
    original = sync_module.compare_digests

    def compare(ours: Digest, theirs: Digest) -> Comparison:
        return replace(original(ours, theirs), diverged=ours.fingerprint != theirs.fingerprint)

    return [(rounds_module, "compare_digests", compare)]


# Generations


def forgotten_taken_for_settled() -> list[Patch]:
    """When a node is reaped, all its writes count as causally stable."""
    original = Store.forget

    def forget(self: Store, kind: Kind, slot: Hashable) -> None:
        original(self, kind, slot)
        if kind is Kind.MEMBER:
            lives = [origin for origin in self.coverage.origins() if origin.node_id == slot]
            self.learn_context({origin: self.coverage.sequence(origin) for origin in lives})

    return [(Store, "forget", forget)]


def renewal_forgotten() -> list[Patch]:
    """A node keeps its generation although a peer knows more of its writes than it does."""
    return [(Lifecycle, "detect_rollback", lambda self, theirs, now, *, compared=False: None)]


# Disks


def recovered_without_its_clock() -> list[Patch]:
    """After a restart from disk, the Lamport clock restarts at zero."""
    return [(Store, "load", _corrupt_load(lambda clock, stored, origins: (0, stored, origins)))]


def recovered_without_the_superseded() -> list[Patch]:
    """After a restart from disk, superseded records are missing."""
    return [
        (
            Store,
            "load",
            _corrupt_load(
                lambda clock, stored, origins: (clock, [one for one in stored if one.area is Area.SLOT], origins)
            ),
        )
    ]


def recovered_without_ranges() -> list[Patch]:
    """After a restart from disk, a node also covers the holes in its coverage."""

    def change(clock: int, stored: Any, origins: dict[Origin, OriginState]) -> tuple[Any, ...]:
        closed = {
            origin: known._replace(sequence=known.above[-1][1], above=()) if known.above else known
            for origin, known in origins.items()
        }
        return clock, stored, closed

    return [(Store, "load", _corrupt_load(change))]


def disk_keeps_what_is_gone() -> list[Patch]:
    """Records that a store discards stay on disk."""
    original = Store.take_changes

    def take_changes(self: Store) -> DiskChanges | None:
        changes = original(self)
        return None if changes is None else changes._replace(removed=[])

    return [(Store, "take_changes", take_changes)]


def _corrupt_load(change: Callable[..., tuple[Any, ...]]) -> Any:
    """A `Store.load` that first passes the disk's contents through `change`."""
    original = Store.load.__func__  # type: ignore[attr-defined]  # unwraps the classmethod

    def load(
        cls: type[Store],
        origin: Origin,
        clock: int,
        stored: Any,
        origins: Any,
        now: float,
        wall_offset: float,
        plain_values: Any = (),
    ) -> Any:
        return original(cls, origin, *change(clock, stored, origins), now, wall_offset, plain_values)

    return classmethod(load)


def sequence_reused_after_loss() -> list[Patch]:
    """A node that lost its disk returns with its old generation."""
    return [(SimulatedHost, "new_origin", lambda self, now: Origin(self.name, 1))]


def writes_taken_before_the_first_sync() -> list[Patch]:
    """A node accepts writes before its first sync."""
    return [(Writes, "check_writable", lambda self, *, is_urgent=False: None)]


# Readiness and sessions


def ready_with_one_that_joins() -> list[Patch]:
    """A joining node becomes ready after a sync with another joining node."""
    return [(JoinTracker, "is_sync_sufficient", lambda self, *, joins: True)]


def session_not_waited_for() -> list[Patch]:
    """A node serves a session without waiting for missing writes."""
    return [(Session, "missing_from", lambda self, coverage: Session())]


def session_met_with_holes() -> list[Patch]:
    """If a node covers a late write of an origin, it counts all earlier ones as covered."""

    def missing(self: Session, coverage: Coverage) -> Session:
        ends = tuple(end for end in self.complete if coverage.highest_sequence(end.origin) < end.sequence)
        return Session(self.clock, tuple(dot for dot in self.dots if not coverage.covers(*dot)), ends)

    return [(Session, "missing_from", missing)]


def session_forgets() -> list[Patch]:
    """A session keeps only the token of its last call."""
    return [(Session, "merge", lambda self, other, exact=0: other)]


# Connections


def connections_never_replaced() -> list[Patch]:
    """A node keeps using a blackholed connection."""
    return [(calls_module, "BLACKHOLE_TIMEOUT", float("inf"))]


# Rumors


def trees_cut_off() -> list[Patch]:
    """A node that receives a record twice prunes all its neighbours from the broadcast tree."""
    original = Broadcast.take_sends

    def take(self: Broadcast, now: float) -> list[Send]:
        sends = original(self, now)
        prunes = [send.message for send in sends if isinstance(send.message, Prune)]
        return sends + [Send(neighbour, prune) for prune in prunes for neighbour in self.links]

    return [(Broadcast, "take_sends", take)]


def lost_records_not_asked_for() -> list[Patch]:
    """A record that was announced but never arrives is not requested."""
    return [(broadcast_module, "MAX_MISSING_DOTS", 0)]


def new_links_are_told_nothing() -> list[Patch]:
    """Recent records are not announced to a new neighbour."""
    return [(broadcast_module, "MAX_CATCH_UP_DOTS", 0)]


def retired_origins_forgotten() -> list[Patch]:
    """A node accepts the old records of a retired origin as new."""
    original = Coverage.add

    def add(self: Coverage, origin: Origin, sequence: int) -> bool:
        archive, self.archive = self.archive, EMPTY_ARCHIVE
        is_new = original(self, origin, sequence)
        self.archive = archive
        return is_new

    return [(Coverage, "add", add)]


def retired_beyond_the_seen() -> list[Patch]:
    """Retirement also covers an origin's writes that have not arrived, as a generation floor would."""
    return [(retirement_module, "encode_batch", lambda sequences: encode_batch(dict.fromkeys(sequences, 1_000)))]


def retired_with_records() -> list[Patch]:
    """An origin is retired although it still owns values or counter shares."""
    return [(OriginLogs, "origins", lambda self: iter(()))]


def retired_records_kept() -> list[Patch]:
    """A returning node keeps the deleted records of retired origins."""
    return [
        (Coverage, "differing_origins", lambda self, other: self.origins()),
        (retirement_module, "is_droppable", lambda record: False),
    ]


def folded_without_voids() -> list[Patch]:
    """An heir drops the old shares as soon as it has copied them."""
    original = folding.write_fold

    def write_fold(store: Store, key: str, shares: Sequence[Record], now: float) -> Record:
        fold = original(store, key, shares, now)
        store.drop_everywhere([*shares, *store.voids()])
        return fold

    return [(folding, "write_fold", write_fold)]


def folded_share_kept() -> list[Patch]:
    """An heir drops the voids of a fold, but not the old shares."""
    return [(folding, "with_reset", lambda store, share: [])]


def fold_merged_before_the_drop() -> list[Patch]:
    """A returning node counts a fold as soon as it arrives, next to the old shares."""
    return [(inbound_module, "is_fold_share", lambda record: False)]


def uncommitted_fold_counts() -> list[Patch]:
    """The fold of an isolated heir counts, although another heir has folded the same shares."""
    return [(DuplicateGroup, "surplus", lambda self: self.amount * (self.live - (self.live and not self.cancelled)))]


# The service registry


def claims_never_expire() -> list[Patch]:
    """The registry's timed claims outlive their deadlines."""
    return [(Deadlines, "set", lambda self, name, time: None)]


def draining_worker_wins() -> list[Patch]:
    """The newest record defines an instance, so one draining worker hides the others."""
    return [(listing_module, "merge_records", lambda records: max(records, key=lambda one: one.version))]


FAULTS: dict[str, Callable[[], list[Patch]]] = {
    plant.__name__.replace("_", "-"): plant
    for plant in (
        interrupted_delta_completes,
        coverage_without_holes,
        covered_dots_accepted,
        delta_misses_its_first,
        delta_ignores_ranges,
        snapshot_taken_late,
        delta_chunk_lost,
        foreign_base_taken,
        tie_by_arrival,
        last_arrival_wins,
        deletion_always_wins,
        removal_always_wins,
        share_by_clock_of_the_reader,
        reset_cancels_everything,
        nothing_is_void,
        reset_forgets_the_request,
        void_does_not_wait,
        clock_not_merged,
        clock_goes_back,
        clock_of_records_alone,
        wall_time_alone,
        wall_time_ignored,
        clock_follows_step_back,
        clock_misses_step_forward,
        clock_skips_after_restart,
        restored_without_wall_time,
        tombstone_forgotten_at_once,
        purged_unsettled,
        graves_forgotten,
        purged_without_floor,
        full_sync_drops_nothing,
        full_sync_drops_the_unseen,
        tombstones_never_purged,
        ended_value_shown,
        ended_value_forgotten_at_once,
        ended_values_never_purged,
        lease_fingerprinted,
        node_bound_value_of_the_dead_shown,
        node_bound_value_outlives_its_life,
        wall_clock_removes_values,
        set_element_outlives_its_ttl,
        limit_counts_only_own_hits,
        windows_never_freed,
        delete_cancels_the_unseen,
        fingerprints_not_compared,
        leases_not_compared,
        fingerprint_keeps_the_dead,
        repair_overtaken,
        repair_of_everything,
        sequence_reused_after_loss,
        writes_taken_before_the_first_sync,
        ready_with_one_that_joins,
        forgotten_taken_for_settled,
        renewal_forgotten,
        recovered_without_its_clock,
        recovered_without_the_superseded,
        recovered_without_ranges,
        disk_keeps_what_is_gone,
        session_not_waited_for,
        session_met_with_holes,
        session_forgets,
        connections_never_replaced,
        trees_cut_off,
        lost_records_not_asked_for,
        new_links_are_told_nothing,
        retired_origins_forgotten,
        retired_beyond_the_seen,
        retired_with_records,
        retired_records_kept,
        folded_without_voids,
        folded_share_kept,
        fold_merged_before_the_drop,
        uncommitted_fold_counts,
        claims_never_expire,
        draining_worker_wins,
        *purge_faults.PLANTS,
        *reuse_faults.PLANTS,
        *stop_faults.PLANTS,
        *replacement_faults.PLANTS,
        *catalog_faults.PLANTS,
        *copy_faults.PLANTS,
        *condition_faults.PLANTS,
    )
}
"""The faults by name."""

WORKLOAD_OF = {
    plant.__name__.replace("_", "-"): workload
    for workload, plants in (
        ("reuse", reuse_faults.PLANTS),
        ("stops", stop_faults.PLANTS),
        ("replacements", replacement_faults.PLANTS),
        ("catalog", catalog_faults.PLANTS),
        ("copies", copy_faults.PLANTS),
        ("conditions", condition_faults.PLANTS),
    )
    for plant in plants
}
"""The faults that only the schedules of one of `check.WORKLOADS` expose."""
