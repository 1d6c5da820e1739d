"""Generates the text of a random schedule from a seed.

Each seed uses only a subset of the operations and faults (swarm testing: Groce et al., ISSTA 2012). For example, a bug
that needs deletions and partitions is found sooner if the schedule is not full of crashes. There are few keys, so that
writes conflict. Every schedule ends by repairing all faults and expecting convergence.
"""

import math
import random
from collections.abc import Callable

from gossip_grpc.core.node.leaving import LEAVE_TIMEOUT
from gossip_grpc.lab.sim.checkers.members import MEMBERSHIP_GRACE
from gossip_grpc.lab.sim.checkers.services import SERVICE_GRACE
from gossip_grpc.lab.sim.churn import CHURN_PERIOD, generate_churn
from gossip_grpc.lab.sim.folds import FOLDING_SEEDS, generate_folding
from gossip_grpc.lab.sim.turnover import TURNOVER_SEED, generate_turnover

KEYS = ("a", "b")
ELEMENTS = ("x", "y")
VERBS = ("put", "put", "delete", "own", "own-delete", "add", "add", "reset", "set-add", "set-remove")

EXPIRING_VERBS = ("window-add", "limit", "counter-delete", "set-lease")

SERVICE_SEED = 2
"""The last digit of the seeds whose schedules also register services."""

SERVICES, WORKERS = ("web", "api", "db"), ("w1", "r1")

WINDOW_SECONDS = 5
"""Length of a counter window."""

AGREE_TIMEOUT = 40.0
"""Seconds to converge after the repair: enough for a few dozen rounds and a bootstrap."""

DETECTION_TIME = 15.0
"""Seconds within which an unresponsive member is usually declared dead."""

LONG_SCHEDULE_FACTOR = 10.0
"""Factor by which a long schedule stretches the round interval. Its partitions last hours, its retention minutes."""


class _ScheduleGenerator:
    """Generates one schedule, and tracks which nodes are down or paused."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(f"schedule {seed}")
        self.lines: list[tuple[float, str]] = []
        self.now = 0.0
        self.nodes = [f"n{number}" for number in range(1, rng.choice([2, 3, 3, 4, 4, 5, 6]) + 1)]
        self.crashed: dict[str, float] = {}
        self.paused: set[str] = set()
        self.written = 0
        self.retention = rng.choice([4, 8, 8, 3600])
        faults: dict[str, tuple[int, Callable[[], None]]] = {
            "cut": (4, self.add_partition),
            "heal": (1, lambda: self.add_line("heal")),
            "crash": (2, self.add_crash),
            "crash-disk": (2, self.add_crash_with_disk),
            "pause": (1, self.add_pause),
            "loss": (2, self.add_loss),
            "link": (1, self.add_bad_link),
            "slow": (1, self.add_slowdown),
            "rot": (1, self.add_corruption),
            "silence": (2, self.add_idle_time),
            "skew": (1, self.add_clock_jump),
            "drift": (1, self.add_clock_drift),
            "join": (1, self.add_join),
        }
        chosen = rng.sample(sorted(faults), rng.randint(1, 5))
        self.verbs = rng.sample(VERBS, rng.randint(3, len(VERBS)))
        self.keys: tuple[str, ...] = KEYS
        if rng.random() < 0.4:  # deletions of one key, with purging, cuts and late arrivals in between
            self.keys = KEYS[:1]
            self.verbs = ["put", "delete"]
            self.retention = 4
            chosen = ["cut", "heal", "silence", *rng.sample(sorted(faults), 1)]
        # Each group of features has its own random source, so that adding one does not change the schedules of existing
        # seeds. This one is for leases and backups.
        self.ends = ends = random.Random(f"ends {seed}")
        self.leases = ends.choice([(), (), ("ttl",), ("node-bound",), ("ttl", "node-bound")])
        self.snapshots: dict[str, float] = {}
        self.long = ends.random() < 0.04
        if self.long:
            self.retention = ends.choice([60, 120])
            chosen = sorted({*chosen, "cut", "silence"})
        # For sessions.
        self.carried = random.Random(f"sessions {seed}")
        self.sessions = self.carried.choice([0, 0, 1, 2])
        # For request ids.
        self.asked = random.Random(f"requests {seed}")
        self.requests: dict[str, list[int]] | None = {} if self.asked.random() < 0.5 else None
        # For connections.
        self.paths = random.Random(f"paths {seed}")
        self.tcp = self.paths.random() < 0.4
        self.faults = [faults[name][1] for name in chosen for _ in range(faults[name][0])]
        if ends.random() < 0.25:
            self.faults += [self.add_backup, self.add_backup]
        if self.tcp and self.paths.random() < 0.5:
            self.faults += [self.add_blackhole, self.add_blackhole]
        # For members that leave or stay down, and are reaped.
        self.departures = random.Random(f"departures {seed}")
        self.reap_after = self.departures.choice([0, 0, 0, 0, 6, 15]) * (int(LONG_SCHEDULE_FACTOR) if self.long else 1)
        if self.reap_after:
            self.faults += [self.add_leave, self.add_leave, self.add_outage, self.partition_until_reaped]
        # For windows, rate limits, deleted counters, set elements with a TTL, and clocks that are off by a day.
        self.expiry = random.Random(f"expiry {seed}")
        self.expiring_verbs = self.expiry.sample(EXPIRING_VERBS, self.expiry.choice([0, 0, 0, 1, 1, 4]))
        if self.expiring_verbs and self.expiry.random() < 0.5:
            self.faults += [self.skew_by_a_day] * 2
        # For the order of writes: logical clocks, or wall clocks that are slightly off and are stepped.
        self.clocks = random.Random(f"clocks {seed}")
        # For the service registry, whose checks need failure detection.
        self.services = random.Random(f"services {seed}")
        self.has_services = seed % 10 == SERVICE_SEED and not self.long
        self.calls: list[str] = []
        # For touches, which need keys with a TTL.
        self.touches = random.Random(f"touches {seed}")
        self.has_touches = "ttl" in self.leases and self.touches.random() < 0.6
        self.seed = seed

    def generate_text(self) -> str:
        """Generate the schedule."""
        rng = self.rng
        latency, settings = self.choose_settings()
        troubles = [("loss", [5, 20, 40]), ("duplicate", [5, 30]), ("reorder", [5, 30])]
        trouble = [f"{name}={rng.choice(shares)}%" for name, shares in troubles if rng.random() < 0.3]
        if trouble:  # for all links, until the repair
            for node in self.nodes:
                self.add_line(f"link {node} {' '.join(trouble)}")
        head = [
            f"# Random schedule {self.seed}.",
            f"cluster {len(self.nodes)} {' '.join(settings)}",
            f"network latency={latency}{' tcp=on' if self.tcp else ''}",
        ]
        self.now = 12.0 if "start=cold" in settings else 1.0
        for _ in range(rng.randint(20, 70)):
            self.now += rng.choice([0.0, 0.001, 0.02, 0.3, 1.0])
            if rng.random() < 0.3:
                rng.choice(self.faults)()
            else:
                self.add_writes()
            while self.expiring_verbs and self.expiry.random() < 0.4:
                self.add_expiring_write()
            while self.has_touches and self.touches.random() < 0.5:
                node, key = self.touches.choice(self.nodes), self.touches.choice(self.keys)
                self.add_line(f"{node} touch {key} {self.touches.choice([1, 5, 20, 3600])}s")
            while self.has_services and self.services.random() < 0.3:
                self.add_service_action()
            if rng.random() < 0.05:
                self.add_line("check")
        self.add_clock_steps()
        self.repair_all()
        lines = [f"at {_format_duration(time)} {line}" for time, line in sorted(self.lines, key=lambda entry: entry[0])]
        return "\n".join([*head, *lines, f"end {_format_duration(self.now)}"]) + "\n"

    def choose_settings(self) -> tuple[str, list[str]]:
        """Choose the latency of the network, and the options of the cluster."""
        rng = self.rng
        latency = rng.choice(["1ms", "1ms..5ms", "1ms..200ms", "20ms..50ms", "100ms..900ms"])
        if self.has_services and latency == "100ms..900ms":
            latency = "1ms..200ms"
        # A pushed delta takes a round trip for each chunk. Tiny chunks with slow links would take longer than the
        # deadline.
        chunk = rng.choice([32, 64, 200, 4096]) if latency != "100ms..900ms" else 4096
        settings = [
            f"strategy={rng.choice(['push', 'pull', 'push-pull', 'push-pull', 'push-pull'])}",
            f"selector={rng.choice(['random', 'random', 'random', 'round-robin', 'round-robin'])}",
            f"links={rng.choice(['off', 'on', 'on', 'on', 'on'])}",
            f"retention={self.retention}s",
            f"chunk={chunk}",
            f"zones={rng.choice([1, 1, 2])}",
        ]
        if self.reap_after:
            settings.append(f"reap={self.reap_after}s")
        if latency == "100ms..900ms" or (rng.random() < 0.7 and not self.reap_after):
            # The failure detector's defaults do not suit such networks, and heartbeats are slow to simulate.
            settings.append("heartbeat=1h")
        if self.has_services:
            settings = [setting for setting in settings if setting not in ("heartbeat=1h", "links=off")]
        if self.long:
            settings += [f"interval={LONG_SCHEDULE_FACTOR:g}s", "timeout=2s"]
            settings = [*(setting for setting in settings if setting != "heartbeat=1h"), "heartbeat=1h"]
        if rng.random() < 0.3:
            settings.append("start=cold")
        if self.clocks.random() < 0.3:
            settings.append("clock=logical")
        if age := random.Random(f"evictions {self.seed}").choice(["", "", "", "1ms", "1s", "3s"]):
            settings.append(f"evict={age}")
        return latency, settings

    def add_line(self, line: str, after: float = 0.0) -> None:
        self.lines.append((self.now + after, line))

    # Client operations

    def add_writes(self) -> None:
        """Add one write, or concurrent writes at two nodes."""
        key = self.rng.choice(self.keys)
        for node in self.rng.sample(self.nodes, self.rng.choice([1, 1, 1, min(2, len(self.nodes))])):
            verb = self.rng.choice(self.verbs)
            self.written += 1
            if verb == "put":
                self.add_client_call(node, f"put {key} v{self.written}{self.format_lease()}")
            elif verb == "own":
                self.add_client_call(node, f"put own-{node} v{self.written}{self.format_lease()}")
            elif verb == "own-delete":
                self.add_client_call(node, f"delete own-{node}")
            elif verb == "add":
                self.add_client_call(node, self.format_increment(key, self.rng.choice([1, 2, 10, -1])))
            elif verb in ("set-add", "set-remove"):
                self.add_client_call(node, f"{verb} {key} {self.rng.choice(ELEMENTS)}")
            else:
                self.add_client_call(node, f"{verb} {key}")

    def add_expiring_write(self) -> None:
        """Add a write of data that expires or is deleted. These writes use separate keys."""
        rng = self.expiry
        verb = rng.choice(self.expiring_verbs)
        if verb == "counter-delete":
            lines = ["counter-delete gone", "reset gone", *(f"add gone {amount}" for amount in (1, 10, 100, -1))]
            line = rng.choices(lines, [3, 1, 2, 2, 2, 1])[0]
        elif verb == "set-lease":
            lease = rng.choice(["ttl=300ms", "ttl=3s", "ttl=20s", "node-bound", "ttl=10s node-bound", ""])
            element = rng.choice(ELEMENTS)
            line = f"set-lease online {element} {lease}" if rng.random() < 0.8 else f"set-remove online {element}"
        else:
            line = (
                f"limit rate 3 {WINDOW_SECONDS}s"
                if verb == "limit"
                else f"window-add hits {rng.choice([1, 10])} {WINDOW_SECONDS}s"
            )
        self.add_line(f"{rng.choice(self.nodes)} {line}".rstrip())

    def add_service_action(self) -> None:
        """A worker registers, drains, moves or stops, or a client renews or deregisters an instance."""
        rng = self.services
        node, service = rng.choice(self.nodes), rng.choice(SERVICES)
        verb = rng.choices(["hold", "release", "renew", "deregister", "unhealthy"], [6, 8, 3, 1, 1])[0]
        if verb == "hold":
            self.calls.append(f"{node} {service} {rng.choice(WORKERS)}")
            line = f"hold {self.calls[-1]} {rng.choice(['', '', 'draining'])}"
        elif verb == "release" and self.calls:
            line = f"release {self.calls.pop(rng.randrange(len(self.calls)))} {rng.choice(['', '', 'sent-away'])}"
        elif verb == "deregister":
            line = f"deregister {node} {service} {rng.choice(['', '', 'node'])}"
        elif verb == "unhealthy":
            line = f"unhealthy {node} {service}"
        else:
            line = f"renew {node} {service} {rng.choice([2, 15, 15, 3600])}s"
        self.add_line(line.rstrip())

    def add_client_call(self, node: str, what: str) -> None:
        """Add a write. If it has a session, it may be followed by reads at random nodes."""
        if not self.sessions or self.carried.random() < 0.3:
            self.add_line(f"{node} {what}")
            return
        session = f"s{self.carried.randint(1, self.sessions)}"
        self.add_line(f"{node} as {session} {what}")
        while self.carried.random() < 0.5:
            after = self.carried.choice([0.0, 0.005, 0.3])
            self.add_line(f"{self.carried.choice(self.nodes)} as {session} get {self.carried.choice(self.keys)}", after)

    def format_increment(self, key: str, amount: int) -> str:
        """A new increment, or a retry of one whose client got no response."""
        if self.requests is None or self.asked.random() < 0.3:
            return f"add {key} {amount}"
        made = self.requests.setdefault(key, [])
        if not made or self.asked.random() < 0.4:
            made.append(amount)
        number = self.asked.randrange(max(len(made) - 3, 0), len(made))
        return f"add {key} {made[number]} id=r{number + 1}"

    def format_lease(self) -> str:
        """The `ttl` and `node-bound` options of a value, if any."""
        if not self.leases or self.ends.random() < 0.4:
            return ""
        words = {"ttl": f" ttl={self.ends.choice([200, 1000, 3000, 10000, 60000])}ms", "node-bound": " node-bound"}
        return "".join(words[lease] for lease in self.leases if self.ends.random() < 0.7)

    # Faults

    def add_partition(self) -> None:
        """Partition the nodes into two groups, or block one direction of a link."""
        nodes = self.rng.sample(self.nodes, len(self.nodes))
        where = self.rng.randint(1, len(nodes) - 1)
        how = self.rng.random()
        if how < 0.6:
            self.add_line(f"cut {' '.join(nodes[:where])} | {' '.join(nodes[where:])}")
        else:
            self.add_line(f"cut {nodes[0]} > {nodes[1]}")

    def add_blackhole(self) -> None:
        """A firewall drops the state of a node's connections."""
        self.add_line(f"forget {self.paths.choice(self.nodes)}")

    def add_crash(self) -> None:
        """A node crashes, and restarts empty."""
        self._add_crash_and_restart("")

    def add_crash_with_disk(self) -> None:
        """A node crashes, and restarts from its disk."""
        self._add_crash_and_restart(" disk")

    def add_leave(self) -> None:
        """A node leaves gracefully, and returns soon, after it was reaped, or never."""
        self._add_departure("leave")

    def add_outage(self) -> None:
        """A node crashes, and returns soon, after it was reaped, or never."""
        self._add_departure("crash")

    def _add_departure(self, verb: str) -> None:
        up = self._running_nodes()
        if len(up) > 1:
            node = self.departures.choice(up)
            self._add_stop(verb, node, self.departures.choice(["", " disk"]))
            absences = [LEAVE_TIMEOUT + 0.5, self.reap_after + DETECTION_TIME]
            # One seed node always returns, since nodes that have reaped each other reconnect only through a seed.
            later = self.departures.choice(absences if node == self.nodes[0] else [*absences, math.inf])
            self.crashed[node] = self.now + later
            if later < math.inf:
                self.add_line(f"restart {node}", later)

    def _add_stop(self, verb: str, node: str, how: str) -> None:
        # A disk that has reaped a seed takes it for another cluster's once the seed has lost its state.
        self.add_line(f"{verb} {node}{' disk' if self.reap_after and node == self.nodes[0] else how}")

    def partition_until_reaped(self) -> None:
        """A partition that lasts until its sides have reaped each other."""
        self.add_partition()
        self.now += self.reap_after + DETECTION_TIME

    def _running_nodes(self) -> list[str]:
        return [node for node in self.nodes if node not in self.crashed or self.crashed[node] < self.now]

    def _add_crash_and_restart(self, how: str) -> None:
        up = self._running_nodes()
        if len(up) > 1:
            node = self.rng.choice(up)
            self._add_stop("crash", node, how)
            later = self.rng.choice([0.01, 0.1, 1.0, 4.0])
            self.crashed[node] = self.now + later
            self.add_line(f"restart {node}", later)

    def add_backup(self) -> None:
        """Take a snapshot of a node or, if it has one, crash the node and restore it."""
        node = self.ends.choice(self.nodes)
        taken = self.snapshots.get(node)
        if taken is None or (node in self.crashed and self.crashed[node] >= self.now):
            self.snapshots[node] = self.now
            self.add_line(f"snapshot {node}")
            return
        self.add_line(f"crash {node}")
        later = self.ends.choice([0.01, 1.0, 4.0])
        self.crashed[node] = self.now + later
        self.add_line(f"restore {node}", later)

    def add_pause(self) -> None:
        """A node pauses for a while, as with SIGSTOP."""
        node = self.rng.choice(self.nodes)
        self.paused.add(node)
        self.add_line(f"pause {node}")
        self.add_line(f"resume {node}", self.rng.choice([0.5, 3.0, 8.0]))

    def add_loss(self) -> None:
        """A node's links lose messages for a while."""
        node = self.rng.choice(self.nodes)
        self.add_line(f"link {node} loss={self.rng.choice([30, 60, 90])}%")
        self.add_line(f"link {node} loss=0%", self.rng.choice([1.0, 5.0]))

    def add_bad_link(self) -> None:
        """One link is degraded."""
        one, other = self.rng.sample(self.nodes, 2)
        quality = self.rng.choice(["latency=300ms..900ms", "loss=70%", "duplicate=60%", "bandwidth=2KB", "reorder=50%"])
        self.add_line(f"link {one} {self.rng.choice(['', '> '])}{other} {quality}")

    def add_slowdown(self) -> None:
        """A node is slow to handle each input."""
        node = self.rng.choice(self.nodes)
        self.add_line(f"slow {node} {self.rng.choice(['20ms', '100ms'])}")
        self.add_line(f"slow {node} 0ms", self.rng.choice([2.0, 6.0]))

    def add_corruption(self) -> None:
        """A record vanishes from the store of one node."""
        self.add_line(f"rot {self.rng.choice(self.nodes)} {self.rng.choice(KEYS)}")

    def add_idle_time(self) -> None:
        """The cluster idles until tombstones may be purged."""
        if self.long:
            self.now += self.ends.choice([1.5 * self.retention, 600, 3600, 7200])
        else:
            self.now += min(self.retention, 20) * self.rng.choice([1.0, 1.5])

    def add_clock_jump(self) -> None:
        """A node's wall clock jumps."""
        self.add_line(f"skew {self.rng.choice(self.nodes)} {self.rng.choice(['+30', '+3600', '-30'])}s")

    def add_clock_steps(self) -> None:
        """Wall clocks are stepped in both directions, at random times until now, too little to count as wrong."""
        for _ in range(self.clocks.choice([0, 0, 4])):
            step = self.clocks.choice(["+50ms", "-50ms", "+2s", "-2s"])
            self.add_line(f"skew {self.clocks.choice(self.nodes[:2])} {step}", -self.clocks.uniform(0, self.now))

    def skew_by_a_day(self) -> None:
        """A node's wall clock is a day ahead or behind for a while."""
        node, (there, back) = self.expiry.choice(self.nodes), self.expiry.sample("+-", 2)
        self.add_line(f"skew {node} {there}86400s")
        self.add_line(f"skew {node} {back}86400s", self.expiry.choice([0.5, 5.0, 12.0]))

    def add_clock_drift(self) -> None:
        """A node's monotonic clock runs too slow or too fast."""
        self.add_line(f"drift {self.rng.choice(self.nodes)} {self.rng.choice([0.5, 2])}")

    def add_join(self) -> None:
        """A new, empty node joins."""
        if len(self.nodes) < 8:
            node = f"n{len(self.nodes) + 1}"
            self.add_line(f"join {node}")
            self.nodes.append(node)

    def repair_all(self) -> None:
        """Repair all faults and expect convergence. Sometimes also wait until tombstones should be purged."""
        self.now = max([self.now, *(time for time, _ in self.lines)]) + 0.5
        self.add_line("heal")
        self.now += 0.5
        agree = AGREE_TIMEOUT * LONG_SCHEDULE_FACTOR if self.long else AGREE_TIMEOUT
        self.add_line(f"agree {agree:g}s")
        self.now += agree
        if self.reap_after or self.has_services:
            self.now += self.reap_after + max(MEMBERSHIP_GRACE, SERVICE_GRACE if self.has_services else 0)
            self.add_line("check")
        if self.retention < 3600 and self.rng.random() < 0.2:
            self.now += 2.5 * self.retention + 60 * (LONG_SCHEDULE_FACTOR if self.long else 1)
            self.add_line("check")


def _format_duration(seconds: float) -> str:
    return f"{seconds * 1000:.0f}ms"


def generate(seed: int) -> str:
    """The random schedule of a seed, as scenario text."""
    if seed % CHURN_PERIOD == CHURN_PERIOD - 1:
        return generate_churn(seed // CHURN_PERIOD)
    if seed % 10 in FOLDING_SEEDS:
        return generate_folding(seed)
    if seed % 10 == TURNOVER_SEED:
        return generate_turnover(seed)
    return _ScheduleGenerator(seed).generate_text()
