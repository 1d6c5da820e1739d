"""The steps from which schedules of conditional writes are built.

Calls cluster around the beginning and the end of each fault, because the windows that matter are short.
"""

import random

from gossip_grpc.lab.sim.conditions.workload import EXPIRING_PREFIX

KEYS = ("list", "other", EXPIRING_PREFIX)


class ScheduleBuilder:
    """The common steps. Times are in milliseconds. `nodes` is in the likely order of deciding."""

    def __init__(self, rng: random.Random, count: int, disk_share: float) -> None:
        self.rng = rng
        self.lock_rng = random.Random(str(rng.getstate()))  # so that a change for locks shifts no other choice
        self.count = self.highest = count
        self.nodes = [f"n{number}" for number in range(1, count + 1)]
        self.disks: dict[str, int] = {}
        self.disk_share = disk_share
        self.latency = rng.choice([1, 1, 5, 40])
        self.lines: list[tuple[int, str]] = []
        self.now = self.names = self._skewed_until = 0
        for node in self.nodes:
            self.add_disk(node)
        self.now = 1000
        self.add(f"update {self.nodes[0]} {' '.join(KEYS)}")
        self.now += 500

    def add(self, line: str, after: int = 0) -> None:
        """An action, at a time that is relative to now."""
        self.lines.append((self.now + after, line))

    def add_disk(self, node: str) -> None:
        """Perhaps give a node a disk."""
        if self.rng.random() < self.disk_share:
            self.disks[node] = self.rng.choice([1, 5, 30])
            self.add(f"disk {node} {self.disks[node]}ms")

    def add_calls(self, count: int, start: int, end: int, nodes: list[str] | None = None) -> None:
        """Calls at random times of a period that is relative to now."""
        for _ in range(count):
            node, after = self.rng.choice(nodes or self.nodes), self.rng.randint(start, end)
            self.add(call := self.pick_call(node), after)
            if call.startswith("update ") and self.rng.random() < 0.3:
                for delay in (150, 300, 450):  # only the third read needs no commit
                    self.add(call.replace("update", "read-many", 1), after + delay)

    def pick_call(self, node: str) -> str:
        """Return a random call at a node."""
        if (kind := self.rng.random()) < 0.2:
            self.names += self.rng.random() < 0.4
            return f"create {node} name{self.names}"
        return f"update {node} {' '.join(self.rng.sample(KEYS, 1 + (kind > 0.85)))}"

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
        """Let a new node join, and return its name. The operator lists it first, unless it is a non-voter."""
        self.highest += 1
        node = f"n{self.highest}"
        if "non-voter" not in suffix:
            self.declare_voters([*self.nodes, node])
        self.add(f"join {node} {suffix}".rstrip())
        self.add_disk(node)
        self.nodes.append(node)
        return node

    def declare_voters(self, names: list[str]) -> None:
        """The operator edits the list, and the nodes reload it one after another."""
        self.add(f"declare {' '.join(sorted(names))}")
        for node in self.nodes:
            self.add(f"reload {node}", self.rng.choice([0, 0, 30, 300]))

    def stop_gracefully(self, node: str) -> str:
        """Return the action for SIGTERM."""
        return f"leave {node} disk" if node in self.disks else f"leave {node}"

    def add_unsynced_node(self) -> None:
        """A new node that gives up on its seeds."""
        others = " ".join(self.nodes)
        self.add(f"cut n{self.highest + 1} | {others}")
        node = self.add_node("non-voter")
        self.now += 3000
        self.add_calls(3, 0, 1000, [node])
        self.now += 1000
        self.add("heal")
        self.add_calls(5, 0, 2500)
        self.nodes.remove(node)
        self.add(f"leave {node}", 8000)

    def add_stall(self) -> None:
        """A node is paused."""
        victim = self.pick_victim()
        self.add_fault(f"pause {victim}", f"resume {victim}", self.rng.choice([1500, 5000, 11_000]), victim)

    def add_failing_disk(self) -> None:
        """A node's commits fail for a while."""
        if (victim := self.pick_victim()) in self.disks:
            repair = f"disk {victim} {self.disks[victim]}ms"
            self.add_fault(f"disk {victim} failing", repair, self.rng.choice([1500, 13_000]), victim)

    def add_wrong_clock(self, steps: tuple[int, ...] = (3600, 3600, -3600, 30)) -> None:
        """A node's wall clock jumps by one of these seconds, and back. Most clocks must be right, so one at a time."""
        victim, step = self.pick_victim(), self.rng.choice(steps)
        self.now = max(self.now, self._skewed_until)
        self.add_fault(f"skew {victim} {step:+}s", f"skew {victim} {-step:+}s", 1500, victim)
        self._skewed_until = self.now

    def add_broken_link(self) -> None:
        """One link breaks for long enough that its ends give up on each other."""
        if len(self.nodes) > 2:
            one, other = self.nodes[0], self.rng.choice(self.nodes[1:])
            self.add(f"cut {one} | {other}")
            self.add_calls(6, 0, 20_000)
            for node, after in ((other, 3000), (other, 14_000), (one, 20_000), (other, 26_000)):
                self.add(f"update {node} linked required", after)
            self.now += 29_000
            self.add("heal")

    def format_lines(self, options: str) -> list[str]:
        """Return the scenario, with these options of its cluster."""
        return [
            f"cluster {self.count} {options}".rstrip(),
            f"network latency=1ms..{self.latency}ms",
            *(f"at {time}ms {line}" for time, line in sorted(self.lines, key=lambda entry: entry[0])),
            f"end {self.now + 60_000}ms",
        ]
