"""Sites and the paths between them: who can dial whom, and the bytes that have crossed."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from gossip_grpc.lab.sim.links import LinkQuality, SimulatedNetwork


class SiteSpec(NamedTuple):
    """One site: `site NAME NODE ... [private] [non-voter] [in NODE ...] [out NODE ...] [via NODE ...]`.

    Attributes:
        name: the zone of its nodes.
        nodes: its nodes, including those that join later.
        is_private: whether it is behind NAT. All such sites use the same addresses, which no other site can dial.
        is_branch: whether its nodes ask for no vote.
        inbound: if any, only these nodes accept connections from other sites.
        outbound: if any, only these nodes can dial other sites.
        seeds: the seeds of its nodes; by default two nodes of the site itself and of each site that it can dial.
    """

    name: str
    nodes: tuple[str, ...]
    is_private: bool = False
    is_branch: bool = False
    inbound: tuple[str, ...] = ()
    outbound: tuple[str, ...] = ()
    seeds: tuple[str, ...] = ()


class PathSpec(NamedTuple):
    """The path between two sites: `path A B OPTIONS`, or `path A > B OPTIONS` if only A can open connections."""

    here: str
    there: str
    is_one_way: bool
    quality: LinkQuality


@dataclass(slots=True)
class Path:
    """One direction of a path. All connections between the two sites share its bandwidth.

    Attributes:
        can_dial: whether connections can be opened in this direction.
        free_at: when the path has sent all packets that it has accepted.
    """

    quality: LinkQuality
    can_dial: bool
    is_up: bool = True
    free_at: float = 0.0


class SiteNetwork(SimulatedNetwork):
    """A network of sites. Nothing passes between two sites without a path, and no site routes for others.

    Attributes:
        site_of: the site of each node.
        paths: by the names of the sending and the receiving site.
        traffic: the bytes that have crossed between sites, with all headers, by sending site, receiving site and kind.
    """

    def __init__(self, default: LinkQuality, sites: Iterable[SiteSpec], paths: Iterable[PathSpec]) -> None:
        super().__init__(default)
        self.sites = {site.name: site for site in sites}
        self.site_of = {node: site for site in self.sites.values() for node in site.nodes}
        self.paths: dict[tuple[str, str], Path] = {}
        self.traffic: Counter[tuple[str, str, str]] = Counter()
        for here, there, is_one_way, quality in paths:
            self.paths[here, there] = Path(quality, not self.sites[there].is_private)
            self.paths[there, here] = Path(quality, not is_one_way and not self.sites[here].is_private)

    def find_path(self, source: str, target: str) -> Path | None:
        """The path between the sites of two nodes; None within a site, or if there is none."""
        return self.paths.get((self.site_of[source].name, self.site_of[target].name))

    def is_far(self, source: str, target: str) -> bool:
        """Whether two nodes are at different sites."""
        return self.site_of[source] is not self.site_of[target]

    def can_dial(self, source: str, target: str) -> bool:
        """Whether one node can open a connection to another while nothing has failed."""
        path = self.find_path(source, target)
        if path is None:
            return not self.is_far(source, target)
        here, there = self.site_of[source], self.site_of[target]
        return path.can_dial and source in (here.outbound or here.nodes) and target in (there.inbound or there.nodes)

    def is_cut(self, source: str, target: str) -> bool:
        """Whether a partition, or a missing or failed path, blocks packets from source to target."""
        path = self.find_path(source, target)
        is_routed = path.is_up if path else not self.is_far(source, target)
        return not is_routed or (bool(self.cuts) and super().is_cut(source, target))

    def set_path_state(self, here: str, there: str, *, is_up: bool) -> None:
        """Let the path between two sites fail or return."""
        for pair in ((here, there), (there, here)):
            if pair in self.paths:
                self.paths[pair].is_up = is_up

    def heal(self) -> None:
        """Remove all partitions, and let every path return."""
        super().heal()
        for path in self.paths.values():
            path.is_up = True

    def count_bytes(self, source: str, target: str, kind: str, size: int) -> None:
        """Count bytes from one node to another, if they cross between sites."""
        here, there = self.site_of[source], self.site_of[target]
        if here is not there:
            self.traffic[here.name, there.name, kind] += size

    def private_address(self, node: str) -> str | None:
        """The address of a node behind NAT; None for other nodes."""
        site = self.site_of[node]
        return f"192.168.0.{site.nodes.index(node) + 1}:7946" if site.is_private else None

    def list_seeds(self, node: str) -> list[str]:
        """The nodes through which a node joins."""
        dialable = ([seed for seed in site.nodes if self.can_dial(node, seed)] for site in self.sites.values())
        return list(self.site_of[node].seeds or (seed for seeds in dialable for seed in seeds[:2]))

    def _update_fast_path(self) -> None:
        self.plain = False
