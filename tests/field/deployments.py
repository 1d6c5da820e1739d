"""The clusters under test, and the machines on which the application runs in each."""

from dataclasses import dataclass

from tests.field.history import SPREAD

SERVICE = "service"
"""Stands for the one address of a load balancer in front of all nodes that have a disk."""


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """A node, which has a host to itself. With a zone, it has the profile `wan`."""

    name: str
    zone: str = ""
    has_disk: bool = True
    is_voter: bool = True


@dataclass(frozen=True, slots=True)
class MachineSpec:
    """A machine of the application.

    Attributes:
        name: the name of the node on its host, or else a name of its own.
        uses: the nodes whose addresses its clients have, in order of preference, or `SERVICE`.
    """

    name: str
    uses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Deployment:
    """A cluster, and the machines of the application.

    Attributes:
        seeds: how many of the first nodes are seeds.
        victims: the nodes that fail, one after another. Behind one address that is all of them, because each client
            uses a random one. The first is the oldest member, and so a gateway.
        remote: the nodes of the site that goes offline.
        bandwidth: bytes per second between zones, all but the first of which are behind NAT. 0 is a fast, open network.
        spread: seconds for a write to reach all nodes.
        has_spare_host: whether a node can move to another address.
    """

    nodes: tuple[NodeSpec, ...]
    machines: tuple[MachineSpec, ...] = ()
    seeds: int = 3
    victims: tuple[str, ...] = ()
    remote: tuple[str, ...] = ()
    bandwidth: int = 0
    spread: float = SPREAD
    has_spare_host: bool = False


def _on_nodes(*names: str) -> tuple[MachineSpec, ...]:
    return tuple(MachineSpec(name, (name,)) for name in names)


FIVE_NODES = Deployment(
    (*(NodeSpec(f"n{number}") for number in range(4)), NodeSpec("n4", has_disk=False)), has_spare_host=True
)
"""The cluster for random faults."""

DEPLOYMENTS = {
    "service": Deployment(
        (NodeSpec("n0"), NodeSpec("n1"), NodeSpec("n2"), NodeSpec("worker", has_disk=False, is_voter=False)),
        (MachineSpec("pod", (SERVICE,)), *_on_nodes("worker")),
        victims=("n0", "n1", "n2"),
        remote=("worker",),
    ),
    "pair": Deployment(
        (NodeSpec("n0"), NodeSpec("n1")),
        (MachineSpec("n0", ("n1", "n0")), *_on_nodes("n1")),
        victims=("n1",),
        remote=("n1",),
    ),
    "zones": Deployment(
        tuple(NodeSpec(f"{zone}1", zone) for zone in "abc"),
        _on_nodes("a1", "c1"),
        victims=("c1",),
        remote=("c1",),
    ),
    "branches": Deployment(
        (
            *(NodeSpec(f"a{number}", "a") for number in (1, 2, 3)),
            *(NodeSpec(f"{zone}1", zone, is_voter=False) for zone in "bc"),
        ),
        _on_nodes("a1", "c1"),
        seeds=2,
        victims=("a2",),
        remote=("c1",),
        bandwidth=250_000,
        spread=20.0,  # an import fills the line for over 10 s
    ),
}
