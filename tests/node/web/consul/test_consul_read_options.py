"""The order that Consul's resolvers ask for with every read of the catalog."""

from gossip_grpc import Node
from tests.node.web.consul.calls import Reply, block, get, register, wait_for
from tests.support.nodes import agree, config


def list_ports(reply: Reply) -> list[int]:
    return [one.get("ServicePort") or one["Service"]["Port"] for one in reply.document]


async def test_near_lists_a_nodes_instances_and_then_its_zone_under_one_index() -> None:
    async with (
        Node(config("a", zone="east")) as a,
        Node(config("b", a, zone="west")) as b,
        Node(config("c", a, zone="west")) as c,
    ):
        for port, node in enumerate((a, b, c), 1):
            await node.wait_ready()
            await register(node, port=port)
        await agree(a, b, c)
        for node in (a, b, c):
            await wait_for(node, "catalog/services")
        for path in ("health/service/web", "catalog/service/web"):
            asked = (a, "_agent"), (b, "_agent"), (c, "_agent"), (a, "c"), (a, "unknown")
            replies = [await get(node, f"{path}?near={near}") for node, near in asked]
            assert list(map(list_ports, replies)) == [[1, 2, 3], [2, 3, 1], [3, 2, 1], [3, 2, 1], [1, 2, 3]]
            assert len({reply.version for reply in replies}) == 1
        waiting = await block(c, f"{path}?near=_agent&", replies[0])
        await register(c, port=4, ID="web-2")
        assert list_ports(await waiting) == [3, 4, 2, 1]
