"""Random schedules in which members come and go, so that origins are retired while other nodes are away.

n1 is the seed and always runs. n2 and n3 disappear with their data and return, and all later nodes are short-lived.
"""

import random

CHURN_PERIOD = 50
"""One in this many random schedules is of this kind."""

_WRITES = (
    *("put a {i}", "put b {i}", "put b {i}", "delete a", "put c {i} ttl=2s", "set-add s e", "set-remove s e"),
    *("put d {i} node-bound", "window-add rate 1 2s", "add jobs 1", "add hits 1", "counter-delete hits"),
)
_CLEANUP = ("delete a", "put b {i}", "set-remove s e", "counter-delete hits")
_WORKER_COUNT, _STEP_SECONDS = 10, 7


def generate_churn(seed: int) -> str:
    """Generate the schedule of a seed."""
    rng = random.Random(f"churn {seed}")
    actions: list[tuple[float, str]] = []
    end = (_WORKER_COUNT + 3) * _STEP_SECONDS
    # Only the shares of workers that leave without a disk are folded.
    endings = rng.choice([["leave {}"], ["leave {}", "leave {} disk", "crash {}", "crash {} disk"]])
    for step in range(_WORKER_COUNT):
        start, worker = 1 + step * _STEP_SECONDS, f"n{4 + step}"
        actions.append((start, f"join {worker}"))
        writers = rng.choices([worker, worker, worker, "n2", "n3"], k=rng.randrange(5))
        actions += [(start + rng.uniform(1, 3), f"{name} {rng.choice(_WRITES)}") for name in writers]
        if rng.random() < 0.7:  # no later write would hide the return of this value
            actions += [(start + 1, f"{worker} put of-{worker} v"), (start + 6, f"n1 delete of-{worker}")]
        if len(endings) == 1:
            actions.append((start + 2, f"{worker} add total {rng.choice([-3, 1, 20])}"))
        if rng.random() < 0.15:
            actions.append((start + rng.uniform(0, 7), f"n{rng.randint(1, 3)} reset total"))
        ending = rng.choice(endings)
        actions.append((start + 3.1, ending.format(worker)))
        actions += [(start + rng.uniform(4, 7), f"n1 {write}") for write in rng.sample(_CLEANUP, 2)]
        if rng.random() < 0.3:
            actions.append((rng.uniform(start + 7, end), f"restart {worker}"))
    for name in ("n2", "n3"):
        step = rng.randrange(_WORKER_COUNT // 2)
        gone = 1 + step * _STEP_SECONDS + rng.uniform(1, 5)
        side = [name, f"n{4 + step}"]  # the worker's last writes may reach only this side
        others = [node for number in range(1, 4 + _WORKER_COUNT) if (node := f"n{number}") not in side]
        partition = (f"cut {' '.join(side)} | {' '.join(others)}", "heal")
        outages = [(f"crash {name} disk", f"restart {name}"), (f"pause {name}", f"resume {name}"), partition, partition]
        actions += zip((gone, rng.uniform(gone + 30, end)), rng.choice(outages), strict=True)
    actions += [(at, "check") for at in range(30, end + 15, 3)]
    settings = (
        f"strategy={rng.choice(['push', 'pull', 'push-pull'])} chunk={rng.choice([64, 4096])} "
        f"retire={rng.choice([1, 1, 2])} retention={rng.choice([2, 5])}s reap=6s pause=2s"
    )
    lines = [f"at {at:.3f}s {action.format(i=f'v{index}')}" for index, (at, action) in enumerate(sorted(actions))]
    head = [f"cluster 3 {settings}", f"network latency={rng.choice(['1ms', '1ms..100ms'])}"]
    return "\n".join([*head, *lines, f"at {end + 60}s agree 30s", f"end {end + 91}s", ""])
