"""Random schedules for short-lived data: TTLs, windows, rate limits, deleted counters, and wall clocks that are wrong.

The network, disks and restarts are those of `World`. Clients' writes go through the product's `Writes`. Each request to
a counter adds its own power of 8, so the octal digits of a value say how often each request counts.

In *calm* schedules all stores sync before any of them purges, so no write arrives later than the retention. There the
guarantees hold without exception. In the others, a late increment may bring back earlier ones of its share. A calm
schedule stops being calm if a wiped store accepts a retry of a request whose delete has already been purged.
"""

from collections import defaultdict
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast

from gossip_grpc.common.rate_limit import RateLimit
from gossip_grpc.core.messages import Stage
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import COUNTER_KINDS, Actor, CounterKey, Dot, Kind, Record, Sums, Window
from gossip_grpc.core.replica.digests import Chunk, Delta
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.inbound import InboundDelta
from gossip_grpc.core.writing.writes import Writes
from gossip_grpc.node.wire import digests
from tests.core.crdt.world import RETENTION, SKEW, World

COUNTERS = ("c1", "c1", "c2")
MAX_REQUESTS = 20
"""Octal digits that fit into int64."""

WINDOW_MS = KEEP_MS = 20_000
LIMIT = RateLimit(2, WINDOW_MS)
WRONG_OFFSETS = (86_400.0, 86_400.0, 100.0, -100.0, -86_400.0, 0.0, 0.0, 0.0)
UNIX = 1_800_000_000.0
MARGIN = 2 * SKEW + 0.01
"""Seconds around a value's expiry in which two correct clocks may disagree."""


@dataclass(frozen=True)
class Increment:
    actor: Actor
    mark: Sums
    dot: Dot
    written_at: float


@dataclass(frozen=True)
class Expiring:
    """A key or an element that was written once, with a TTL."""

    record: Record
    true_end: float
    writer_offset: float


class ExpiryWorld(World):
    def __init__(self, seed: int) -> None:
        self.is_calm = seed % 2 == 1
        self.has_wrong_clocks = seed // 2 % 3 > 0
        self.uses_wire = seed % 16 < 2
        self.increments: dict[CounterKey, dict[int, list[Increment]]] = defaultdict(dict)
        self.cancels: dict[tuple[CounterKey, Actor], list[Record]] = defaultdict(list)
        self.admitted: dict[Window, list[tuple[Dot, float]]] = defaultdict(list)
        self.expiring: list[Expiring] = []
        self.removals: list[tuple[Dot, Record]] = []
        self.checked: dict[int, tuple[Store, int, float]] = {}
        super().__init__(seed)
        for store in self.stores:
            store.wall_offset += UNIX
        self.skews = [store.wall_offset for store in self.stores]

    def run(self, steps: int) -> None:
        actions = [self.deliver] * 8 + [self.sync_some] * 6 + [self.purge] * 4 + [self.expire] * 2
        actions += [self.partition, self.lose_everything, self.judge, self.restart, self.back_up]
        actions += [self.count] * 6 + [self.cancel] * 3 + [self.count_in_window, self.hit_limit] * 2
        actions += [self.write_with_ttl, self.write_shared_key, self.change_presence] * 2
        actions += [self.set_clock] * 2 * self.has_wrong_clocks + [self.restore] * (not self.is_calm)
        for _ in range(steps):
            self.now += self.random.expovariate(1.0) + RETENTION * (self.random.random() < 0.03)
            self.random.choice(actions)()
            self.check_changed_stores()

    # Actions

    def pick_writer(self) -> tuple[Store, Writes] | None:
        """A store that accepts writes, and its write path, which pushes to random peers."""
        i = self.random.randrange(len(self.stores))
        if not self.synced[i]:
            return None
        lifecycle = SimpleNamespace(stage=Stage.READY)
        broadcast = SimpleNamespace(
            push_records=lambda records, *_: self.made(i, records, together=self.is_pair(records))
        )
        store = self.stores[i]
        return store, Writes(store, cast("Any", lifecycle), cast("Any", broadcast), Limits(max_records=10**6))

    @staticmethod
    def is_pair(records: list[Record]) -> bool:
        return records[0].kind is Kind.COUNTER_RECEIPT

    def count(self) -> None:
        if writer := self.pick_writer():
            self.add_request(writer[1], self.random.choice(COUNTERS))

    def count_in_window(self) -> None:
        if writer := self.pick_writer():
            self.add_request(writer[1], writer[1].current_window("hits", WINDOW_MS, self.now))

    def add_request(self, writes: Writes, key: CounterKey) -> None:
        """Make a new request, or retry one of the last."""
        requests = self.increments[key]
        is_retry = len(requests) == MAX_REQUESTS or (requests and self.random.random() < 0.35)
        number = self.random.choice(list(requests)[-3:]) if is_retry else len(requests)
        request_id = f"{key} {number}"
        if writes.find_duplicate(key, 8**number, request_id) is None:
            share = writes.add(key, 8**number, self.now, request_id=request_id, keep=KEEP_MS)
            assert share is not None
            if is_retry and self.is_delete_purged(key, requests[number]):
                self.is_calm = False
            requests.setdefault(number, []).append(Increment(share.slot[1], share.content[:2], share.dot, self.now))

    def is_delete_purged(self, key: CounterKey, increments: list[Increment]) -> bool:
        """Whether any store has purged a delete of these increments."""
        return isinstance(key, str) and any(
            store.coverage.covers(*cancel.dot) and store.get(Kind.COUNTER_RESET, cancel.slot) is None
            for cancel in self.cancels_of(key, increments)
            for store in self.stores
        )

    def cancel(self) -> None:
        if writer := self.pick_writer():
            self.cancel_with(writer[1], self.random.choice(COUNTERS), deletes=self.random.random() < 0.85)

    def cancel_with(self, writes: Writes, key: str, *, deletes: bool) -> None:
        for record in (writes.delete_counter if deletes else writes.reset)(key, self.now):
            self.cancels[record.slot].append(record)

    def hit_limit(self) -> None:
        for _ in range(2):
            if (writer := self.pick_writer()) is None:
                continue
            store, writes = writer
            hits = self.admitted[writes.current_window("rate", WINDOW_MS, self.now)]
            known = sum(store.coverage.covers(*dot) and self.now < at + WINDOW_MS / 1000 for dot, at in hits)
            verdict, dot = writes.limit("rate", LIMIT, 1, self.now)
            if dot is not None:
                assert known < LIMIT.limit, "a node has admitted more than the limit, of the hits that it had received"
                hits.append((dot, self.now))
            assert verdict.allowed or len(hits) >= LIMIT.limit, "a hit below the limit was rejected"

    def write_with_ttl(self) -> None:
        if writer := self.pick_writer():
            store, writes = writer
            name, ttl = f"once-{len(self.expiring)}", self.random.randint(1, 90_000)
            if self.random.random() < 0.6:
                record = writes.put(name, "v", self.now, ttl=ttl)
            else:
                (record,) = writes.set_add("once", [name], self.now, ttl=ttl)
            self.expiring.append(Expiring(record, self.now + ttl / 1000, store.wall_offset - UNIX))

    def write_shared_key(self) -> None:
        """Overwrite permanent values with TTL values. The old values must not return when the new ones are purged."""
        if writer := self.pick_writer():
            store, writes = writer
            seen = {dot for dot in self.history.writes["k"] if store.coverage.covers(*dot)}
            record = writes.put("k", "v", self.now, ttl=self.random.choice([0, 0, 1_000, 30_000]))
            self.history.writes["k"].add(record.dot)
            if record.is_lease:
                self.history.deletions.append(("k", record.dot, seen))

    def change_presence(self) -> None:
        if (writer := self.pick_writer()) is None:
            return
        store, writes = writer
        if self.random.random() < 0.7:
            ttl, node_bound = self.random.choice([(0, False), (20_000, False), (0, True), (50_000, True)])
            writes.set_add("online", ["ada"], self.now, ttl=ttl, node_bound=node_bound)
            return
        held = [
            record
            for record in store.records()
            if record.kind is Kind.SET_ELEMENT and record.slot[0] == "online" and not record.is_tombstone
        ]
        removals = writes.set_remove("online", ["ada"], self.now)
        assert len(removals) == sum(not record.is_released for record in held), "a removal has missed an addition"
        self.removals += [(removal.dot, removal) for removal in removals]

    def set_clock(self) -> None:
        """Step a wall clock, while its node is running or down."""
        i = self.random.randrange(len(self.stores))
        self.skews[i] = UNIX + self.random.choice(WRONG_OFFSETS) + self.random.uniform(-SKEW, SKEW)
        if self.random.random() < 0.5:
            self.stores[i].wall_offset = self.skews[i]
        else:
            self.disks[i].follow(self.stores[i])
            self.begin(i, self.disks[i].load(self.now, self.skews[i], self.random))

    def purge(self) -> None:
        if self.is_calm:
            self.settle()
            self.pushes.clear()
        self.purge_store(self.random.choice(self.stores))

    def purge_store(self, store: Store) -> None:
        store.expire(self.now)
        store.forget_windows(self.now, RETENTION)
        store.purge(self.now, RETENTION)

    def settle(self) -> None:
        """Sync all stores, until they have also exchanged the voids that the syncs make them write."""
        self.agree()
        voids = len(self.history.voids)
        for i in range(len(self.stores)):
            self.take_back(i)
        if len(self.history.voids) > voids:
            self.settle()

    def pull(self, a: int, b: int, *, cut: bool = False) -> bool:
        self.stores[b].now = self.now
        return super().pull(a, b, cut=cut)

    def receive(self, store: Store, delta: Delta, *, cut: bool = False) -> bool:
        """Merge a delta with its ages and timers, record by record. An interrupted delta stops at a random point."""
        if self.uses_wire:
            chunks = [digests.decode_delta(message) for message in digests.encode_delta(delta, 1)]
        else:
            chunks = [self.make_chunk(delta, record) for record in delta.records]
            chunks += [self.make_chunk(delta, record, superseded=True) for record in delta.superseded]
        inbound = InboundDelta(store, delta)
        for chunk in chunks[: self.random.randint(0, len(chunks))] if cut else chunks:
            inbound.merge(chunk.records, self.now, superseded=chunk.superseded, time_left=chunk.time_left)
            if chunk.ages and not delta.repair:
                store.garbage.inherit_ages(chunk.ages)
        if not cut:
            inbound.complete()
        return not cut

    def make_chunk(self, delta: Delta, record: Record, *, superseded: bool = False) -> Chunk:
        chunk, dot = Chunk(records=[record], superseded=superseded), record.dot
        if delta.timer_end is not None and (end := delta.timer_end(record)) is not None:
            chunk.time_left[dot] = end - self.now
        if dot in delta.tombstones:
            chunk.ages[dot] = int(self.now - delta.tombstones[dot][1])
        return chunk

    # Invariants at every step

    def check_changed_stores(self) -> None:
        self.check_zombies()
        for i, store in enumerate(self.stores):
            state = (store, store.version, store.wall_offset)
            if self.checked.get(i) != state:
                self.checked[i] = state
                self.check_store(store)

    def check_store(self, store: Store) -> None:
        for key, requests in self.increments.items():
            value = store.counters.value(key)
            for number, increments in requests.items():
                self.check_request(store, key, increments, value >> 3 * number & 7)
        for one in self.expiring:
            if store.coverage.covers(one.record.origin, one.record.sequence):
                self.check_expiring(store, one)
        for dot, removal in self.removals:
            held = store.get(Kind.SET_ELEMENT, removal.slot)
            if held is not None and not held.is_tombstone and store.coverage.covers(*dot):
                assert held.content[0] > removal.content[0], "a removed element is back"

    def check_request(self, store: Store, key: CounterKey, increments: list[Increment], count: int) -> None:
        covers = store.coverage.covers
        assert count <= len(increments), "an increment counts twice"
        cancels = self.cancels_of(key, increments)
        if not count and not cancels:
            horizon = self.now - (WINDOW_MS + KEEP_MS) / 1000 if isinstance(key, Window) else -1.0
            assert not any(covers(*one.dot) and one.written_at > horizon for one in increments), "an increment is lost"
        if count and len(increments) == 1 and any(covers(*cancel.dot) for cancel in cancels):
            assert not self.is_calm, "a deleted increment is back"
            assert self.has_later_increment(key, increments[0]), "a deleted increment is back without a late one"

    def cancels_of(self, key: CounterKey, increments: list[Increment]) -> list[Record]:
        return [
            cancel
            for one in increments
            for cancel in self.cancels.get((key, one.actor), ())
            if cancel.content >= one.mark
        ]

    def has_later_increment(self, key: CounterKey, increment: Increment) -> bool:
        every = (one for same in self.increments[key].values() for one in same)
        return any(one.actor == increment.actor and one.mark > increment.mark for one in every)

    def check_expiring(self, store: Store, one: Expiring) -> None:
        record = one.record
        if self.now < one.true_end - 0.01:
            held = store.get(record.kind, record.slot)
            assert held is not None, "a value is lost before its TTL has run out"
            assert not held.is_released, "a value is released before its TTL has run out"
        if abs(store.wall_offset - UNIX) > SKEW or abs(one.writer_offset) > SKEW:
            return
        if self.now > one.true_end + MARGIN:
            assert not self.reads(store, record), "a read returns an expired value"
        elif self.now < one.true_end - MARGIN and not self.reads(store, record):
            store.expire(self.now)  # its clock may just have been corrected
            assert self.reads(store, record), "a value is hidden although all clocks are right"

    def reads(self, store: Store, record: Record) -> bool:
        if record.kind is Kind.REGISTER:
            return store.registers.read(record.slot, self.now) is not None
        return store.sets.contains(record.slot[0], record.slot[1], self.now)

    # Invariants at the end

    def check_end(self) -> None:
        self.sides = [0] * len(self.stores)
        self.settle()
        self.check_changed_stores()
        assert not (self.is_calm and self.heals), "the backstop has acted without a late write"
        first = self.stores[0]
        for store in self.stores:
            assert (store.coverage, store.fingerprint) == (first.coverage, first.fingerprint)
            assert list(store.counters.keys.after()) == list(first.counters.keys.after())
            assert [store.counters.value(key) for key in COUNTERS] == [first.counters.value(key) for key in COUNTERS]
        if self.is_calm:
            self.check_requests_count_once(first)
        i = self.random.randrange(len(self.stores))
        self.disks[i].check(self.stores[i], self.now, self.random)
        self.check_all_is_freed()

    def check_requests_count_once(self, store: Store) -> None:
        covers = store.coverage.covers
        for key in set(COUNTERS):
            for number, increments in self.increments[key].items():
                if all(covers(*one.dot) and covers(one.dot.origin, one.dot.sequence - 1) for one in increments):
                    is_cancelled = any(covers(*cancel.dot) for cancel in self.cancels_of(key, increments))
                    count = store.counters.value(key) >> 3 * number & 7
                    assert count == (not is_cancelled), f"request {number} of {key} counts {count} times"

    def check_all_is_freed(self) -> None:
        """Delete the counters and wait. Only records that a crash has left unsettled may stay."""
        self.synced = [True] * len(self.stores)
        writer = self.pick_writer()
        assert writer is not None
        for key in dict.fromkeys(COUNTERS):
            self.cancel_with(writer[1], key, deletes=True)
        self.settle()
        for seconds in (100.0, RETENTION):  # the longest TTL, and then the retention
            self.now += seconds
            for store in self.stores:
                self.purge_store(store)
        for store in self.stores:
            assert not store.windows, "a window stays"
            for record in store.records():
                assert record.window is None, "a record of a window stays"
                if record.lease is not None and record.lease.expires_at:
                    assert record.is_released, "an expired value keeps its bytes"
                    assert not store.is_settled(*record.dot), "an expired value stays"
                if record.kind in COUNTER_KINDS and record.dot in store.delta(store.digest()).tombstones:
                    bundle = store.counters.deleted.bundle_records(record)
                    assert not all(store.is_settled(*one.dot) for one in bundle), "a deleted counter stays"
            assert not any(map(store.counters.value, COUNTERS)), "a deleted counter has a value"
