"""A node whose list names other voters."""

from gossip_grpc import Node
from tests.support.nodes import config, until
from tests.support.ports import closed_port


async def test_a_node_that_lists_other_voters_waits_for_them_without_seeds():
    voters = {"initial_voters": ("a", "b", "c")}
    async with (
        Node(config("a", peer_listen=closed_port(), **voters)) as first,
        Node(config("b", first, **voters)) as second,
    ):
        await until(lambda: "b" in first.engine.lifecycle.joining.met_voters)
        assert "waits for c" in (await first.status()).not_ready_reason
        async with Node(config("c", first, **voters)) as third:
            await until(lambda: all(node.engine.conditions.rules.has_vote() for node in (first, second, third)))
