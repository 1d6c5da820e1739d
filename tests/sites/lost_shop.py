"""An office and a shop in this process, with instances at both, and a way to cut the link."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from gossip_grpc import Node
from tests.support.nodes import config, until
from tests.support.ports import closed_port
from tests.support.settling import wait_until_settled


@asynccontextmanager
async def open_office_and_shop() -> AsyncIterator[tuple[Node, Node]]:
    """The service `api` has an instance at each site, and `till` has two at the shop."""
    timing = {"profile": "wan", "heartbeat_interval": 0.2, "acceptable_pause": 2.0}
    async with Node(config("hub", zone="office", **timing)) as office:
        settings = config("shop-1", zone="shop", voter="off", join=(office.peer_address,), **timing)
        async with Node(settings) as shop:
            await shop.wait_ready()
            await until(lambda: [site.is_reached for site in office.engine.view.sites.describe_sites()] == [True])
            for node, service, port in ((office, "api", 1), (shop, "api", 2), (shop, "till", 3), (shop, "till", 4)):
                await node.renew(service, port, address="192.168.1.10", ttl=3_600)
            await wait_until_settled(office, shop)
            yield office, shop


def cut_link(office: Node, shop: Node) -> None:
    """Let both nodes find each other's port closed."""
    office.driver.redirect_peers({shop.peer_address: closed_port()})
    shop.driver.redirect_peers({office.peer_address: closed_port()})
