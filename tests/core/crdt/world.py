"""A simulation of 3 to 6 stores under seeded random operations and faults, and the invariants that must hold.

Values are written, leased and deleted. Records are pushed, lost and duplicated, syncs are interrupted, and tombstones
are purged. Disks are reloaded, with or without a crash, restored from backups, or lost. Every store has its own wall
clock, which differs from the others by a few seconds.
"""

import random
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from gossip_grpc.core.crdt.leases import lease_of
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.model.records import Actor, Addition, Dot, Kind, Lease, Member, Origin, Receipt, Record, Sums
from gossip_grpc.core.replica.digests import Delta, compare_digests
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.inbound import InboundDelta
from tests.core.crdt.shadow import Shadow

RETENTION = 40.0
SKEW = 3.0
LONGEST = 60.0
"""The longest TTL in seconds."""
KEYS = ["a", "b", "c"]
ELEMENTS = ["x", "y"]
REQUESTS = {f"request-{number}": (KEYS[number % len(KEYS)], number % 3 - 1 or 5) for number in range(12)}
"""By id: the counter and the amount."""


@dataclass
class History:
    """The operations performed and their authors, from which the expected final state is derived."""

    writes: dict[str, set[Dot]] = field(default_factory=lambda: defaultdict(set))
    deletions: list[tuple[str, Dot, set[Dot]]] = field(default_factory=list)
    owned: dict[str, list[tuple[Dot, str | Lease | None, set[Dot]]]] = field(default_factory=lambda: defaultdict(list))
    adds: dict[tuple[str, Origin], list[tuple[Dot, int]]] = field(default_factory=lambda: defaultdict(list))
    resets: dict[tuple[str, Actor], list[tuple[Dot, Sums]]] = field(default_factory=lambda: defaultdict(list))
    requests: dict[Dot, tuple[str, Dot]] = field(default_factory=dict)
    """The request behind each share's dot, and the receipts."""
    voids: list[Record] = field(default_factory=list)
    live_adds: dict[tuple[str, str], set[Dot]] = field(default_factory=lambda: defaultdict(set))
    removed_adds: set[Dot] = field(default_factory=set)


class World:
    """Some stores, the pushes in flight between them, and a partition.

    Args:
        seed: determines the whole run.
        watch: called after each step.
    """

    def __init__(self, seed: int, *, watch: Callable[[World], None] = lambda world: None) -> None:
        self.random = random.Random(seed)
        self.watch = watch
        self.now = 0.0
        self.generation = 1
        self.history = History()
        self.stores: list[Store] = []
        self.disks: list[Shadow] = []
        self.backups: dict[int, Shadow] = {}
        self.skews = [self.random.uniform(-SKEW, SKEW) for _ in range(self.random.randint(3, 6))]
        self.pushes: list[tuple[int, list[Record]]] = []
        self.push_chance = self.random.choice([0.1, 0.5, 0.9])
        for i in range(len(self.skews)):
            self.begin(i, Store(Origin(f"n{i}", 1)))
        self.synced = [True] * len(self.stores)
        self.sides = [0] * len(self.stores)
        self.heals = 0
        self.excused: set[str] = set()
        self.resets = self.random.random() < 0.5

    def begin(self, i: int, store: Store) -> None:
        """Start or restart a node with a store. A new generation announces itself."""
        store.wall_offset = self.skews[i]
        self.stores[i:] = [store, *self.stores[i + 1 :]]
        self.disks[i:] = [Shadow(store), *self.disks[i + 1 :]]
        self.announce(i)

    def announce(self, i: int) -> None:
        """Write the member record of a node whose generation is not known yet."""
        store = self.stores[i]
        name = store.origin.node_id
        known = store.members().get(name)
        if known is None or known.origin != store.origin:
            incarnation = 1 if known is None else member_of(known).incarnation + 1
            self.made(i, [store.write(Kind.MEMBER, name, Member(incarnation, f"{name}:1"), self.now)])

    def run(self, steps: int) -> None:
        actions = [self.write] * 10 + [self.deliver] * 8 + [self.sync_some] * 5 + [self.purge] * 2
        actions += [self.expire] * 4 + [self.partition, self.lose_everything, self.judge]
        actions += [self.restart, self.back_up, self.restore]
        for _ in range(steps):
            self.now += self.random.expovariate(1.0)
            if self.random.random() < 0.02:
                self.now += RETENTION  # A long idle period, after which every existing tombstone may be purged.
            self.random.choice(actions)()
            self.check_zombies()
            self.after_step()
        self.heal()
        self.after_step()

    def after_step(self) -> None:
        for store, disk in zip(self.stores, self.disks, strict=True):
            disk.follow(store)
        self.watch(self)

    def write(self) -> None:
        i = self.random.randrange(len(self.stores))
        if not self.synced[i]:
            return
        store, history = self.stores[i], self.history
        key = self.random.choice(KEYS)
        action = self.random.choice(
            [
                "put",
                "put",
                "lease",
                "lease",
                "delete",
                "own",
                "add",
                "request",
                "reset",
                "set-add",
                "set-add",
                "set-remove",
            ]
        )
        made: list[Record] = []
        if action == "put":
            made.append(store.write(Kind.REGISTER, key, f"{i}@{self.now:.1f}", self.now))
            history.writes[key].add(made[0].dot)
        elif action == "lease":
            # Like a put, a lease overwrites everything that its writer had seen. Unlike a put, it then expires.
            seen = {dot for dot in history.writes[key] if store.coverage.covers(*dot)}
            made.append(store.write(Kind.REGISTER, key, self.lease(store), self.now))
            history.writes[key].add(made[0].dot)
            history.deletions.append((key, made[0].dot, seen))
        elif action == "delete" and store.registers.get(key):
            seen = {dot for dot in history.writes[key] if store.coverage.covers(*dot)}
            made.append(store.write(Kind.REGISTER, key, None, self.now))
            history.deletions.append((key, made[0].dot, seen))
        elif action == "own":
            name = f"own-{store.origin.node_id}"
            seen = {dot for dot, _, _ in history.owned[name] if store.coverage.covers(*dot)}
            value: str | Lease | None = (
                None if self.random.random() < 0.3 and store.registers.get(name) else f"{self.now:.2f}"
            )
            if self.random.random() < 0.3:
                value = self.lease(store)
            made.append(store.write(Kind.REGISTER, name, value, self.now))
            history.owned[name].append((made[0].dot, value, seen))
        elif action == "add":
            amount = self.random.choice([1, 2, -1])
            added, subtracted = store.counters.share(key, store.origin)
            share = (added + max(amount, 0), subtracted + max(-amount, 0))
            made.append(store.write(Kind.COUNTER_SHARE, (key, store.origin), share, self.now))
            history.adds[key, store.origin].append((made[0].dot, amount))
        elif action == "request":
            made += self.request(store)
        elif action == "reset" and self.resets:
            made += self.reset(store, key)
        elif action == "set-add":
            element = self.random.choice(ELEMENTS)
            sequence = store.next_sequence
            made.append(store.write(Kind.SET_ELEMENT, (key, element, store.origin), (sequence, False), self.now))
            history.live_adds[key, element].add(made[0].dot)
        elif action == "set-remove":
            element = self.random.choice(ELEMENTS)
            for origin in store.sets.elements(key).get(element, ()):
                record = store.get(Kind.SET_ELEMENT, (key, element, origin))
                assert record is not None
                content = (record.content[0], True)
                made.append(store.write(Kind.SET_ELEMENT, (key, element, origin), content, self.now))
                # A removal cancels all additions of that origin up to the one it names, whether seen or superseded.
                history.removed_adds |= {
                    dot
                    for dot in history.live_adds[key, element]
                    if dot.origin == origin and dot.sequence <= content[0]
                }
        self.made(i, made, together=action == "request")

    def reset(self, store: Store, key: str) -> list[Record]:
        """Reset the additions that a store has seen."""
        made = []
        for origin in store.counters.actors(key):
            seen = store.counters.share(key, origin)
            made.append(store.write(Kind.COUNTER_RESET, (key, origin), seen, self.now))
            self.history.resets[key, origin].append((made[-1].dot, seen))
        return made

    def request(self, store: Store) -> list[Record]:
        """Apply a new request, or a retry of an earlier one."""
        request_id = self.random.choice(sorted(REQUESTS))
        key, amount = REQUESTS[request_id]
        if store.receipts.find_applied(key, request_id) is not None:
            return []
        added, subtracted = store.counters.share(key, store.origin)
        share = (added + max(amount, 0), subtracted + max(-amount, 0))
        slot = (key, request_id, store.origin)
        receipt = store.write(Kind.COUNTER_RECEIPT, slot, Receipt(amount, share), self.now)
        record = store.write(Kind.COUNTER_SHARE, (key, store.origin), share, self.now)
        self.history.adds[key, store.origin].append((record.dot, amount))
        self.history.requests[record.dot] = (request_id, receipt.dot)
        return [receipt, record]

    def take_back(self, i: int) -> None:
        """Void the duplicate additions that a node knows of after a merge."""
        if self.synced[i]:
            voids = self.stores[i].void_duplicates(self.now)
            self.history.voids += voids
            self.made(i, voids)

    def lease(self, store: Store) -> Lease:
        """Return a lease with a TTL by the store's wall clock, or bound to its generation, or both."""
        ttl, node_bound = self.random.choice([(True, False), (True, False), (False, True), (True, True)])
        end = self.now + store.wall_offset + self.random.uniform(0.001, LONGEST)
        return Lease(f"{store.origin}@{self.now:.1f}", int(end * 1000) + 1 if ttl else 0, node_bound)

    def made(self, i: int, made: list[Record], *, together: bool = False) -> None:
        """Push newly written records, individually or in one message."""
        for message in [made] if together and made else [[record] for record in made]:
            for peer in range(len(self.skews)):
                if peer != i and self.random.random() < self.push_chance:
                    self.pushes.append((peer, message))

    def deliver(self) -> None:
        """Deliver, lose or duplicate a random push in flight."""
        for _ in range(self.random.randint(1, 4)):
            if not self.pushes:
                return
            index = self.random.randrange(len(self.pushes))
            target, message = self.pushes[index]
            if self.random.random() < 0.8:
                self.pushes.pop(index)
            sender = next(i for i, s in enumerate(self.stores) if s.origin.node_id == message[0].origin.node_id)
            if self.sides[sender] == self.sides[target] and self.random.random() < 0.8:
                self.stores[target].merge(message, self.now)
                self.take_back(target)

    def sync_some(self) -> None:
        a, b = self.random.sample(range(len(self.stores)), 2)
        if self.sides[a] == self.sides[b]:
            self.pull(a, b, cut=self.random.random() < 0.3)

    def pull(self, a: int, b: int, *, cut: bool = False) -> bool:
        """Store a pulls from store b in chunks of two records, stopping halfway if cut. Returns whether they agreed."""
        here, there = self.stores[a], self.stores[b]
        for store, other in ((here, there), (there, here)):
            assert other.coverage.highest_sequence(store.origin) <= store.coverage.sequence(store.origin)
        verdict = compare_digests(here.digest(), there.digest())
        if not verdict.we_lack and not verdict.diverged:
            here.learn_context(there.context)
            self.synced[a] = True
            return verdict.is_converged
        delta = there.delta(here.digest(), repair=verdict.diverged)
        complete = self.receive(here, delta, cut=cut)
        self.synced[a] = self.synced[a] or complete
        self.take_back(a)
        if verdict.diverged:
            self.heals += 1
            self.receive(there, here.delta(there.digest(), repair=True))
        return False

    def receive(self, store: Store, delta: Delta, *, cut: bool = False) -> bool:
        """Merge a delta, or half of it; returns whether it was completed."""
        return receive(store, delta, self.now, stop_after=len(delta.records) // 4 if cut else None)

    def purge(self) -> None:
        self.random.choice(self.stores).purge(self.now, RETENTION)

    def partition(self) -> None:
        self.sides = (
            [self.random.randint(0, 1) for _ in self.stores] if self.random.random() < 0.6 else [0] * len(self.stores)
        )

    def lose_everything(self) -> None:
        """Restart a node with empty state under a new generation. It must sync before it writes."""
        i = self.random.randrange(len(self.stores))
        if sum(self.synced) <= 2 or self.random.random() < 0.5:
            return
        self.generation += 1
        self.backups.pop(i, None)
        self.begin(i, Store(Origin(self.stores[i].origin.node_id, self.generation)))
        self.synced[i] = False

    def restart(self) -> None:
        """Restart a node from its complete disk, possibly without knowing which writes it lost."""
        i = self.random.randrange(len(self.stores))
        self.disks[i].follow(self.stores[i])
        store = self.disks[i].load(self.now, self.skews[i], self.random)
        store.reserved_sequence = store.coverage.sequence(store.origin) + self.random.randrange(4)
        self.begin(i, store)

    def back_up(self) -> None:
        i = self.random.randrange(len(self.stores))
        self.disks[i].follow(self.stores[i])
        self.backups[i] = self.disks[i].copy()

    def restore(self) -> None:
        """Restart a node from an old disk. If it had written since, it detects that and starts a new generation."""
        if not self.backups:
            return
        i = self.random.choice(sorted(self.backups))
        lost = self.stores[i].origin, self.stores[i].coverage.sequence(self.stores[i].origin)
        store = self.backups.pop(i).load(self.now, self.skews[i], self.random)
        self.synced[i] = False
        if (store.origin, store.coverage.sequence(store.origin)) != lost:
            self.generation += 1
            store.start_generation(self.generation)
        self.begin(i, store)

    def expire(self) -> None:
        self.random.choice(self.stores).expire(self.now)

    def judge(self) -> None:
        """Let a random node mark another one as dead or alive."""
        name = self.random.choice(self.stores).origin.node_id
        self.random.choice(self.stores).leases.set_down(name, self.now, down=self.random.random() < 0.5)

    def heal(self) -> None:
        """Stop delivering pushes, sync all pairs until nothing changes, then wait out the clock skew."""
        self.sides = [0] * len(self.stores)
        self.agree()
        for store in self.stores:
            for name in {other.origin.node_id for other in self.stores}:
                store.leases.set_down(name, self.now, down=False)
        ends = sorted(
            lease_of(record).expires_at / 1000 for store in self.stores for record in store.records() if record.is_lease
        )
        for end in ends:
            if self.now - SKEW <= end <= self.now + SKEW:
                self.now = end + SKEW + 0.1
        for store in self.stores:
            store.expire(self.now)

    def agree(self) -> None:
        for _ in range(10):
            agreed = [self.pull(a, b) for a in range(len(self.stores)) for b in range(len(self.stores)) if a != b]
            if all(agreed):
                return
        raise AssertionError("no agreement after ten rounds of everybody with everybody")

    def check_zombies(self) -> None:
        """Assert that a store covering a deletion or a lease shows no write that its writer had seen."""
        for store in self.stores:
            for key, deletion, seen in self.history.deletions:
                record = store.registers.get(key)
                if record is not None and store.coverage.covers(*deletion):
                    assert record.dot not in seen, f"{record} is back at {store.origin} after {deletion}"

    def is_over(self, dot: Dot, lease: Lease) -> bool:
        """Whether a lease should no longer be visible on any node."""
        alive = dot.origin in {store.origin for store in self.stores}
        ended = lease.expires_at != 0 and lease.expires_at / 1000 <= self.now  # before 1970, if a wall clock says so
        return ended or (lease.node_bound and not alive)

    def check_end(self) -> None:
        self.check_agreement()
        self.check_promises()

    def check_agreement(self) -> None:
        first = self.stores[0]
        for store in self.stores:
            assert store.coverage == first.coverage
            assert store.fingerprint == first.fingerprint
            self.excuse(first, store)
        for store in self.stores:
            mine, theirs = content(store), content(first)
            for key in self.excused:
                mine["registers"].pop(key, None)
                theirs["registers"].pop(key, None)
            assert mine == theirs

    def excuse(self, one: Store, other: Store) -> None:
        """Leases visible in only one of two stores, because a concurrent deletion was purged.

        A repair would fix this for a plain value. But leases expire by each node's clock, so they are not
        fingerprinted.
        """
        for here, there in ((one, other), (other, one)):
            for key in here.registers.keys.after():
                shown = here.registers.get(key)
                assert shown is not None
                purged = [
                    dot
                    for name, dot, seen in self.history.deletions
                    if name == key and shown.dot not in seen and self.purged(here, dot)
                ]
                if there.registers.get(key) is None and shown.is_lease and purged:
                    self.excused.add(key)

    def purged(self, store: Store, dot: Dot) -> bool:
        return store.coverage.covers(*dot) and dot.sequence <= store.floor.get(dot.origin, 0)

    def check_promises(self) -> None:
        first = self.stores[0]
        self.check_zombies()
        for name, writes in self.history.owned.items():
            known = [write for write in writes if first.coverage.covers(*write[0])]
            # A generation that started without seeing its predecessor's writes is concurrent with them.
            if known and {dot for dot, _, _ in known[:-1]} <= known[-1][2]:
                record = first.registers.get(name)
                last, said = known[-1][0], known[-1][1]
                if isinstance(said, Lease) and self.is_over(last, said):
                    said = None
                assert (record.content if record else None) == said, f"{name}: not its owner's last word"
        for key in KEYS:
            assert first.counters.value(key) == self.replicated(first, key), f"{key}: the sum is not what was added"
        for (key, element), dots in self.history.live_adds.items():
            seen = {dot for dot in dots if first.coverage.covers(*dot)}
            if seen - self.history.removed_adds:
                assert element in first.sets.elements(key), f"{key}/{element}: an addition nobody saw was removed"

    def replicated(self, store: Store, key: str) -> int:
        """Return the total up to each origin's last addition that reached the store, since a share includes all before.

        Each request counts once, and not at all if a reset that reached the store had observed it at any node. That
        holds even if the observed share is lost, as long as a void names its addition.
        """
        covers = store.coverage.covers
        held: dict[Addition, int] = {}
        reset: set[Addition] = set()
        # Duplicates are recognized by their receipts while their shares are present, and otherwise by a void.
        same: dict[Any, set[Addition]] = defaultdict(set)
        for void in self.history.voids:
            slot: Any = void.slot
            if slot[0] == key and covers(*void.dot):
                same[slot] = set(slot[2:])
        for origin in [origin for name, origin in self.history.adds if name == key]:
            adds = self.history.adds[key, origin]
            last = max((index for index, (dot, _) in enumerate(adds) if covers(*dot)), default=-1)
            seen = max((sums for dot, sums in self.history.resets[key, origin] if covers(*dot)), default=(0, 0))
            mark = (0, 0)
            for index, (dot, amount) in enumerate(adds):
                mark = (mark[0] + max(amount, 0), mark[1] + max(-amount, 0))
                addition = Addition(origin, mark)
                if mark <= seen:
                    reset.add(addition)
                if index <= last:
                    held[addition] = amount
                    request, receipt = self.history.requests.get(dot, (dot, dot))
                    same[request if covers(*receipt) else dot].add(addition)
        groups: list[set[Addition]] = []
        for one in same.values():
            joined = one.union(*(group for group in groups if group & one))
            groups = [*(group for group in groups if not group & one), joined]
        return sum(held[min(there)] for group in groups if (there := group & held.keys()) and not group & reset)


def receive(store: Store, delta: Delta, now: float, stop_after: int | None = None) -> bool:
    """Merge a delta in chunks of two records; returns whether it was completed."""
    inbound = InboundDelta(store, delta)
    chunks = [(delta.records[i : i + 2], False) for i in range(0, len(delta.records), 2)]
    chunks += [([record], True) for record in delta.superseded]
    for number, (records, superseded) in enumerate(chunks):
        if number == stop_after:
            return False
        inbound.merge(records, now, superseded=superseded)
    if stop_after is not None:
        return False
    inbound.complete()
    return True


def content(store: Store) -> dict[str, dict[str, Any]]:
    """Return the state visible to clients."""
    return {
        "registers": {key: store.registers.get(key).content for key in store.registers.keys.after()},  # type: ignore[union-attr]
        "counters": {key: store.counters.value(key) for key in store.counters.keys.after()},
        "sets": {key: set(store.sets.elements(key)) for key in store.sets.keys.after()},
    }
