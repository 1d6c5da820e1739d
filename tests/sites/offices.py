"""Real nodes at several sites, for tests and benchmarks. The node `b2` is the second one of the site `b`.

Each node has a network namespace (`Network`). Packets between two sites cross a `Line`, which delays, limits,
drops and counts them. Clients reach every node directly, as an application at its site does.
"""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from itertools import combinations
from pathlib import Path

from gossip_grpc.process.security.cluster_key import new_key
from tests.support.networks import Cluster, Host, Network
from tests.support.switch import Line


def connect_sites(network: Network, hosts: Mapping[str, Host], congestion: str = "") -> dict[str, Line]:
    """Route the packets between sites over lines, and return the lines. A host's name starts with its site's letter."""
    lines: dict[str, Line] = {}
    for one, other in combinations(dict.fromkeys(name[0] for name in hosts), 2):
        line = lines[one + other] = Line()
        lines[other + one] = Line(connections=line.connections)
    for name, host in hosts.items():
        routes = {far: lines[name[0] + other[0]] for other, far in hosts.items() if other[0] != name[0]}
        network.route(host, routes, congestion)
    return lines


class Offices:
    """The hosts, lines and nodes of all sites. The first site is the head office.

    Attributes:
        lines: by the letters of the sending and the receiving site, such as "ab".
        nodes: the running nodes. They use TLS.
    """

    def __init__(self, network: Network, names: Iterable[str], folder: Path, congestion: str) -> None:
        self.folder = folder
        self.hosts = {name: network.add() for name in names}
        self.lines = connect_sites(network, self.hosts, congestion)
        key = folder / "cluster.key"
        key.touch(mode=0o600)
        key.write_text(new_key())
        self.nodes = Cluster(network, (), str(key))

    def set_lines(self, *pairs: str, **attributes: float) -> None:
        """Change attributes of the lines between pairs of sites, in both directions."""
        for pair in pairs:
            for name, value in attributes.items():
                setattr(self.lines[pair], name, value)
                setattr(self.lines[pair[::-1]], name, value)

    def put_behind_nat(self, sites: str) -> None:
        """Let nobody dial these sites."""
        for pair, line in self.lines.items():
            line.can_dial &= pair[1] not in sites

    def reset_nat(self, site: str) -> None:
        """Silently drop the connections of a site, as a router does that has restarted."""
        for pair, line in self.lines.items():
            if site in pair:
                line.connections.clear()

    def count_bytes(self, site: str = "") -> int:
        """The bytes that have crossed between all sites, or to and from one."""
        return sum(line.carried for pair, line in self.lines.items() if site in pair)

    async def start(self, names: Iterable[str], env: Mapping[str, str] | None = None) -> None:
        """Start nodes with nothing but the profile, the zone and seeds: the head office, and their own site."""
        first = next(iter(self.hosts))

        async def start_node(name: str) -> None:
            seeds = {first, f"{first[0]}2", f"{name[0]}1"} & self.hosts.keys() - {name} if name != first else ()
            flags = ["--profile=wan", f"--zone={name[0]}", f"--data-dir={self.folder / name}"]
            flags += [f"--join={self.hosts[seed].peer_address}" for seed in sorted(seeds)]
            await self.nodes.start(name, self.hosts[name], *flags, env=dict(env or {}))

        await asyncio.gather(*map(start_node, names))

    def count_deaths(self) -> int:
        """How often the running nodes have logged a death."""
        return sum(line["event"] == "member is dead" for node in self.nodes.processes.values() for line in node.log)


@asynccontextmanager
async def open_offices(network: Network, names: Iterable[str], congestion: str = "") -> AsyncIterator[Offices]:
    """Build the sites for these nodes, connected by lines of 40 ms and 100 Mbit/s. No node is started yet."""
    with tempfile.TemporaryDirectory(prefix="gossip-sites-") as folder:
        offices = Offices(network, names, Path(folder), congestion)
        try:
            yield offices
        finally:
            await offices.nodes.close()
