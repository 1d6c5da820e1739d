"""Generates schedules in which two clusters with one name reuse each other's addresses and disks, and must stay apart.

The nodes have no configured seeds, so a node that restarts empty is found by its cluster or not at all.
"""

import random

SETTLE_TIME = 30
"""Seconds in which a cluster finds a member that has returned to its address."""


class _Generator:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(f"reuse {seed}")
        self.ours = [f"n{number}" for number in range(1, rng.randint(2, 4) + 1)]
        self.theirs = [f"B{number}" for number in range(1, rng.randint(1, 3) + 1)]
        self.lines: list[str] = []
        self.now = 1

    def add(self, line: str, then_wait: int = 0) -> None:
        self.lines.append(f"at {self.now}s {line}")
        self.now += then_wait

    def add_stop(self, node: str, *, keeps_disk: bool) -> None:
        self.add(f"{self.rng.choice(['crash', 'leave'])} {node}{' disk' if keeps_disk else ''}", 5)

    def add_writes(self) -> None:
        for node in self.ours + self.theirs:
            self.add(f"{node} put {node}/{self.now} value")
        self.now += 1

    def add_restart(self) -> None:
        node = self.rng.choice(self.ours)
        self.add_stop(node, keeps_disk=self.rng.random() < 0.3)
        self.now += self.rng.choice([0, 20])
        self.add(f"restart {node}")
        self.add(f"agree {SETTLE_TIME}s", SETTLE_TIME)

    def add_reused_address(self) -> None:
        """A stranger runs at a member's address for a while, during which another member may restart from its disk."""
        rng = self.rng
        (member, other), stranger = rng.sample(self.ours, 2), rng.choice(self.theirs)
        self.add_stop(member, keeps_disk=rng.random() < 0.5)
        self.add_stop(stranger, keeps_disk=rng.random() < 0.5)
        self.add(f"swap {member} {stranger}")
        self.add(f"restart {stranger}", rng.choice([6, 15]))
        self.add_writes()
        if rng.random() < 0.5:
            self.add_stop(other, keeps_disk=True)
            self.add(f"restart {other}")
        self.now += 15
        self.add_stop(stranger, keeps_disk=True)
        self.add(f"swap {member} {stranger}")
        self.add(f"restart {member}")
        self.add(f"restart {stranger}", SETTLE_TIME)

    def add_reused_disk(self) -> None:
        """A member restarts from its disk with a seed of the other cluster."""
        member = self.rng.choice(self.ours)
        self.add_stop(member, keeps_disk=True)
        self.add(f"restart {member} via {self.rng.choice(self.theirs)}", SETTLE_TIME)


def generate_reuse(seed: int) -> str:
    """Return the schedule of a seed."""
    generator = _Generator(seed)
    rng = generator.rng
    for _ in range(rng.randint(1, 3)):
        generator.add_writes()
        rng.choice([generator.add_restart, generator.add_reused_address, generator.add_reused_address])()
    generator.add_writes()
    if rng.random() < 0.5:  # last, because the member keeps that seed
        generator.add_reused_disk()
    generator.add("agree 30s")
    return "\n".join(
        [
            f"cluster {len(generator.ours)} named=off seeds=off",
            f"cluster B {len(generator.theirs)} named=off seeds=off",
            *generator.lines,
            f"end {generator.now + 40}s\n",
        ]
    )
