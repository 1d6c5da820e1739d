"""Generates schedules in which clients wait for copies and nodes retire, while processes, disks and links fail.

Faults follow writes and retirements closely, because the windows that matter last only milliseconds.
"""

import random

from gossip_grpc.lab.sim.copies.checks import RECOVERY_TIME

CLIENTS = ("c1", "c2")

FINAL_RETIREMENT = 8
"""Seconds that the nodes get to retire together, after all faults are repaired."""


class _Generator:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(f"copies {seed}")
        self.event_rng = random.Random(f"events {seed}")
        self.nodes = [f"n{number}" for number in range(1, rng.choice([2, 3, 3, 4]) + 1)]
        share = rng.choice([0.0, 0.7, 1.0, 1.0])
        self.disks = {node: rng.choice([2, 20, 150]) for node in self.nodes if rng.random() < share}
        self.latency = rng.choice([1, 10, 80])
        self.lines = [(0, f"disk {node} {duration}ms") for node, duration in self.disks.items()]
        self.now = 1000  # milliseconds

    def add(self, line: str, after: int = 0) -> None:
        self.lines.append((self.now + after, line))

    def add_writes_and_waits(self) -> None:
        """A client writes and waits. Its node may crash in between, and the client may write or wait elsewhere."""
        rng, client, node = self.rng, self.rng.choice(CLIENTS), self.rng.choice(self.nodes)
        self.add_writes(node, client)
        if rng.random() < 0.3:
            self.now += rng.choice([0, 5, 100])
            self.add_crash(node)
            self.now += rng.choice([0, 1500])
            if rng.random() < 0.4:
                self.add_writes(node, client)
        for _ in range(rng.choice([1, 1, 2])):
            self.add(f"wait-for-copies {rng.choice([node, *self.nodes])} {client} {rng.choice([1, 1, 1, 2])}")
            self.now += rng.choice([10, 500, 2500])

    def add_writes(self, node: str, client: str) -> None:
        for _ in range(self.rng.choice([1, 1, 6])):
            self.add(f"write {node} {client}")

    def add_events_and_waits(self, rng: random.Random) -> None:
        """Clients publish. A partition may keep the events at their node until it crashes, or until they expire."""
        node, fate = rng.choice(self.nodes), rng.choice(["delivered", "delivered", "crash", "crash", "expiry"])
        if fate != "delivered":
            self.add(f"cut {node} | {' '.join(other for other in self.nodes if other != node)}")
        for _ in range(rng.randint(1, 4)):
            self.add(f"{rng.choice(['write-event', 'write-event', 'write'])} {node} {rng.choice(CLIENTS)}", 100)
        self.now += 75_000 if fate == "expiry" else 1000
        if fate == "crash":
            self.add(f"crash {node}{' disk' if node in self.disks else ''}")
            self.add(f"restart {node}", 10)
        self.add("heal", 20)
        self.now += rng.choice([100, 3000, 15_000])
        for client in CLIENTS:
            self.add(f"wait-for-copies {rng.choice([node, *self.nodes])} {client} {rng.choice([1, 1, 2])}")
        self.now += 6000

    def add_retirement(self) -> None:
        """One or two nodes retire under writes. A partition may begin during one of their rounds."""
        rng = self.rng
        nodes = rng.sample(self.nodes, rng.choice([1, 1, 2]))
        for node in nodes:
            self.add(f"retire {node} {rng.choice([3, 20])}s")
            for _ in range(3):
                self.add(f"write {node} {rng.choice(CLIENTS)}", rng.randint(0, 5 * self.latency))
        if rng.random() < 0.5:
            self.now += rng.randint(self.latency, 5 * self.latency)
            self.add_partition(nodes[0])

    def add_crash(self, node: str = "") -> None:
        node = node or self.rng.choice(self.nodes)
        self.add(f"crash {node}{' disk' if node in self.disks and self.rng.random() < 0.75 else ''}")
        self.add(f"restart {node}", self.rng.choice([10, 1000, 1000, 15_000]))

    def add_partition(self, node: str = "") -> None:
        node = node or self.rng.choice(self.nodes)
        self.add(f"cut {node} | {' '.join(other for other in self.nodes if other != node)}")
        self.add("heal", self.rng.choice([500, 3000, 15_000]))

    def add_disk_fault(self) -> None:
        if self.disks:
            node = self.rng.choice(list(self.disks))
            self.add(f"disk {node} {self.rng.choice(['failing', '1h'])}")
            self.add(f"disk {node} {self.disks[node]}ms", self.rng.choice([500, 4000]))

    def add_pause(self) -> None:
        node = self.rng.choice(self.nodes)
        self.add(f"pause {node}")
        self.add(f"resume {node}", self.rng.choice([500, 3000, 8000]))

    def add_loss(self) -> None:
        node = self.rng.choice(self.nodes)
        self.add(f"link {node} loss=50%")
        self.add(f"link {node} loss=0%", 3000)

    def generate_text(self) -> list[str]:
        rng = self.rng
        faults = [self.add_crash, self.add_partition, self.add_disk_fault, self.add_pause, self.add_loss]
        steps = [self.add_writes_and_waits] * 4 + rng.sample(faults, 2) + [self.add_retirement] * rng.randint(0, 1)
        for _ in range(rng.randint(6, 14)):
            self.now += rng.choice([0, 20, 300, 1000])
            rng.choice(steps)()
        self.now = max(time for time, _ in self.lines) + 100
        for _ in range(self.event_rng.choice([0, 1, 2])):
            self.add_events_and_waits(self.event_rng)
        self.add("heal")
        self.add("agree 30s")
        if rng.random() < 0.5:
            self.now += 1000 * (int(RECOVERY_TIME) + 1)
            for node in self.nodes:
                self.add(f"retire {node} {FINAL_RETIREMENT}s")
            self.add("check", 1000 * (FINAL_RETIREMENT + 1))
        return [
            f"cluster {len(self.nodes)}",
            f"network latency={self.latency}ms..{2 * self.latency}ms",
            *(f"at {time}ms {line}" for time, line in sorted(self.lines, key=lambda entry: entry[0])),
            f"end {self.now + 40_000}ms",
        ]


def generate_copies(seed: int) -> str:
    """The random schedule of a seed, as scenario text."""
    return "\n".join([f"# Random schedule {seed} with waits for copies.", *_Generator(seed).generate_text(), ""])
