"""Random schedules in which counter shares are folded while heirs and other members fail.

Workers add to counters and leave. The servers, of which n1 is the first heir, fail at random steps of the folds.
"""

import random

FOLDING_SEEDS = (1, 3, 7)
"""The last digits of the seeds whose schedules are of this kind."""

_REAP_AFTER = 6
_FAULTS_BEGIN, _FAULTS_END = 8, 45

_Actions = list[tuple[float, str]]


def generate_folding(seed: int) -> str:
    """Generate the schedule of a seed."""
    rng = random.Random(f"folding {seed}")
    count = rng.choice([3, 3, 3, 4, 5])
    nodes = [f"n{number}" for number in range(1, count + rng.randint(2, 4) + 1)]
    servers, workers = nodes[:count], nodes[count:]
    actions: _Actions = []
    for worker in workers:
        is_first = worker == workers[0]
        start = 0.5 if is_first else rng.uniform(1, _FAULTS_END - 5)
        # Each worker has its own counter too, in which no other increment can hide one that counts twice.
        writes = [f"of-{worker} 1", "total 100", *(f"mixed {rng.choice([-3, 1, 3])}" for _ in range(rng.randint(1, 2)))]
        actions += [(start + rng.uniform(1.5, 2.5), f"{worker} add {write}") for write in writes]
        ending = "leave" if is_first or rng.random() < 0.8 else "crash"
        actions += [(start, f"join {worker}"), (start + 3, f"{ending} {worker}")]
    verbs = rng.sample(["add total 1", "add mixed 20", "reset mixed", "reset mixed", "counter-delete mixed"], 2)
    for _ in range(rng.randrange(6)):
        actions.append((rng.uniform(3, _FAULTS_END), f"{rng.choice(servers)} {rng.choice(verbs)}"))
    for server in dict.fromkeys(rng.choices(["n1", "n1", *servers], k=rng.randint(1, 3))):
        actions += _generate_outage(rng, server, nodes)
    end = max(at for at, _ in actions) + 4 * _REAP_AFTER
    settings = (
        f"strategy={rng.choice(['push', 'pull', 'push-pull'])} chunk={rng.choice([64, 4096])} "
        f"retire=1 retention={rng.choice([5, 3600])}s reap={_REAP_AFTER}s pause=2s"
    )
    head = [f"cluster {count} {settings}", f"network latency={rng.choice(['1ms', '1ms..100ms'])}"]
    lines = [f"at {at:.3f}s {action}" for at, action in sorted(actions)]
    return "\n".join([*head, *lines, f"at {end:.0f}s agree 60s", f"end {end + 61:.0f}s", ""])


def _generate_outage(rng: random.Random, server: str, nodes: list[str]) -> _Actions:
    """A server is away briefly, until it is reaped, or until another heir has committed a fold."""
    side = [server, *(node for node in nodes if node != server and rng.random() < 0.2)][: len(nodes) - 1]
    partition = f"cut {' '.join(side)} | {' '.join(node for node in nodes if node not in side)}", "heal"
    stop = f"{rng.choice(['crash', 'leave'])} {server}{rng.choice(['', ' disk'])}", f"restart {server}"
    away, back = rng.choice([partition, partition, stop, stop, (f"pause {server}", f"resume {server}")])
    start = rng.uniform(_FAULTS_BEGIN, _FAULTS_END - 10)
    return [(start, away), (start + rng.choice([4, 12, 25, 35]) + rng.random(), back)]
