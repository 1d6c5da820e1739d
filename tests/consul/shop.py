"""A shop that was set up on real Consul moves in with `kv load` and a changed address, and outlives a node."""

import asyncio
import json
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial

from click.testing import CliRunner

from bench.peers.consul import consul, wait_until_served
from gossip_grpc.cli.root import root
from tests.consul.tools import Tools, expect, fetch, list_responses
from tests.support.processes import cluster

SERVICES = ("web", "cart")


class Shop:
    """Traefik, Prometheus and consul-template at the first agent, and an instance of each service at every agent."""

    async def open(self, tools: Tools, agents: list[str]) -> None:
        self.traefik = await tools.start_traefik(agents[0])
        self.read_targets = await tools.start_prometheus(agents[0])
        self.read_file = await tools.start_template("web", agents[0])
        self.ports = {
            name: [await tools.start_service(name, agent, is_python=name == "cart") for agent in agents]
            for name in SERVICES
        }

    async def expect_state(self, banner: str) -> None:
        """Wait until every tool has exactly the instances in `ports`, and each of those has the banner."""
        for name, ports in self.ports.items():
            await expect(partial(list_responses, self.traefik, name), {f"{port} {banner}" for port in ports})
        await expect(self.read_targets, {port for ports in self.ports.values() for port in ports})
        await expect(self.read_file, (set(self.ports["web"]), banner))

    async def keep_buying(self, statuses: Counter[int]) -> None:
        while True:
            for name in SERVICES:
                statuses[(await asyncio.to_thread(fetch, self.traefik, "/", host=f"{name}.test"))[0]] += 1
            await asyncio.sleep(0.02)


async def test_a_shop_moves_in_and_serves_through_the_kill_of_a_node(tmp_path, tools):
    shop = Shop()
    async with consul(3) as old, AsyncExitStack() as stack:
        old_tools = Tools(tmp_path, stack)
        assert (await tools.run_consul("kv", "put", "-flags=7", "shop/banner", "sale", agent=old.address))[0] == 0
        await shop.open(old_tools, list(old.all_addresses))
        await shop.expect_state("sale")
        _, exported = await tools.run_consul("kv", "export", agent=old.address)

    flags = "--initial-voters=n0,n1,n2", "--http-listen=127.0.0.1:0"
    async with cluster(3, *flags) as nodes:
        async with nodes[0].client() as client:
            deciding = (await client.status()).deciding_member
        agents = {(await node.wait_for_log("node started"))["http_address"]: node for node in nodes}
        # The worst node to lose decides the site's writes and linearizable reads.
        *spared, lost = sorted(agents, key=lambda agent: f"n{nodes.index(agents[agent])}" == deciding)
        load = "kv", "load", "-", "--format", "consul", "--address", nodes[0].client_address
        loaded = await asyncio.to_thread(CliRunner().invoke, root, load, exported)
        assert loaded.exit_code == 0, loaded.output
        await shop.open(tools, [*spared, lost])
        await shop.expect_state("sale")
        assert json.loads((await tools.run_consul("kv", "export", agent=lost))[1]) == json.loads(exported)
        assert (await tools.run_consul("members", agent=lost))[1].count("alive") == 3

        statuses = Counter()
        buying = asyncio.create_task(shop.keep_buying(statuses))
        await expect(lambda: statuses.total() > 20, True)
        agents[lost].kill()
        for ports in shop.ports.values():  # as in Consul, an instance goes with its agent
            ports.pop()
        await wait_until_served(spared[0], "kv/shop/banner")
        assert (await tools.run_consul("kv", "put", "shop/banner", "open", agent=spared[1]))[0] == 0
        await shop.expect_state("open")
        buying.cancel()
        assert statuses.keys() == {200}, statuses
