"""Random schedules in which machines are replaced: autoscaling, spot losses, new names, non-voters and old disks.

No node runs throughout, and the network has no faults. Each burst of changes ends in a calm (resilience.py).
"""

import random

from gossip_grpc.core.node.leaving import LEAVE_TIMEOUT
from gossip_grpc.lab.sim.checkers.members import MEMBERSHIP_GRACE

TURNOVER_SEED = 9
"""The last digit of the seeds whose schedules are of this kind."""

_MAX_RUNNING = 6
_JOIN_SECONDS = 3.0


class _TurnoverGenerator:
    """Generates one schedule, and tracks which nodes are running."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(f"turnover {seed}")
        self._created = self._rng.randint(2, 5)
        self._running = [f"n{number + 1}" for number in range(self._created)]
        self._workers: list[str] = []
        self._disks: list[str] = []  # stopped nodes that have kept their data
        self._lines: list[str] = []
        self._now = 1.0

    def generate_text(self) -> str:
        rng = self._rng
        reap_after = rng.choice([6, 6, 30])
        self._lines += [
            f"cluster {self._created} reap={reap_after}s strategy={rng.choice(['push', 'pull', 'push-pull'])}",
            f"network latency={rng.choice(['1ms', '1ms..50ms'])}",
        ]
        changes = [self._scale_up, self._scale_down, self._run_workers, self._redeploy]
        changes += [self._replace_spot_nodes, self._return_disks] * 2
        for _ in range(3):
            for change in rng.choices(changes, k=rng.randint(1, 3)):
                change()
                self._now += LEAVE_TIMEOUT + rng.choice([0, 10])
            self._now += reap_after + MEMBERSHIP_GRACE
        return "\n".join([*self._lines, f"at {self._now:.3f}s agree 30s", f"end {self._now + 31:.3f}s", ""])

    def _scale_up(self) -> None:
        self._running += self._join_nodes(min(self._rng.randint(1, 3), _MAX_RUNNING - len(self._running)))

    def _scale_down(self) -> None:
        self._stop_nodes("leave", self._rng.randrange(len(self._running)))

    def _replace_spot_nodes(self) -> None:
        count = self._rng.randrange(len(self._running))
        self._stop_nodes("crash", count)
        self._now += self._rng.choice([0, 5, 20])
        self._running += self._join_nodes(count)

    def _run_workers(self) -> None:
        """Deploy non-voters, and kill those of the previous deployment."""
        self._kill_workers()
        self._workers = self._join_nodes(self._rng.randint(1, 4), "non-voter")

    def _kill_workers(self) -> None:
        while self._workers:
            self._add_action(f"crash {self._workers.pop()}")

    def _redeploy(self) -> None:
        """Scale to zero, and start a new cluster under new names."""
        self._kill_workers()
        self._stop_nodes(self._rng.choice(["leave", "crash"]), len(self._running))
        self._now += LEAVE_TIMEOUT
        self._disks.clear()  # the new cluster refuses them (core/node/addressing.py), which reuse/ tests
        self._running = [f"n{self._created + 1}"]  # its own seed
        self._running = self._join_nodes(3)

    def _return_disks(self) -> None:
        seed = self._rng.choice(self._running)
        for _ in range(min(len(self._disks), self._rng.randint(1, 3))):
            self._running.append(self._disks.pop(self._rng.randrange(len(self._disks))))
            self._add_action(f"restart {self._running[-1]} via {seed}")

    def _join_nodes(self, count: int, role: str = "") -> list[str]:
        names = [f"n{self._created + 1 + number}" for number in range(count)]
        self._created += len(names)
        for name in names:
            self._add_action(f"join {name} via {self._rng.choice(self._running)} {role}")
        self._now += _JOIN_SECONDS
        return names

    def _stop_nodes(self, verb: str, count: int) -> None:
        for name in self._rng.sample(self._running, count):
            self._running.remove(name)
            disk = self._rng.choice(["", "disk"])
            if disk:
                self._disks.append(name)
            self._add_action(f"{verb} {name} {disk}")

    def _add_action(self, action: str) -> None:
        self._lines.append(f"at {self._now:.3f}s {action}".rstrip())
        self._now += self._rng.choice([0.001, 0.02, 0.5])


def generate_turnover(seed: int) -> str:
    """Generate the schedule of a seed."""
    return _TurnoverGenerator(seed).generate_text()
