"""The instances of a lost site are hidden from lookups, but an overview counts them."""

import json

import pytest

from tests.cli.test_service import command
from tests.sites.lost_shop import cut_link, open_office_and_shop
from tests.support.nodes import until


async def list_health(node, service=None, **options):
    return [(one.service, one.port, one.health) async for one in node.instances(service, **options)]


@pytest.mark.long
async def test_the_instances_of_a_lost_site_count_as_unreachable_until_they_move():
    async with open_office_and_shop() as (office, shop):
        assert await list_health(office, include_unreachable=True) == await list_health(office)
        cut_link(office, shop)
        await until(lambda: len(list(office.registry.catalog.iter_instances())) == 1)
        assert await list_health(office) == [("api", 1, "healthy")]
        tills = [("till", 3, "unreachable"), ("till", 4, "unreachable")]
        assert await list_health(office, page_size=1, include_unreachable=True) == [
            ("api", 1, "healthy"),
            ("api", 2, "unreachable"),
            *tills,
        ]
        assert await list_health(office, "till", include_unreachable=True) == tills
        rows = [" ".join(line.split()) for line in (await command(office, "overview")).stdout.splitlines()[1:]]
        assert rows[0].startswith("till unreachable 0 of 2 healthy, 2 unreachable 192.168.1.10:3: its site shop is")
        assert rows[1].startswith("api unreachable 1 of 2 healthy, 1 unreachable")
        assert json.loads((await command(office, "overview", "--output", "json")).stdout)[0]["unreachable"] == 2
        await office.renew("till", 3, address="192.168.1.10")
        assert await list_health(office, "till", include_unreachable=True) == [("till", 3, "healthy"), tills[1]]
