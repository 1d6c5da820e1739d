"""Episodes in which nodes and links fail. Their faults overlap, but a majority always keeps its data."""

from collections.abc import Callable

from gossip_grpc.lab.sim.conditions.schedule_builder import KEYS, ScheduleBuilder
from gossip_grpc.lab.sim.conditions.workload import BRIEF_PREFIX

ACCOUNTS = ("ann", "bob", "cid", "dee")

REAP_SECONDS = 12
"""`reap_after` in the schedules that reap members."""


class FaultGenerator(ScheduleBuilder):
    """One site, with one or two episodes of faults."""

    options = reap_option = ""
    has_sessions = False

    def pick_call(self, node: str) -> str:
        """Return a random call at a node, which may change several keys."""
        rng = self.rng
        if self.has_sessions and rng.random() < 0.5:
            key, duration = rng.choice(["primary", "primary", "cron"]), rng.choice([200, 200, 1500, 6000])
            words = rng.choice(["", "delete"]), rng.choice(["", "", "release", "abandon"])
            return f"session {node} {self.find_site_prefix(node)}{key} {duration}ms {' '.join(words)}".rstrip()
        transfer = f"transfer {node} {' '.join(rng.sample(ACCOUNTS, 2))}"
        guarded = f"update-if {node} {' '.join(rng.sample(['job', 'result'], 2))}"
        freed = f"{rng.choice(['create', 'remove'])} {node} {rng.choice(['job', 'result'])}"
        brief = f"{rng.choice(['create', 'update'])} {node} {BRIEF_PREFIX}"
        return rng.choices(
            [super().pick_call(node), transfer, guarded, freed, brief, self.pick_hold(node)], [7, 7, 2, 3, 1, 2]
        )[0]

    def pick_hold(self, node: str, durations: tuple[int, ...] = (200, 200, 1500, 5000)) -> str:
        """Return a client of a lock, which may share it, only try it, or give up."""
        rng, duration = self.lock_rng, self.rng.choice(durations)
        words = rng.choice(["", "", "", "limit 2", "limit 3"]), rng.choice(["", "", "", "try", "cancel"])
        return f"lock {node} {self.find_site_prefix(node)}leader {duration}ms {' '.join(words)}".rstrip()

    def find_site_prefix(self, node: str) -> str:  # noqa: ARG002  only with several sites
        """Return the prefix of the keys that a node's site decides."""
        return ""

    def add_partition(self) -> None:
        """A minority is partitioned, in one or both directions."""
        victim, rng = self.pick_victim(), self.rng
        side = [victim, *rng.sample(self.nodes[:-1], rng.randrange((len(self.nodes) + 1) // 2))]
        rest = [node for node in self.nodes if node not in side]
        groups = rng.choice([(side, "|", rest)] * 4 + [(side, ">", rest), (rest, ">", side), (side, "|", rest[:1])])
        cut = f"cut {' '.join(groups[0])} {groups[1]} {' '.join(groups[2])}"
        self.add_fault(cut, "heal", rng.choice([700, 3000, 8000]), victim)

    def add_crash(self) -> None:
        """A node crashes, and keeps its disk."""
        if (victim := self.pick_victim()) in self.disks:
            self.add_fault(f"crash {victim} disk", f"restart {victim}", self.rng.choice([20, 500, 4000]), victim)

    def add_restart(self) -> None:
        """A node stops gracefully, and returns."""
        victim = self.pick_victim()
        self.add(f"restart {victim}", 3200)
        self.add_fault(self.stop_gracefully(victim), f"restart {victim}", self.rng.choice([500, 3200]), victim)

    def add_data_loss(self) -> None:
        """A node crashes, and returns empty."""
        victim = self.pick_victim()
        self.add_fault(f"crash {victim}", f"restart {victim}", self.rng.choice([20, 500, 4000]), victim)

    def add_lagging_voter(self) -> None:
        """One voter misses some writes, and then loses contact with the member that has decided them."""
        first, lagging, *others = self.nodes
        self.add(f"cut {lagging} | {' '.join([first, *others])}")
        self.add_calls(5, 0, 900, [first])
        self.now += 1000
        self.add("heal")
        self.nodes = [lagging, *others, first]
        cut = f"cut {first} | {' '.join([lagging, *others])}"
        begin, end = (f"crash {first} disk", f"restart {first}") if first in self.disks else (cut, "heal")
        for other in others:  # gossip is slow to repair the gap
            self.add(f"link {lagging} {other} bandwidth=20KB")
        self.add(f"{others[0]} fill bulk 20 1KB", -500)
        self.add_calls(5, 0, 2000, [lagging])
        self.add_fault(begin, end, 6000, lagging)

    def add_duel(self) -> None:
        """The deciding member and its successor claim one name. The former may have the clock that is ahead.

        The former is isolated, or its messages are late. Meanwhile its clock may jump, or the voters may restart.
        """
        rng, first, name = self.rng, self.pick_victim(), f"duel{self.now}"
        others, lead = self.nodes[:-1], rng.choice([0, 8, 8])
        is_ahead_early = rng.random() < 0.6
        self.add(f"skew {first} +{lead}s", 0 if is_ahead_early else 501)
        self.add(f"update {first} list", 200)
        self.now += 500
        if rng.random() < 0.35:
            for other in others:
                self.add(f"link {first} > {other} latency={rng.randint(3000, 4400)}ms")
        else:
            self.add(f"cut {first} | {' '.join(others)}")
        self.add(f"create {first} {name}", 2)
        for other in others if rng.random() < 0.4 and self.disks.keys() >= set(others) else ():
            self.add(f"crash {other} disk", 5)
            self.add(f"restart {other}", 10)
        for after in (1000, 2500, 5000):
            self.add(f"create {rng.choice(others)} {name}", after)
        self.now += 8000
        self.add(f"skew {first} -{lead}s")

    def add_empty_voter(self) -> None:
        """The only two voters that have some writes go down, and one of them returns without its data."""
        first, wiped, *lagging = self.nodes
        if len(lagging) == 1 and first in self.disks:
            self.add(f"cut {lagging[0]} | {first} {wiped}")
            self.add_calls(4, 0, 500, [first])
            self.now += 900
            for line in (f"crash {first} disk", f"crash {wiped}", "heal", f"restart {wiped} via {lagging[0]}"):
                self.add(line)
            self.add_calls(6, 3000, 7000, [wiped, *lagging])
            self.now += 8000

    def add_split_growth(self) -> None:
        """Two nodes join the deciding member while it is partitioned from the other voters."""
        first, *others = self.nodes
        self.add(f"update {first} list")
        self.now += 300
        self.add(f"cut {first} n{self.highest + 1} n{self.highest + 2} | {' '.join(others)}")
        for _ in range(2):
            self.add_node(f"via {first}")
        self.add_calls(10, 300, 7000)
        self.now += 8000

    def add_shutdown(self) -> None:
        """All nodes stop in some order. The last one stays away, or returns without its data."""
        if len(self.nodes) > 3 or not self.disks.keys() >= set(self.nodes):
            return
        *others, last = self.rng.sample(self.nodes, 3)
        for node in others:
            self.add_calls(3, -50, 50)
            self.add(f"leave {node} disk")
            self.now += self.rng.choice([0, 300, 3200])
        self.add_calls(4, 3200, 3800, [last])
        self.add(self.rng.choice([f"crash {last}", f"leave {last} disk"]), 4000)
        self.now += 7500
        for node in others:
            self.add(f"restart {node}")
        self.add(f"update {others[0]} linked required", 12_000)
        self.now += 15_000

    def add_stopped_voters(self) -> None:
        """All voters but one stop, one after another. That one writes, and loses its disk. The others return."""
        *others, last = self.rng.sample(self.nodes, len(self.nodes))
        if self.disks.keys() >= set(self.nodes):
            for node in others:
                self.add(f"leave {node} disk")
                self.now += 3500
            self.cut_off(last)
            self.add_calls(4, 0, 500, [last])
            self.add(f"crash {last}", 1000)
            for node in others:
                self.add(f"restart {node}", 1100)
            self.add(f"update {others[0]} linked required", 14_000)
            self.now += 17_100

    def add_exile(self, node: str, duration: int) -> None:
        """Calls on both sides, while a node is partitioned."""
        self.add_calls(5, 0, duration, [other for other in self.nodes if other != node])
        self.add_calls(3, 0, duration, [node])
        self.add(f"update {node} {KEYS[0]}", duration)
        self.add(f"update {next(other for other in self.nodes if other != node)} {KEYS[0]}", duration - 500)
        self.now += duration + 500

    def cut_off(self, node: str) -> None:
        """Partition a node from all others."""
        self.add(f"cut {node} | {' '.join(other for other in self.nodes if other != node)}")

    def pick_absence(self) -> int:
        """Return a duration, which may outlast `reap_after`."""
        if self.rng.random() < 0.5:
            return 9000
        self.reap_option = f"reap={REAP_SECONDS}s"
        return 45_000

    def add_new_disk(self) -> None:
        """A voter gets an empty disk while it is partitioned, takes a put, and restarts."""
        victim = self.pick_victim()
        self.add(f"crash {victim}")
        self.cut_off(victim)
        self.add(f"restart {victim}", 100)
        self.add(f"{victim} put unrelated 1", 3000)
        self.add(f"crash {victim} disk", 3500)
        self.add(f"restart {victim}", 3600)
        self.add_exile(victim, 9000)

    def add_restore(self) -> None:
        """A voter returns from an older backup, perhaps while it is partitioned."""
        victim = self.pick_victim()
        self.add(f"snapshot {victim}")
        self.add_calls(4, 0, 1000)
        self.now += 1000
        self.add(f"crash {victim}")
        if self.rng.random() < 0.7:
            self.cut_off(victim)
        self.add(f"restore {victim}", 100)
        self.add_exile(victim, self.pick_absence())

    def add_worker(self) -> None:
        """A non-voter is partitioned, or is the deciding member's only contact."""
        first, *others = self.nodes
        worker = self.add_node("non-voter")
        self.now += self.rng.choice([100, 2000])
        if self.rng.random() < 0.6:
            self.cut_off(worker)
            self.add_exile(worker, self.pick_absence())
        else:
            self.add(f"cut {first} | {' '.join(others)}", 2000)
            self.add_calls(6, 2000, 8000, [worker])
            self.add(f"update {worker} linked required", 16_000)
            self.now += 19_000
        self.add("heal")
        self.now += 6000
        self.add(f"leave {worker}")
        self.nodes.remove(worker)

    def add_fast_successor(self) -> None:
        """The role passes to a member whose clock is ahead, just after a key with a TTL was created."""
        first, key = self.pick_victim(), f"{BRIEF_PREFIX}{self.now}"
        self.add(f"skew {self.nodes[0]} +3s")
        self.add(f"create {first} {key}", 100)
        self.add(self.stop_gracefully(first), 400)
        for verb, after in (("update", 900), ("create", 2000), ("create", 3000)):
            self.add(f"{verb} {self.nodes[1]} {key}", after)
        self.now += 5000
        self.add(f"skew {self.nodes[0]} -3s")

    def add_flapping(self) -> None:
        """Many short partitions in a row, so that the voters hold the unfinished groups of several members."""
        for _ in range(self.rng.randint(3, 7)):
            victim, duration = self.pick_victim(), self.rng.randint(1200, 2200)
            self.add_calls(3, -4 * self.latency - 10, 5, [victim])
            self.add("heal")
            self.cut_off(victim)
            self.add_calls(4, 0, 300)
            self.now += duration

    def add_queue(self) -> None:
        """Clients queue behind a long hold, whose node may be the deciding member. Then a node or a link fails."""
        rng = self.rng
        first = rng.choice(self.nodes[:2])
        self.add(f"lock {first} {self.find_site_prefix(first)}leader {rng.randint(2000, 14_000)}ms")
        for _ in range(rng.randint(4, 12)):
            self.add(self.pick_hold(rng.choice(self.nodes), (50, 200, 700)), rng.randint(100, 5000))
        self.now += rng.randint(1000, 4500)
        rng.choice([self.add_partition, self.add_partition, self.add_stall, self.add_crash, self.add_restart])()
        self.now += 4000

    def add_slow_reader(self) -> None:
        """A voter reads again and again, while the deciding member's messages reach it late, and another one writes."""
        (first, reader, *others), rng = self.nodes, self.rng
        self.add(f"link {first} > {reader} latency={rng.choice([150, 400])}ms")
        if rng.random() < 0.5:  # the writer takes over with the reader's vote, which then still calls the former member
            self.add(f"cut {first} | {' '.join(others)}", rng.randint(500, 2000))
        for after in range(0, 4000, 130):
            self.add(f"read-many {reader} {KEYS[0]}", after)
            if rng.random() < 0.4:
                self.add(f"update {rng.choice([first, *others])} {KEYS[0]}", after + rng.randint(0, 100))
        self.now += 5000

    def add_any_fault(self, *, may_lose_data: bool = False) -> None:
        """One random fault of a single node or link."""
        faults: list[Callable[[], None]] = [self.add_partition] * 3 + [self.add_stall, self.add_crash] * 2
        faults += [self.add_failing_disk, lambda: self.add_wrong_clock((5, -5, 3, 3600))]
        self.rng.choice(faults + ([self.add_data_loss] * 2 if may_lose_data else []))()

    def add_overlapping_faults(self) -> None:
        """Several faults, of which each may begin before the previous one has ended."""
        end = self.now
        for _ in range(self.rng.choice([2, 3, 4])):
            start = self.now
            self.add_any_fault()
            end = max(end, self.now)
            self.now = self.rng.choice([self.rng.randint(start, self.now), self.now + 50, self.now + 1500])
        self.now = max(end, self.now)

    def add_growth(self) -> None:
        """From three voters to five and back, with one fault at either step."""
        rng, start = self.rng, self.now
        has_early_fault = rng.random() < 0.6
        self.add_calls(5, -100, 100)
        added = [self.add_node()]
        self.now += rng.choice([0, 0, 30, 300])
        added.append(self.add_node())
        if has_early_fault:
            self.now = start + rng.choice([-1000, 1, 1, 1]) + rng.randint(0, 20 * self.latency + 300)
            self.add_any_fault(may_lose_data=True)
        self.now = max(self.now, start + 1000) + 9000
        self.add_calls(5, -100, 100)
        staying = [node for node in self.nodes if node not in added]
        self.declare_voters(staying)
        self.nodes = staying
        for node in added:
            self.add(f"leave {node}", rng.choice([0, 30, 300, 3000]))
        if not has_early_fault:
            self.now += rng.choice([-1000, 0, 0, 0]) + rng.randint(0, 20 * self.latency + 100)
            self.add_any_fault()
        self.now += 3500

    def add_shrinking(self) -> None:
        """The operator lists three nodes, and stops the others. Soon afterwards, two of those three must be enough."""
        staying = self.rng.sample(self.nodes, 3)
        self.add_calls(3, -100, 400)
        self.declare_voters(staying)
        self.now += 3000
        for node in sorted(set(self.nodes) - set(staying)):
            self.add(self.stop_gracefully(node), self.rng.choice([0, 300]))
        self.nodes = staying
        self.now += 4000
        first, *others = self.rng.sample(self.nodes, 3)
        if others[0] in self.disks:
            self.add(f"crash {others[0]} disk")
            self.add(f"update {first} linked required", 6000)
            self.now += 9200

    def list_episodes(self) -> list[Callable[[], None]]:
        """Return the episodes, each as often as its weight."""
        episodes: list[Callable[[], None]] = [self.add_overlapping_faults] * 4 + [self.add_duel] * 4
        episodes += [self.add_lagging_voter, self.add_restart, self.add_data_loss, self.add_empty_voter]
        episodes += [*[self.add_growth] * 4, self.add_split_growth] if self.count == 3 else []
        episodes += [self.add_shutdown, self.add_worker, self.add_flapping] * 2 + [self.add_flapping] * 2
        return [
            *episodes,
            self.add_new_disk,
            self.add_restore,
            self.add_broken_link,
            self.add_fast_successor,
            self.add_unsynced_node,
            self.add_stopped_voters,
        ]

    def play_episode(self, add_episode: Callable[[], None]) -> None:
        """Add an episode, and let the cluster recover from it."""
        add_episode()
        self.now += 1000
        self.add("heal")
        for node in self.nodes:
            self.add(f"resume {node}")
            self.add(f"restart {node}")
        self.now += 9000

    def generate_text(self) -> list[str]:
        """Return the lines of the scenario."""
        rng, episodes = self.rng, self.list_episodes()
        self.now += 1000
        for add_episode in rng.sample(episodes, rng.choice([1, 1, 1, 2])):
            self.play_episode(add_episode)
        if self.lock_rng.random() < 0.4:
            self.rng = self.lock_rng
            self.play_episode(self.rng.choice([self.add_queue] * 3 + [self.add_slow_reader]))
            self.rng = rng
        if self.lock_rng.random() < 0.5:
            self.rng, self.has_sessions = self.lock_rng, True
            faults = self.add_partition, self.add_crash, self.add_stall, self.add_restart, self.add_wrong_clock
            self.play_episode(self.rng.choice(faults))
            self.rng, self.has_sessions = rng, False
        if self.count > 3 and rng.random() < 0.3:
            self.add_shrinking()
        self.add(f"update {rng.choice(self.nodes)} last required")
        self.add("check", 3100)
        # An impatient failure detector is often wrong.
        detector = rng.choice(["", "heartbeat=500ms pause=600ms"])
        return self.format_lines(
            " ".join(filter(None, ["declared=on bootstrap=2s", detector, self.options, self.reap_option]))
        )


class SitesGenerator(FaultGenerator):
    """Two sites of three nodes, each with keys of its own. One has faults, perhaps while the other is out of reach."""

    shop_seeds = ""
    has_overlap = False

    def pick_call(self, node: str) -> str:
        """Return a random call on the keys of a node's site, or now and then on those of the other one."""
        site = "shop" if (int(node[1:]) > 3) != (self.rng.random() < 0.2) else "office"
        verb, _, *keys = (line := super().pick_call(node)).split()
        if verb in ("lock", "session"):
            return line
        return " ".join([verb, node, *(f"{site}/{key}" for key in keys)])

    def find_site_prefix(self, node: str) -> str:
        """Return the prefix of the keys that a node's site decides."""
        return "shop/" if int(node[1:]) > 3 else "office/"

    def add(self, line: str, after: int = 0) -> None:
        """A node that loses its whole site loses the other one too, or `deaths` would report its monitors' verdict."""
        super().add(line, after)
        if (words := line.split())[0] == "cut" and set(self.nodes) <= set(words):
            alone = words[-1] if words[2] in self.nodes else words[1]
            super().add(f"cut {alone} | {'n4 n5 n6' if 'n1' in self.nodes else 'n1 n2 n3'}", after)

    def add_overlap(self) -> None:
        """The office restarts with the shop's keys among its own. It then still decides only the others."""
        self.has_overlap = True
        self.add("claim n1 shop", -6000)
        for node in ("n1", "n2", "n3"):
            self.add(f"crash {node} disk", -6000)
            self.add(f"restart {node}", -5900)
        for after in range(0, 6000, 600):
            for node in ("n2", "n5"):
                self.add(f"create {node} shop/both{after}", after)

    def generate_text(self) -> list[str]:
        """Return the lines of the scenario."""
        rng, everyone = self.rng, self.nodes
        self.nodes, self.now = rng.choice([everyone[:3], everyone[3:]]), 15_000
        if rng.random() < 0.4:
            self.add_overlap()
        if rng.random() < 0.6:
            self.add("down office shop", rng.randint(-5000, 1000))
        self.add_calls(10, -1000, 8000, everyone)
        rng.choice([self.add_partition, self.add_stall, self.add_crash, self.add_restart, self.add_flapping])()
        self.now += 4000
        for line in ("heal", "up office shop"):
            self.add(line)
        self.now += 40_000
        self.add("update n1 office/last required")
        if not self.has_overlap:
            self.add("update n4 shop/last required")
        self.add("check", 3100)
        cluster, *rest = self.format_lines(f"declared=on profile=wan {self.options}")
        sites = ["site office n1 n2 n3", "site shop n4 n5 n6" + rng.choice(["", " non-voter"]) + self.shop_seeds]
        return [cluster, *sites, "path office shop latency=20ms", *rest]
