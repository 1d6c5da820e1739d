"""Generates schedules in which permanent registrations come, go and fail, while their nodes restart in every way."""

import random

SECONDS, QUIET = 200, 100
"""The time of the disturbances, and that in which their effects must end."""

_SERVICES, _ROLES = ("db", "db", "cache", "local"), ("primary", "replica")


def generate_catalog(seed: int) -> str:
    """Return the schedule of a seed."""
    rng = random.Random(f"catalog {seed}")
    nodes, is_looping, is_mixed = ["n1", "n2", "n3"], seed % 4 == 0, seed % 4 == 1
    lines, healed_at = ["cluster 3" + (" retention=60s reap=60s" if seed % 4 == 2 else "")], 0.0
    back_at, backups = dict.fromkeys(nodes, 0.0), set()

    def add(time: float, action: str) -> None:
        lines.append(f"at {time:g}s {action}")

    def restart(time: float, node: str, seconds: float, ways: list[str]) -> None:
        way = rng.choice(ways)
        if way == "announce":
            add(time, f"announce-restart {node}")
        add(
            time,
            f"crash {node}" if way == "wipe" else f"{'leave' if way in ('announce', 'leave') else 'crash'} {node} disk",
        )
        add(time + seconds, f"{'restore' if way == 'restore' and node in backups else 'restart'} {node}")
        add(time + seconds + 5, f"restart {node}")  # a leave may have been slow
        back_at[node] = time + seconds + (0 if is_looping and node == "n3" else 6)

    for node in nodes:  # as on a real disk, a crash then starts a new generation
        add(0, f"disk {node} 1ms")
    for time in range(2, SECONDS):
        node, chance, service, role = rng.choice(nodes), rng.random(), rng.choice(_SERVICES), rng.choice(_ROLES)
        if is_looping and time > 50 and time >= back_at["n3"] + 2:  # faster than its probes finish
            restart(time, "n3", 2, ["announce"])
        elif chance < 0.15 or time < 12:
            has_heartbeat = (node == "n1") == (role == "primary")
            add(time, f"register {node} {service} {role}{' heartbeat' * has_heartbeat}")
        elif chance < 0.19:
            add(time, f"unregister {node} {service} {role}")
        elif chance < 0.205:
            add(time, f"attach {node} db")
        elif chance < 0.22:
            add(time, f"fail {node} {service} {role}")
        elif chance < 0.225 and not is_mixed:
            add(time, f"snapshot {node}")
            backups |= {node} if time >= back_at[node] else set()
        elif chance < 0.255 and time >= back_at[node]:
            if is_mixed:
                add(time, f"{rng.choice(['downgrade', 'upgrade'])} {node}")
            ways = ["announce", "leave", "crash"] * 3 + ([] if is_mixed else ["wipe", "restore"])
            restart(time, node, rng.choice([1, 3, 10, 15, 50, 80]), ways)
        elif chance < 0.262 and time >= healed_at and not is_looping:
            add(time, f"cut {node} | {' '.join(one for one in nodes if one != node)}")
            add(healed_at := time + rng.choice([3, 15, 50]), "heal")
    end = max(SECONDS, healed_at, *back_at.values()) + 5
    for node in nodes if is_mixed else ():
        add(end, f"upgrade {node}")
        restart(end, node, 2, ["announce"])
        end += 10
    add(end + QUIET, "check")
    return "\n".join([*lines, f"end {end + QUIET + 30:g}s\n"])
