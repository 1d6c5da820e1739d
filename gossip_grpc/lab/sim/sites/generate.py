"""Generates a random schedule with sites: a connected topology, and a few faults with calm periods between them."""

import random
from collections.abc import Callable
from itertools import combinations, pairwise
from string import ascii_lowercase

from gossip_grpc.lab.sim.sites.checks import SETTLE_SECONDS

TOPOLOGIES = ("mesh", "hub", "chain", "dial-out", "random")

BRANCHES_PERIOD = 16
"""One seed in this many has the topology `branches`: a head office, and many non-voters that can only dial out."""

BRANCH_COUNTS = (5, 6, 8, 10, 14, 29)
"""The branches of such a schedule. Its CPU time grows with the square of their number."""

CALM_SECONDS = SETTLE_SECONDS + 1
"""The pause after which the checks of a calm cluster apply."""

LOAD_BYTES = 600_000
"""The size of a bulk load."""

BANDWIDTHS = (125_000, 250_000, 1_250_000, 12_500_000)
"""Bytes per second: 1, 2, 10 and 100 Mbit/s."""

_SITE_NAMES = (*ascii_lowercase, *(f"z{letter}" for letter in ascii_lowercase))


class _SiteScheduleGenerator:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(f"sites {seed}")
        has_branches = seed % BRANCHES_PERIOD == BRANCHES_PERIOD - 1
        self.topology = "branches" if has_branches else TOPOLOGIES[seed % len(TOPOLOGIES)]
        self.lines: list[tuple[float, str]] = []
        self.now = CALM_SECONDS
        self.nodes: list[str] = []
        self.sites: dict[str, list[str]] = {}
        if has_branches:
            sizes = [3, *rng.choices([1, 2], [9, 1], k=rng.choice(BRANCH_COUNTS))]
        else:
            sizes = rng.choices([1, 1, 2, 2, 3], k=rng.choice([2, 3, 3, 3, 4, 5]))
        for site, count in zip(_SITE_NAMES, sizes, strict=False):
            self.sites[site] = [f"n{len(self.nodes) + number}" for number in range(1, count + 1)]
            self.nodes += self.sites[site]
        self.node_count = len(self.nodes)
        self.paths = self.choose_paths()

    def choose_paths(self) -> list[tuple[str, bool, str]]:
        """A connected graph. Each path has the dialling site first, and whether only that site can dial."""
        rng, names = self.rng, list(self.sites)
        if self.topology == "mesh":
            return [(one, False, other) for one, other in combinations(names, 2)]
        if self.topology == "chain":
            return [(one, False, other) for one, other in pairwise(names)]
        if self.topology != "random":
            return [(branch, self.topology != "hub", names[0]) for branch in names[1:]]
        tree = {(rng.choice(names[:index]), names[index]) for index in range(1, len(names))}
        pairs = [rng.sample(pair, 2) for pair in combinations(names, 2) if pair in tree or rng.random() < 0.3]
        return [(one, rng.random() < 0.5, other) for one, other in pairs]

    def generate_text(self, title: str) -> str:
        """Generate the schedule."""
        rng = self.rng
        head = [title, f"cluster {self.node_count} profile=wan{rng.choice(['', ' start=cold', ' start=cold'])}"]
        options = {site: self.choose_site_option(site) for site in self.sites}
        paths = [
            f"path {one} {'> ' if is_one_way else ''}{other} {self.choose_quality()}"
            for one, is_one_way, other in self.paths
        ]
        episodes: list[Callable[[], None]] = [
            *(self.add_crash, self.add_crash, self.add_host_failure, self.add_hang, self.add_leave, self.add_join),
            *(self.add_path_failure, self.add_path_failure, self.add_outage, self.add_flapping, self.add_nat_reset),
            *(self.add_load, self.add_load, self.add_series),
        ]
        for episode in rng.choices(episodes, k=rng.choice([1, 2, 2, 3])):
            self.add_write(-0.5)
            episode()
            self.add_write()
            self.now += CALM_SECONDS if rng.random() < 0.75 else rng.uniform(0.1, 10)
        self.now = max(time for time, _ in self.lines) + CALM_SECONDS
        self.add_line("agree 60s")
        sites = [f"site {site} {' '.join(nodes)}{options[site]}" for site, nodes in self.sites.items()]
        lines = [f"at {1000 * time:.0f}ms {line}" for time, line in sorted(self.lines, key=lambda entry: entry[0])]
        return "\n".join([*head, *sites, *paths, *lines, f"end {self.now + 61:.0f}s", ""])

    def choose_site_option(self, site: str) -> str:
        """NAT if nobody dials the site, no vote, or a firewall that lets a single node through."""
        is_dialled = any(site == other or (site == one and not is_one_way) for one, is_one_way, other in self.paths)
        option = " private" if not is_dialled and self.rng.random() < 0.6 else ""
        if site != "a" and (self.topology == "branches" or self.rng.random() < 0.25):
            option += " non-voter"
        return option + self.rng.choice(["", "", "", "", "", "", " in {0}", " out {0}", " in {0} out {0}"]).format(
            self.sites[site][0]
        )

    def choose_quality(self) -> str:
        """The options of a path, from a line in one city to a satellite."""
        delay = self.rng.choice([5, 20, 40, 40, 75, 110, 350])
        loss = self.rng.choice(["", "", "", " loss=1%", " loss=2%"])
        return f"latency={delay}ms bandwidth={self.rng.choice(BANDWIDTHS)}{loss}"

    def add_line(self, line: str, after: float = 0.0) -> None:
        self.lines.append((self.now + after, line))

    def add_write(self, after: float = 0.2) -> None:
        node, key = self.rng.choice(self.nodes), self.rng.choice("xy")
        put = f"put {key} v{len(self.lines)}"
        self.add_line(f"{node} {self.rng.choice([put, put, put, f'delete {key}', f'add {key} 1'])}", after)

    def add_series(self, after: float = 0.0) -> None:
        """A batch, and some events of one publisher. The large ones exceed the window of a bridge."""
        rng = self.rng
        self.add_line(f"{rng.choice(self.nodes)} batch config/ 8 {rng.choice([10, 10, 2000, 25000])}", after)
        publisher = rng.choice(self.nodes)
        for delay in (0.0, 0.1):
            self.add_line(f"{publisher} publish news 3 {rng.choice([10, 10, 10, 50000])}", after + delay)

    def add_fault(self, faults: list[str], repairs: list[str], seconds: float = 0.0) -> None:
        """Add faults, writes while they last, and the repairs."""
        for fault in faults:
            self.add_line(fault)
        self.add_write(0.2)
        self.add_write(0.7)
        if self.rng.random() < 0.5:
            self.add_series(self.rng.choice([-0.3, 0.4]))
        self.now += seconds or self.rng.choice([1, 5, 25, 25, CALM_SECONDS])
        for repair in repairs:
            self.add_line(repair)

    # Episodes

    def add_crash(self) -> None:
        node = self.rng.choice(self.nodes)
        self.add_fault([f"crash {node}{self.rng.choice(['', ' disk'])}"], [f"restart {node}"])

    def add_host_failure(self) -> None:
        node, *others = self.rng.sample(self.nodes, len(self.nodes))
        self.add_fault([f"cut {node} | {' '.join(others)}", f"crash {node} disk"], ["heal", f"restart {node}"])

    def add_hang(self) -> None:
        node = self.rng.choice(self.nodes)
        self.add_fault([f"pause {node}"], [f"resume {node}"])

    def add_leave(self) -> None:
        node = self.rng.choice(self.nodes)
        self.add_fault([f"leave {node} disk"], [f"restart {node}"], self.rng.choice([5, CALM_SECONDS + 5]))

    def add_join(self) -> None:
        if self.rng.random() < 0.5:
            self.add_load()
            self.now += CALM_SECONDS
        node = f"n{len(self.nodes) + 1}"
        self.nodes.append(node)
        self.rng.choice(list(self.sites.values())).append(node)
        self.add_line(f"join {node}{self.rng.choice(['', '', ' non-voter'])}")

    def add_path_failure(self) -> None:
        one, _, other = self.rng.choice(self.paths)
        self.add_fault([f"down {one} {other}"], [f"up {one} {other}"])

    def add_outage(self) -> None:
        """A site loses all its paths. Meanwhile data may be loaded, or one of its nodes may restart."""
        site = self.rng.choice(list(self.sites))
        pairs = [f"{one} {other}" for one, _, other in self.paths if site in (one, other)]
        if self.rng.random() < 0.4:
            self.add_load(0.5)
        elif self.rng.random() < 0.5:
            node = self.rng.choice(self.sites[site])
            self.add_line(f"crash {node} disk", 12)
            self.add_line(f"restart {node}", 14)
        self.add_fault([f"down {pair}" for pair in pairs], [f"up {pair}" for pair in pairs], self.rng.choice([25, 60]))

    def add_flapping(self) -> None:
        one, _, other = self.rng.choice(self.paths)
        for _ in range(3):
            self.add_fault([f"down {one} {other}"], [f"up {one} {other}"], self.rng.uniform(1, 15))
            self.now += self.rng.uniform(1, 10)

    def add_nat_reset(self) -> None:
        self.add_fault([f"nat-reset {self.rng.choice(list(self.sites))}"], [], 1)

    def add_load(self, after: float = 0.0) -> None:
        self.add_line(f"{self.rng.choice(self.nodes)} fill load{len(self.lines)}/ 60 {LOAD_BYTES // 60}", after)
        self.add_write(after + 1)
        if self.rng.random() < 0.5:
            self.add_series(after + 0.5)


def generate_sites(seed: int) -> str:
    """The random schedule with sites of a seed, as scenario text."""
    generator = _SiteScheduleGenerator(seed)
    return generator.generate_text(f"# Random sites {seed}: {generator.topology}.")
