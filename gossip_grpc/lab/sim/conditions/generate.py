"""Generates schedules of conditional writes: those of faulty_nodes.py, and outages that could begin a site twice.

A majority keeps its disks, or else every write has reached a survivor before the operator forgets the other voters.
"""

import random
from collections.abc import Callable

from gossip_grpc.lab.sim.conditions.faulty_nodes import FaultGenerator, SitesGenerator


class _OutageGenerator(FaultGenerator):
    def crash_nodes(self, nodes: list[str]) -> None:
        """All at once, because the voters would otherwise shrink to the nodes that crash last."""
        for node in nodes:
            self.add(f"crash {node} disk")
        self.now += 300

    def restart_node(self, node: str, seeds: list[str], after: int = 0) -> None:
        """The node may get a new address, and DNS lists only these nodes."""
        if self.rng.random() < 0.6:
            self.add(f"readdress {node}", after)
        self.add(f"resolve {node} {' '.join(dict.fromkeys([node, *seeds]))}", after)
        self.add(f"restart {node}", after)

    def correct_dns(self) -> None:
        for node in self.nodes:
            self.add(f"resolve {node} {' '.join(self.nodes)}")

    def require_progress(self, node: str, after: int = 20_000) -> None:
        self.add(f"update {node} linked required", after)
        self.now += after + 3100

    def add_lonely_start(self) -> None:
        """A minority returns empty or from a backup, while the other voters are down. A worker may join it."""
        rng = self.rng
        lost = rng.sample(self.nodes, rng.randint(1, (len(self.nodes) - 1) // 2))
        others, start = [node for node in self.nodes if node not in lost], rng.choice(["restart", "restore"])
        for node in lost:
            self.add(f"snapshot {node}", rng.choice([-self.now + 1, 0]))
        self.add_calls(5, 0, 1000)
        self.now += 1200
        self.crash_nodes(others)
        for node in lost:
            self.add(f"crash {node}")
            self.add(f"resolve {node} {' '.join(lost)}")
            self.add(f"{start} {node}", 100)
        worker = rng.random() < 0.5 and self.add_node(f"via {lost[0]} non-voter")
        self.add_calls(8, 3000, 16_000, lost)
        self.now += 21_000
        for node in others:
            self.restart_node(node, lost)
        self.correct_dns()
        if worker:
            self.nodes.remove(worker)
            self.add(f"leave {worker}", 5000)
        self.require_progress(lost[0])

    def add_scaling_in_outage(self) -> None:
        """New nodes find only each other, because all voters are down."""
        voters = list(self.nodes)
        self.add_calls(5, -300, 0)
        self.crash_nodes(voters)
        self.add(f"declare {' '.join(voters)} n{self.highest + 1} n{self.highest + 2}")
        added = [self.add_node(), self.add_node()]
        for node in added:
            self.add(f"resolve {node} {' '.join(added)}")
        self.add_calls(8, 3000, 10_000, added)
        self.now += 15_000
        for node in voters:
            self.restart_node(node, added, self.rng.randint(0, 3000))
        self.add_calls(8, 0, 6000)
        self.now += 3000
        self.correct_dns()
        self.require_progress(added[0])

    def add_new_addresses(self) -> None:
        """A bare majority returns at new addresses, and may crash again at any step of that."""
        rng = self.rng
        running = rng.sample(self.nodes, len(self.nodes) // 2 + 1)
        self.add_calls(5, -100, 100)
        self.crash_nodes(self.nodes)
        for _ in range(rng.choice([1, 2, 3, 6])):
            self.crash_nodes(rng.sample(running, rng.randint(1, len(running))))
            for node in running:
                self.add(f"readdress {node}")
            self.correct_dns()
            for node in running:
                self.add(f"restart {node}")
            self.add_calls(3, 0, 3000, running)
            self.now += rng.choice([rng.randint(0, 100), rng.randint(0, 4000), rng.randint(2000, 9000)])
        self.require_progress(running[0], 25_000)

    def add_outdated_voter(self) -> None:
        """A voter is replaced by new ones while it is down. The others lose their disks, and find only it."""
        outdated, *lost = self.rng.sample(self.nodes, 3)
        self.add(f"crash {outdated} disk")
        self.nodes = list(lost)
        added = [self.add_node(f"via {lost[0]}") for _ in range(3)]
        self.add_calls(5, 9000, 12_000, lost)
        self.now += 15_000
        self.crash_nodes(added)
        for node in lost:
            self.add(f"crash {node}")
        for node in (outdated, *lost):
            self.add(f"resolve {node} {outdated} {' '.join(lost)}")
            self.add(f"restart {node}", 100)
        self.add_calls(8, 3000, 12_000, [outdated, *lost])
        self.now += 17_000
        self.correct_dns()
        self.add(f"resolve {outdated} {' '.join(self.nodes)}")

    def add_lost_majority(self) -> None:
        """Most disks are lost. The operator forgets them, perhaps in a partition, and repeats that after a crash."""
        rng = self.rng
        lost = rng.sample(self.nodes, rng.randint(len(self.nodes) // 2 + 1, len(self.nodes) - 1))
        survivors = [node for node in self.nodes if node not in lost]
        replaced = [node for node in lost if rng.random() < 0.7]
        self.now += 6000
        for node in lost:
            self.add(f"crash {node}")
        for node in replaced:
            self.restart_node(node, survivors, 100)
        self.add_calls(6, 0, 9000, survivors + replaced)
        self.now += 76_000  # until no lock is held that only the lost disks know of
        if len(survivors) > 1 and rng.random() < 0.6:
            self.cut_off(survivors.pop())
            self.now += 72_000
        called = rng.choice(survivors + replaced)
        self.add_calls(6, -100, 1000, survivors + replaced)
        if rng.random() < 0.5:
            self.add(f"forget-absent {called}")
            self.now += rng.randint(0, 6 * self.latency + 60)
            self.add(f"crash {(victim := rng.choice([called, *survivors]))} disk")
            self.add(f"restart {victim}", 100)
            self.now += 76_000
        self.add(f"forget-absent {called}")
        self.require_progress(called, 12_000)
        self.correct_dns()

    def add_forgetting_in_partition(self) -> None:
        """The majority forgets a voter that is only partitioned, and that may then return empty."""
        victim = self.pick_victim()
        self.cut_off(victim)
        self.add(f"forget-absent {self.nodes[0]}", 9000)
        self.add_exile(victim, 14_000)
        if self.rng.random() < 0.5:
            self.add(f"crash {victim}")
            self.add(f"restart {victim}", 100)
            self.add_exile(victim, 6000)

    def add_site_change(self) -> None:
        """A rolling restart gives the site a name, so that each node moves to a site that has no voters yet."""
        for node in self.rng.sample(self.nodes, len(self.nodes)):
            self.add_calls(8, -100, 12_000)
            self.add(f"move {node} office")
            self.add(f"leave {node} disk")
            self.add(f"restart {node}", 3500)
            self.now += self.rng.choice([4000, 12_000])
        self.require_progress(self.nodes[0], 30_000)

    def add_first_start(self) -> None:
        """The nodes start empty, in any order. DNS lists only some of them, and they may be partitioned."""
        rng, self.lines, self.now = self.rng, [line for line in self.lines if not line[0]], 0
        self.options += " start=cold"
        for node in self.nodes:
            self.add(f"crash {node}")
            self.restart_node(node, rng.sample(self.nodes, rng.randrange(3)), rng.choice([1, 1, 500, 4000]))
        if rng.random() < 0.3:
            self.cut_off(self.nodes[0])
        for after in range(500, 12_000, 1500):
            for node in self.nodes:
                self.add(f"create {node} first{after}", after)
        self.now += 13_000
        self.add("heal")
        self.correct_dns()
        self.require_progress(self.nodes[0], 30_000)

    def list_episodes(self) -> list[Callable[[], None]]:
        if not self.disks.keys() >= set(self.nodes):
            return super().list_episodes()
        if self.highest > self.count:
            return [self.add_stall, self.add_partition]
        if self.rng.random() < 0.55:
            return super().list_episodes()
        episodes: list[Callable[[], None]] = [self.add_lonely_start, self.add_new_addresses, self.add_lost_majority] * 2
        episodes += [self.add_scaling_in_outage, self.add_forgetting_in_partition]
        return [*episodes, self.add_site_change]

    def generate_text(self) -> list[str]:
        if not self.disks.keys() >= set(self.nodes):
            return super().generate_text()
        if self.rng.random() < 0.1:
            self.add_first_start()
        if self.count == 3 and self.rng.random() < 0.1:
            self.now += 3000
            self.add_outdated_voter()
        return super().generate_text()


class _NewSitesGenerator(SitesGenerator):
    """Both sites start together. The shop's nodes know only the office."""

    options = "start=cold"
    shop_seeds = " via n1 n2"

    def generate_text(self) -> list[str]:
        self.lines = [line for line in self.lines if not line[0]]
        for after in range(0, 9000, 700):
            for node in self.nodes:
                self.add(f"create {node} {'shop' if node > 'n3' else 'office'}/first{after}", after - self.now)
        return super().generate_text()


class _StandaloneGenerator(FaultGenerator):
    """A node without settings gets a peer, and later restarts empty and alone. A list then lets both decide."""

    def generate_text(self) -> list[str]:
        self.lines, self.now = [], 500
        self.add("join n2 via n1")
        for after in range(4000, 6000, 400):
            self.add(f"create {self.rng.choice(['n1', 'n2'])} name{after}", after)
            self.add(f"create n1 name{after}", after + 8000)
        self.now += 7000
        for line in ("crash n1", "cut n1 | n2", "restart n1"):
            self.add(line)
        self.now += 9000
        self.nodes = ["n1", "n2"]
        self.add("heal")
        self.declare_voters(self.nodes)
        self.add("update n2 last required", 20_000)
        self.add("check", 23_100)
        self.now += 23_100
        return self.format_lines("bootstrap=2s")


def generate_conditions(seed: int) -> str:
    """The random schedule of a seed with conditional writes, as scenario text."""
    rng = random.Random(f"conditions {seed}")
    count = rng.choice([1, *[3] * 20, 4, 4, *[5] * 6, 6, 6, 6])
    kinds: dict[int, list[type[FaultGenerator]]] = {1: [_StandaloneGenerator], 6: [SitesGenerator, _NewSitesGenerator]}
    kind = rng.choice(kinds.get(count, [_OutageGenerator]))
    generator = kind(rng, count, 1.0 if count == 6 else rng.choice([0.7, 1.0, 1.0, 1.0]))
    return "\n".join([f"# Random schedule {seed} with conditional writes.", *generator.generate_text(), ""])
