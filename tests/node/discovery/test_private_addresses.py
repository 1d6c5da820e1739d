"""A private address belongs to its site."""

import json
from contextlib import AsyncExitStack

import pytest

from gossip_grpc import Node
from tests.node.discovery.test_consumers import ask_dns, ask_http, query
from tests.node.discovery.test_dns import data
from tests.support.nodes import agree, config, until
from tests.support.ports import closed_port


@pytest.fixture
async def sites():
    """An office, and two shops that it cannot dial, and that cannot dial each other."""
    settings = {"profile": "wan", "dns_listen": "127.0.0.1:0"}
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node(config("hub", zone="office", **settings)))]
        for name in "b", "c":
            hidden = {"zone": name, "voter": "off", "advertise": closed_port(), **settings}
            nodes.append(await stack.enter_async_context(Node(config(name, nodes[0], **hidden))))
        await until(lambda: all(node.engine.view.membership.topology.may_have_path("hub") for node in nodes))
        await agree(*nodes)
        yield nodes


@pytest.mark.long
@pytest.mark.parametrize("address", ["192.168.1.10", "fd00::1"])
async def test_two_shops_with_one_address_are_listed_twice_and_resolve_only_their_own(sites, address):
    office, b, c = sites
    for shop in b, c:
        await shop.renew("till", 80, address=address, ttl=3600, tags=[shop.config.zone])
    await agree(*sites)
    listed = [(one.node_id, one.is_foreign) async for one in office.instances(page_size=1)]
    assert sorted(listed) == [("b", True), ("c", True)]
    assert [(one.node_id, one.is_foreign) async for one in b.instances(page_size=1)] == [("b", False), ("c", True)]
    assert [[one.tags for one in await node.resolve("till")] for node in sites] == [[], [("b",)], [("c",)]]
    await b.deregister("till", 80, address=address, scope="node")
    assert (await b.resolve("till"), data(await ask_dns(b, query("till.service.gossip", "SRV")))) == ([], [])
    response = await ask_http(b.http_address, "/sd/prometheus")
    assert response.status == 503 or json.loads(response.text) == []  # 503 while the cluster is new


@pytest.mark.long
async def test_a_shop_resolves_the_office_that_it_dials_and_all_resolve_a_public_address(sites):
    office, b, _ = sites
    await office.renew("api", 1, address="10.0.0.1", ttl=3600), await b.renew("api", 2, address="1.1.1.1", ttl=3600)
    await agree(*sites)
    assert [sorted(one.port for one in await node.resolve("api")) for node in sites] == [[1, 2]] * 3


async def test_a_shop_neither_ends_nor_hides_nor_tags_the_same_address_of_another(sites):
    async def describe():
        await agree(*sites)
        return [[(one.tags, one.weight) for one in await node.resolve("till")] for node in (b, c)]

    (_, b, c), till = sites, {"service": "till", "port": 80, "address": "192.168.1.10"}
    await b.register_permanently(**till, tags=["b"], id="till", weight=1)
    await agree(*sites)
    await c.register_permanently(**till, tags=["c"], id="till", weight=2)
    assert await describe() == [[(("b",), 1)], [(("c",), 2)]]
    await b.start_maintenance(**till, reason="paper")
    assert await describe() == [[], [(("c",), 2)]]
    assert not await c.end_maintenance(**till)
    await b.end_maintenance(**till)
    await c.deregister(**till)
    assert await describe() == [[(("b",), 1)], []]
