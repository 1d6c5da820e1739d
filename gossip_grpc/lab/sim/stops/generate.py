"""Generates schedules in which members stop or crash around a partition, and both of its sides keep writing."""

import random

OUTAGES = (20, 90, 150)
"""Seconds of writes on both sides. A busy node that misses no member purges a tombstone after about a minute."""

SESSION_TTL, TOUCH_TTL = 45, 900
"""Seconds for which a session lasts without a touch, and with one. The first outlasts a restart without a seed."""


def generate_stops(seed: int) -> str:
    """Return the schedule of a seed."""
    rng = random.Random(f"stops {seed}")
    near = [f"n{number}" for number in range(1, rng.randint(1, 3) + 1)]
    far = [f"n{len(near) + number}" for number in range(1, rng.choice([1, 2, 2, 5]) + 1)]
    lines, cut, heal = [f"cluster {len(near + far)} busy=on"], f"cut {' '.join(near)} | {' '.join(far)}", "heal"
    if rng.random() < 0.5:
        lines[0] += " profile=wan start=cold"
        lines += [f"site a {' '.join(near)}", f"site b {' '.join(far)} private non-voter", "path b > a latency=20ms"]
        cut, heal = "down a b", "up a b"

    def add(time: float, action: str) -> None:
        lines.append(f"at {time:g}s {action}")

    add(20, f"{rng.choice(near)} put session ann ttl={SESSION_TTL}s")
    add(20, f"{rng.choice(near)} put offer first")
    add(rng.choice([31, 31, 31, 24]), cut)  # usually after the other side has learned of the stops
    endings = rng.choice([["leave"], ["leave", "leave", "crash"]])
    for node in far:
        add(25, f"{rng.choice(endings)} {node} disk")
        add(33, f"restart {node}")
    writer, other = rng.sample([rng.choice(far), rng.choice(near)], 2) if rng.random() < 0.3 else (far[0], near[0])
    add(50, f"{writer} touch session {TOUCH_TTL}s")
    add(50, f"{writer} put offer second")
    add(52, f"{other} delete offer")
    if rng.random() < 0.5:  # a member of the side that has stayed stops inside the partition
        add(56, f"{rng.choice(['leave', 'crash'])} {(node := rng.choice(near))} disk")
        add(64, f"restart {node}")
    end = 55 + rng.choice(OUTAGES)
    add(end, heal)
    return "\n".join([*lines, f"end {end + 90}s\n"])
