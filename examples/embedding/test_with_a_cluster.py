"""A test of a program that uses a cluster. Run it with pytest."""

from gossip_grpc import Client
from gossip_grpc.testing import cluster


def test_every_node_knows_the_colour() -> None:
    with cluster(3) as nodes, Client(nodes[0].client_address) as one, Client(nodes[2].client_address) as other:
        one.kv.put("colour", "blue")
        other.adopt(one.session)  # the next read waits for this write
        assert other.kv.get("colour").value == "blue"
