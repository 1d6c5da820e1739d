"""Generates schedules in which clients make conditional writes while the deciding member, or a voter, has faults.

With default settings a schedule has one fault at a time, and only those that the guarantee covers. With
`strict_conditions` the faults overlap, and include crashes and partitions, but a majority always keeps its data.
Calls cluster around the beginning and the end of each fault, because the windows that matter are short.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from gossip_grpc.lab.sim.conditions.workload import EXPIRING_PREFIX

KEYS = ("list", "other", EXPIRING_PREFIX)


class _Generator:
    """Times are in milliseconds. `nodes` is in the likely order of deciding."""

    def __init__(self, rng: random.Random, count: int, disk_share: float) -> None:
        self.rng = rng
        self.count = self.highest = count
        self.nodes = [f"n{number}" for number in range(1, count + 1)]
        self.disks: dict[str, int] = {}
        self.disk_share = disk_share
        self.latency = rng.choice([1, 1, 5, 40])
        self.lines: list[tuple[int, str]] = []
        self.now = self.names = 0
        for node in self.nodes:
            self.add_disk(node)
        self.now = 1000
        self.add(f"update {self.nodes[0]} {' '.join(KEYS)}")
        self.now += 500

    def add(self, line: str, after: int = 0) -> None:
        self.lines.append((self.now + after, line))

    def add_disk(self, node: str) -> None:
        if self.rng.random() < self.disk_share:
            self.disks[node] = self.rng.choice([1, 5, 30])
            self.add(f"disk {node} {self.disks[node]}ms")

    def add_calls(self, count: int, start: int, end: int, nodes: list[str] | None = None) -> None:
        """Calls at random times of a period that is relative to now."""
        rng = self.rng
        for _ in range(count):
            node, after, kind = rng.choice(nodes or self.nodes), rng.randint(start, end), rng.random()
            if kind < 0.2:
                self.names += rng.random() < 0.4
                self.add(f"create {node} name{self.names}", after)
            else:
                self.add(f"update {node} {' '.join(rng.sample(KEYS, 1 + (kind > 0.85)))}", after)

    def add_fault(self, begin: str, end: str, duration: int, victim: str) -> None:
        """A fault with calls around it, also at its victim."""
        self.add_calls(3, -60, 40)
        self.add(begin)
        self.add_calls(5, 0, duration)
        self.add_calls(2, 0, duration, [victim])
        self.now += duration
        self.add(end)
        self.add_calls(2, -300, 0, [self.rng.choice(self.nodes)])
        self.add_calls(4, 0, 300)

    def pick_victim(self) -> str:
        """Usually the deciding member. It is last in line afterwards."""
        victim = self.nodes[0] if self.rng.random() < 0.75 else self.rng.choice(self.nodes)
        self.nodes = [*(node for node in self.nodes if node != victim), victim]
        return victim

    def add_node(self, suffix: str = "") -> str:
        self.highest += 1
        node = f"n{self.highest}"
        self.add(f"join {node} {suffix}".rstrip())
        self.add_disk(node)
        self.nodes.append(node)
        return node

    def stop_gracefully(self, node: str) -> str:
        return f"leave {node} disk" if node in self.disks else f"leave {node}"

    def add_stall(self) -> None:
        victim = self.pick_victim()
        self.add_fault(f"pause {victim}", f"resume {victim}", self.rng.choice([1500, 5000, 11_000]), victim)

    def add_failing_disk(self) -> None:
        if (victim := self.pick_victim()) in self.disks:
            repair = f"disk {victim} {self.disks[victim]}ms"
            self.add_fault(f"disk {victim} failing", repair, self.rng.choice([1500, 13_000]), victim)

    def add_wrong_clock(self, steps: tuple[int, ...] = (3600, 3600, -3600, 30)) -> None:
        victim, step = self.pick_victim(), self.rng.choice(steps)
        self.add_fault(f"skew {victim} {step:+}s", f"skew {victim} {-step:+}s", 1500, victim)

    def format_lines(self, options: str) -> list[str]:
        return [
            f"cluster {self.count} {options}".rstrip(),
            f"network latency=1ms..{self.latency}ms",
            *(f"at {time}ms {line}" for time, line in sorted(self.lines, key=lambda entry: entry[0])),
            f"end {self.now + 60_000}ms",
        ]


class _DefaultGenerator(_Generator):
    def add_restart(self) -> None:
        """A graceful restart, while the successor lags. The node may have no seed, like a cluster's first node."""
        victim, rng = self.pick_victim(), self.rng
        successor, lags = self.nodes[0], len(self.nodes) > 2 and rng.random() < 0.7
        has_seeds = victim in self.disks or int(victim[1:]) > 3 or lags or rng.random() < 0.3
        if lags:
            self.add(f"link {successor} loss=60%", -200)
            self.add_calls(6, -200, 0, [victim])
            self.add_calls(6, 400, 2000, [successor])
            self.add(f"link {successor} loss=0%", 2000)
        seed = self.nodes[-2] if has_seeds else victim
        self.add(f"restart {victim} via {seed}", 400)
        self.add_calls(3, 400, 1500, [victim])
        self.add_fault(self.stop_gracefully(victim), f"restart {victim} via {seed}", 3200, victim)

    def add_unsynced_node(self) -> None:
        """A new node that gives up on its seeds."""
        others = " ".join(self.nodes)
        self.add(f"cut n{self.highest + 1} | {others}")
        node = self.add_node()
        self.now += 3000
        self.add_calls(3, 0, 1000, [node])
        self.now += 1000
        self.add("heal")
        self.add_calls(5, 0, 2500)

    def add_broken_link(self) -> None:
        if len(self.nodes) > 2:
            one, other = self.nodes[0], self.rng.choice(self.nodes[1:])
            self.add(f"cut {one} | {other}")
            self.add(f"update {other} linked required", 3000)
            self.now += 6000
            self.add("heal")

    def add_worker(self) -> None:
        """A non-voter outlives a restart of all voters, and then stalls."""
        voters = list(self.nodes)
        worker = self.add_node("non-voter")
        for node in voters:
            self.now += 1500
            self.add(self.stop_gracefully(node))
            self.add(f"restart {node} via {worker}", 700)
        self.now += 3000
        self.add(f"pause {worker}")
        self.add(f"update {voters[0]} linked required", 100)
        self.now += 3200
        self.add(f"resume {worker}")
        self.add(f"leave {worker}", 1000)
        self.nodes.remove(worker)

    def generate_text(self) -> list[str]:
        faults: list[Callable[[], None]] = [self.add_stall, self.add_failing_disk, self.add_wrong_clock]
        faults += [self.add_restart, self.add_restart, self.add_unsynced_node, self.add_broken_link, self.add_worker]
        for add_fault in self.rng.sample(faults, self.rng.choice([1, 2])):
            add_fault()
            self.now += 6000
        self.add(f"update {self.rng.choice(self.nodes)} last required", 5000)
        self.add("check", 8100)
        return self.format_lines("bootstrap=2s")


class _StrictGenerator(_Generator):
    def add_partition(self) -> None:
        victim, rng = self.pick_victim(), self.rng
        side = [victim, *rng.sample(self.nodes[:-1], rng.randrange((len(self.nodes) + 1) // 2))]
        rest = [node for node in self.nodes if node not in side]
        groups = rng.choice([(side, "|", rest)] * 4 + [(side, ">", rest), (rest, ">", side), (side, "|", rest[:1])])
        cut = f"cut {' '.join(groups[0])} {groups[1]} {' '.join(groups[2])}"
        self.add_fault(cut, "heal", rng.choice([700, 3000, 8000]), victim)

    def add_crash(self) -> None:
        if (victim := self.pick_victim()) in self.disks:
            self.add_fault(f"crash {victim} disk", f"restart {victim}", self.rng.choice([20, 500, 4000]), victim)

    def add_restart(self) -> None:
        victim = self.pick_victim()
        self.add(f"restart {victim}", 3200)
        self.add_fault(self.stop_gracefully(victim), f"restart {victim}", self.rng.choice([500, 3200]), victim)

    def add_data_loss(self) -> None:
        victim = self.pick_victim()
        self.add_fault(f"crash {victim}", f"restart {victim}", self.rng.choice([20, 500, 4000]), victim)

    def add_lagging_voter(self) -> None:
        """One voter misses some writes, and then loses contact with the member that has decided them."""
        first, lagging, *others = self.nodes
        self.add(f"cut {lagging} | {' '.join([first, *others])}")
        self.add_calls(5, 0, 900, [first])
        self.now += 1000
        self.add("heal")
        self.nodes = [lagging, *others, first]
        cut = f"cut {first} | {' '.join([lagging, *others])}"
        begin, end = (f"crash {first} disk", f"restart {first}") if first in self.disks else (cut, "heal")
        for other in others:  # gossip is slow to repair the gap
            self.add(f"link {lagging} {other} bandwidth=20KB")
        self.add(f"{others[0]} fill bulk 20 1KB", -500)
        self.add_calls(5, 0, 2000, [lagging])
        self.add_fault(begin, end, 6000, lagging)

    def add_duel(self) -> None:
        """The deciding member and its successor claim one name. The former may have the clock that is ahead.

        The former is isolated, or its messages are late. Meanwhile its clock may jump, or the voters may restart.
        """
        rng, first, name = self.rng, self.pick_victim(), f"duel{self.now}"
        others, lead = self.nodes[:-1], rng.choice([0, 8, 8])
        is_ahead_early = rng.random() < 0.6
        self.add(f"skew {first} +{lead}s", 0 if is_ahead_early else 501)
        self.add(f"update {first} list", 200)
        self.now += 500
        if rng.random() < 0.35:
            for other in others:
                self.add(f"link {first} > {other} latency={rng.randint(3000, 4400)}ms")
        else:
            self.add(f"cut {first} | {' '.join(others)}")
        self.add(f"create {first} {name}", 2)
        for other in others if rng.random() < 0.4 and self.disks.keys() >= set(others) else ():
            self.add(f"crash {other} disk", 5)
            self.add(f"restart {other}", 10)
        for after in (1000, 2500, 5000):
            self.add(f"create {rng.choice(others)} {name}", after)
        self.now += 8000
        self.add(f"skew {first} -{lead}s")

    def add_empty_voter(self) -> None:
        """The only two voters that have some writes go down, and one of them returns without its data."""
        first, wiped, *lagging = self.nodes
        if len(lagging) == 1 and first in self.disks:
            self.add(f"cut {lagging[0]} | {first} {wiped}")
            self.add_calls(4, 0, 500, [first])
            self.now += 900
            for line in (f"crash {first} disk", f"crash {wiped}", "heal", f"restart {wiped} via {lagging[0]}"):
                self.add(line)
            self.add_calls(6, 3000, 7000, [wiped, *lagging])
            self.now += 8000

    def add_split_growth(self) -> None:
        """Two nodes join the deciding member while it is partitioned from the other voters."""
        first, *others = self.nodes
        self.add(f"update {first} list")
        self.now += 300
        self.add(f"cut {first} n{self.highest + 1} n{self.highest + 2} | {' '.join(others)}")
        for _ in range(2):
            self.add_node(f"via {first}")
        self.add_calls(10, 300, 7000)
        self.now += 8000

    def add_any_fault(self, *, may_lose_data: bool = False) -> None:
        faults: list[Callable[[], None]] = [self.add_partition] * 3 + [self.add_stall, self.add_crash] * 2
        faults += [self.add_failing_disk, lambda: self.add_wrong_clock((5, -5, 3, 3600))]
        self.rng.choice(faults + [self.add_data_loss] * 2 * may_lose_data)()

    def add_overlapping_faults(self) -> None:
        end = self.now
        for _ in range(self.rng.choice([2, 3, 4])):
            start = self.now
            self.add_any_fault()
            end = max(end, self.now)
            self.now = self.rng.choice([self.rng.randint(start, self.now), self.now + 50, self.now + 1500])
        self.now = max(end, self.now)

    def add_growth(self) -> None:
        """From three voters to five and back, with one fault at either step."""
        rng, start = self.rng, self.now
        has_early_fault = rng.random() < 0.6
        self.add_calls(5, -100, 100)
        added = [self.add_node()]
        self.now += rng.choice([0, 0, 30, 300])
        added.append(self.add_node())
        if has_early_fault:
            self.now = start + rng.choice([-1000, 1, 1, 1]) + rng.randint(0, 20 * self.latency + 300)
            self.add_any_fault(may_lose_data=True)
        self.now = max(self.now, start + 1000) + 9000
        self.add_calls(5, -100, 100)
        self.nodes = [node for node in self.nodes if node not in added]
        for node in added:
            self.add(f"leave {node}", rng.choice([0, 0, 30, 300]))
        if not has_early_fault:
            self.now += rng.choice([-1000, 0, 0, 0]) + rng.randint(0, 20 * self.latency + 100)
            self.add_any_fault()
        self.now += 3500

    def add_shrinking(self) -> None:
        """All but three nodes leave. Soon afterwards, two of those three must be enough."""
        while len(self.nodes) > 3:
            self.add_calls(3, -100, 100)
            self.add(self.stop_gracefully(self.nodes.pop(self.rng.randrange(len(self.nodes)))))
            self.now += self.rng.choice([0, 300, 3000])
        self.now += 4000
        first, *others = self.rng.sample(self.nodes, 3)
        if others[0] in self.disks:
            self.add(f"crash {others[0]} disk")
            self.add(f"update {first} linked required", 6000)
            self.now += 9200

    def generate_text(self) -> list[str]:
        rng = self.rng
        episodes: list[Callable[[], None]] = [self.add_overlapping_faults] * 4 + [self.add_duel] * 4
        episodes += [self.add_lagging_voter, self.add_restart, self.add_data_loss, self.add_empty_voter]
        episodes += [*[self.add_growth] * 4, self.add_split_growth] * (self.count == 3)
        self.now += 1000
        for add_episode in rng.sample(episodes, rng.choice([1, 1, 1, 2])):
            add_episode()
            self.now += 1000
            self.add("heal")
            for node in self.nodes:
                self.add(f"resume {node}")
                self.add(f"restart {node}")
            self.now += 9000
        if self.count > 3 and rng.random() < 0.3:
            self.add_shrinking()
        self.add(f"update {rng.choice(self.nodes)} last required")
        self.add("check", 3100)
        # An impatient failure detector is often wrong.
        return self.format_lines(f"strict=on bootstrap=2s {rng.choice(['', 'heartbeat=500ms pause=600ms'])}")


def generate_conditions(seed: int) -> str:
    """The random schedule of a seed with default settings, as scenario text."""
    rng = random.Random(f"conditions {seed}")
    generator = _DefaultGenerator(rng, rng.choice([2, 3, 3, 3, 4]), rng.choice([0.0, 0.6, 1.0]))
    return "\n".join([f"# Random schedule {seed} with conditional writes.", *generator.generate_text(), ""])


def generate_strict_conditions(seed: int) -> str:
    """The random schedule of a seed with `strict_conditions`, as scenario text."""
    rng = random.Random(f"strict conditions {seed}")
    generator = _StrictGenerator(rng, rng.choice([3, 3, 3, 3, 4, 5]), rng.choice([0.7, 1.0, 1.0]))
    return "\n".join([f"# Random schedule {seed} with strict conditions.", *generator.generate_text(), ""])
