"""Generates schedules in which a nearly full cluster replaces its data while a member is away.

The nodes have no links. A neighbour's cache of recent writes is not deferred, and would hold all of such small data.
"""

import random

ROOM, VALUE_BYTES, KEYS, KEPT_KEYS = 200_000, 5_000, 30, 4
"""The old keys take four fifths of the room, and so do the new ones."""

RETENTION = 30


def generate_replacements(seed: int) -> str:
    """Return the schedule of a seed. The sync of the returning member, n1, takes seconds, and a crash may end it."""
    rng = random.Random(f"replacements {seed}")
    others = [f"n{number}" for number in range(2, rng.randint(2, 4) + 1)]
    lines = [f"cluster {len(others) + 1} links=off room={ROOM} chunk={2 * VALUE_BYTES} retention={RETENTION}s"]
    lines.append("network latency=1ms..20ms bandwidth=100KB")

    def add(time: float, action: str) -> None:
        lines.append(f"at {time:g}s {action}")

    add(1, f"{rng.choice(others)} fill old {KEYS} {VALUE_BYTES}")
    add(1, f"{rng.choice(others)} fill kept {KEPT_KEYS} 10")
    for name in "gone", "stays":
        add(2, f"{rng.choice(others)} add {name} 1")
        add(2, f"{rng.choice(others)} set-add set {name}")
    add(20, f"cut n1 | {' '.join(others)}")
    add(21, "n1 put own written")
    if is_stopped := rng.random() < 0.5:
        add(22, f"{rng.choice(['leave', 'crash'])} n1 disk")
    deleter = rng.choice(others)
    for number in range(1, KEYS + 1):
        add(25, f"{deleter} delete old{number}")
    add(25, f"{deleter} counter-delete gone")
    add(25, f"{deleter} set-remove set gone")
    add(28, f"{rng.choice(others)} fill new {KEYS} {VALUE_BYTES}")
    add(38, f"{rng.choice(others)} fill kept {KEPT_KEYS} {VALUE_BYTES // 2}")
    back = rng.choice([45, 45 + 2 * RETENTION, 45 + 2 * RETENTION])  # before or after the purge of the deletes
    add(back, "heal")
    if is_stopped:
        add(back, "restart n1")
    if rng.random() < 0.6:
        add(crash := back + rng.uniform(0.5, 6), f"crash {(node := rng.choice(['n1', 'n1', *others]))} disk")
        add(crash + 2, f"restart {node}")
    return "\n".join([*lines, f"end {back + 90}s\n"])
