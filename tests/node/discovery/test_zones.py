"""An application states its own zone, whichever node it reaches."""

from copy import copy

import pytest

from gossip_grpc import AsyncClient, InvalidArgumentError, Node
from tests.cli.test_service import command
from tests.node.discovery.test_dns import ask, query
from tests.support.nodes import config
from tests.support.processes import DEADLINE


async def test_instances_and_callers_have_their_own_zones(monkeypatch, tmp_path):
    settings = config(zone="north", dns_listen="127.0.0.1:0", data_dir=str(tmp_path))
    async with Node(settings) as node:
        await node.renew("web", 1, ttl=3600)
        monkeypatch.setenv("GOSSIP_ZONE", "east")
        await command(node, "register", "web", "2", "--ttl", "1h")
        async with (
            AsyncClient.from_env(address=node.client_address) as east,
            AsyncClient(node.client_address, zone="West") as west,
            west.register("web", 3),
        ):
            for client, expected in ((east, [2, 1, 3]), (west, [3, 1, 2])):
                assert [one.port for one in await client.resolve("web")] == expected
                async with client.watch_service("web") as watch:
                    assert [one.port for one in await watch.read(DEADLINE)] == expected
            for name, nearest in (("web.service", 1), ("web.service.west.zone", 3), ("_web._tcp.service.east.zone", 2)):
                records = (await ask(node, query(f"{name}.gossip", "SRV"))).rr
                assert (len(records), [one.rdata.port for one in records if not one.rdata.priority]) == (3, [nearest])
    async with Node(config(zone="south", data_dir=str(tmp_path))) as node:
        assert [one.zone async for one in node.instances()][:2] == ["south", "east"]


async def test_an_invalid_zone_is_rejected(node):
    async with AsyncClient(node.client_address, zone="a\nb") as client:
        for call in (client.renew("web", 1), client.resolve("web")):
            with pytest.raises(InvalidArgumentError, match="zone is 'a"):
                await call


async def test_a_copied_client_keeps_its_zone(node):
    async with AsyncClient(node.client_address, zone="east") as client, copy(client) as copied:
        assert (await copied.renew("web", 1)).zone == "east"
