"""An office and a branch give the same results whether their nodes are stopped cleanly or killed."""

import asyncio
import time

import pytest

from gossip_grpc.errors import GossipError, Reason
from tests.support.networks import Cluster, eventually

pytestmark = pytest.mark.soak

SITES = ("office", "branch")

SESSION_TTL = 45.0
"""Seconds that a session lasts without a touch, which is enough for a restart without a seed."""

EARLY_PURGE = 65.0
"""Seconds after which a node that misses no member has purged its expired keys, and most of its tombstones."""

EXPECTED = {
    "session": ["ann", "ann"],
    "offer": [None, None],
    "carts": [0, 0],
    "visits": [1, 1],
    "token has risen": True,
    "other hold has lasted": True,
}


class Company:
    """Two sites of one node each, which decides its own locks."""

    def __init__(self, network, folder, ending):
        self.hosts = {site: network.add() for site in SITES}
        self.nodes = Cluster(network, [self.hosts["office"].peer_address])
        self.network, self.folder = network, folder
        self.end = getattr(self.nodes, ending)

    async def start(self, site):
        flags = ["--profile", "wan", "--zone", site, "--data-dir", str(self.folder / site)]
        flags += ["--initial-voters", site, "--conditional-prefixes", f"{site}/"]
        flags += ["--voter", "off"] if site == "branch" else []
        await self.nodes.start(site, self.hosts[site], *flags, env={"GOSSIP_MAX_RECORDS": "10000"})
        await eventually(lambda: self.is_ready(site), lambda: f"{site} is not ready")

    async def is_ready(self, site):
        return (await self.nodes.client(site).status(timeout=5)).ready

    async def take_token(self, site):
        async with self.nodes.client(site).lock(f"{site}/job") as hold:
            return hold.token

    async def read_everywhere(self, read):
        return [await read(self.nodes.client(site)) for site in SITES]

    async def restart_and_write(self, site, partition):
        """Return what the clients see afterwards. `partition` begins "before" or "after" the stop, or "never"."""
        [other], name = set(SITES) - {site}, f"{site}-{partition}"
        there, expiry = self.nodes.client(other), time.monotonic() + SESSION_TTL
        await there.kv.put(f"{name}/session", "ann", ttl=SESSION_TTL)
        await there.kv.put(f"{name}/offer", "first")
        token = await self.take_token(site)
        await there.wait_for_copies()
        async with there.lock(f"{other}/leader") as hold:
            if partition == "before":
                self.network.cut(*self.hosts.values())
            await self.end(site)
            if partition == "after":
                self.network.cut(*self.hosts.values())
            await self.start(site)
            here = self.nodes.client(site)
            assert await here.kv.touch(f"{name}/session", 3_600), "the restart took longer than the TTL"
            await here.kv.put(f"{name}/offer", "second")
            await there.kv.delete(f"{name}/offer")
            await there.kv.put_many(carts := {f"{name}/carts/{number}": "" for number in range(300)})
            await asyncio.gather(*map(there.kv.delete, carts))
            for client in here, there:  # a retry at the other site
                await client.counter.add(f"{name}/visits", 1, request_id=name)
            has_risen = await self.take_token(site) > token
            if partition == "after":
                await asyncio.sleep(expiry + EARLY_PURGE - time.monotonic())  # the outage itself
            self.network.heal()
            await self.nodes.wait_converged()
            has_lasted = await self.is_held(other) and hold.is_held
        return await self.read_results(name) | {"token has risen": has_risen, "other hold has lasted": has_lasted}

    async def is_held(self, site):
        try:
            async with self.nodes.client(site).lock(f"{site}/leader", wait=0):
                return False
        except GossipError as error:
            return error.reason == Reason.LOCK_HELD

    async def read_results(self, name):
        async def read_value(client, key):
            return getattr(await client.kv.get(f"{name}/{key}", default=None), "value", None)

        async def count_carts(client):
            return len([entry async for entry in client.kv.list(f"{name}/carts/")])

        return {
            "session": await self.read_everywhere(lambda client: read_value(client, "session")),
            "offer": await self.read_everywhere(lambda client: read_value(client, "offer")),
            "carts": await self.read_everywhere(count_carts),
            "visits": await self.read_everywhere(lambda client: client.counter.get(f"{name}/visits")),
        }


@pytest.mark.parametrize("ending", ["stop", "kill"])
@pytest.mark.parametrize("site", SITES)
async def test_no_result_depends_on_how_a_node_has_ended(network, tmp_path, site, ending):
    company = Company(network, tmp_path, ending)
    # An earlier outage would keep the tombstones for ten minutes, so the one that shows early purges comes first.
    partitions = "after", "before", "never"
    try:
        for name in SITES:
            await company.start(name)
        await company.nodes.wait_converged()
        found = {partition: await company.restart_and_write(site, partition) for partition in partitions}
    finally:
        await company.nodes.close()
    assert found == dict.fromkeys(partitions, EXPECTED)
