"""The example service in Rust, which has its own failover loop. `make test-rust` runs this file."""

import asyncio
import contextlib
import ipaddress
import os
import signal
import subprocess

import pytest

from gossip_grpc import testing
from tests.stock_clients.service_address import ServiceAddress
from tests.stock_clients.shops import build_example, check_shop, visit_shop
from tests.support.networks import CLIENT_PORT, Cluster, eventually
from tests.support.nodes import read_into, until
from tests.support.processes import DEADLINE


def test_the_manuals_first_program_reads_its_write():
    directory = build_example("rust")
    with testing.cluster(1) as [node]:
        arguments = ["target/debug/examples/minimal", node.client_address]
        assert subprocess.check_output(arguments, cwd=directory, text=True, timeout=DEADLINE) == "hello\n"


async def test_the_shop_serves_with_a_token_and_fails_fast_in_an_outage(cluster_key):
    await check_shop("rust", cluster_key, "--respond", "version")


class Deployment:
    """Three nodes with a cluster key behind one address, as the chart installs them, and the shop."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.service = ServiceAddress(nodes.hosts)
        self.addresses = set()
        self.visits = 0

    async def visit_shops(self):
        self.visits += len(self.addresses)
        return await asyncio.gather(*(asyncio.to_thread(visit_shop, address) for address in self.addresses))

    async def wait_for_visits(self, name):
        """Wait until a node has counted each visit exactly once."""
        await wait_for(lambda: self.nodes.client(name).counter.get("visits"), self.visits)

    async def wait_for_connections(self, count):
        await until(lambda: all(self.service.connections[address] >= count for address in self.addresses))

    async def check_shops(self, name):
        """Wait until every shop is registered at a node, answers its queries, and follows its data."""
        client, banner = self.nodes.client(name), f"after {self.visits} visits"

        async def read_registrations():
            return {instance.address: instance.node_id for instance in await client.resolve("shop")}

        async def collect_answers():
            return [answer.payload for answer in await client.query.ask("version", nodes=[name])]

        await wait_for(read_registrations, dict.fromkeys(self.addresses, name))
        await wait_for(collect_answers, ["rust"])
        await client.kv.put("flags/banner", banner)
        await wait_for(self.visit_shops, [(banner, self.addresses)])
        await client.kv.delete("flags/banner")
        await wait_for(self.visit_shops, [("", self.addresses)])

    @contextlib.asynccontextmanager
    async def expect_move(self, source, target):
        """Expect the shops to move, and to stay in lookups. Their first attempt leads to the old node again."""
        self.service.route(source, target)
        lists = []
        watch = asyncio.create_task(read_into(lists, self.nodes.client(target).watch_service("shop")))
        await until(lambda: lists)
        yield
        await self.check_shops(target)
        watch.cancel()
        for instances in lists:
            assert {instance.address for instance in instances} == self.addresses


async def wait_for(read, expected):
    found = None

    async def has_arrived():
        nonlocal found
        found = await read()
        return found == expected

    await eventually(has_arrived, lambda: f"expected {expected}, found {found}")


@pytest.fixture
async def deployment(network, cluster_key):
    directory = build_example("rust")
    hosts = {name: network.add() for name in "abc"}
    nodes = Cluster(network, [host.peer_address for host in hosts.values()], str(cluster_key))
    made = Deployment(nodes)
    own_address = str(ipaddress.ip_address(network.hub_address) - 1)
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(await asyncio.start_server(made.service.forward, own_address, CLIENT_PORT))
        stack.push_async_callback(nodes.close)
        await asyncio.gather(*(nodes.start(name, host) for name, host in hosts.items()))
        await nodes.wait_converged()
        made.service.route("a")
        env = os.environ | {"GOSSIP_ADDRESS": f"{own_address}:{CLIENT_PORT}", "TLS_DIR": str(cluster_key.parent)}
        host = network.add()
        made.addresses.add(host.address)
        shop = await asyncio.create_subprocess_exec(
            *host.command(), "target/debug/shop", cwd=directory, env=env | {"POD_IP": host.address}
        )
        stack.push_async_callback(shop.wait)
        stack.callback(shop.kill)
        await made.check_shops("a")
        yield made


async def test_shops_survive_an_isolated_a_hung_and_a_killed_node(deployment, network):
    nodes = deployment.nodes

    async with deployment.expect_move("a", "b"):
        network.split([nodes.hosts["a"]], [nodes.hosts["b"], nodes.hosts["c"]])
        await deployment.visit_shops()
    network.heal()
    await nodes.wait_converged()

    async with deployment.expect_move("b", "c"):
        deployment.service.route("b", "b", "c")  # the old channel reconnects too
        nodes.processes["b"].process.send_signal(signal.SIGSTOP)
        await deployment.visit_shops()
    nodes.processes["b"].process.send_signal(signal.SIGCONT)
    await nodes.wait_converged()

    async with deployment.expect_move("c", "a"):
        # The node counts a visit of each shop, and dies before they learn that.
        deployment.service.drops_responses = True
        visits = asyncio.create_task(deployment.visit_shops())
        await asyncio.sleep(0)
        await deployment.wait_for_visits("a")
        await nodes.kill("c")
        deployment.service.drops_responses = False
        await visits
    await deployment.wait_for_visits("a")


async def test_shops_replace_aging_connections_and_work_when_no_node_is_in_sync(deployment):
    nodes = deployment.nodes
    await nodes.start("aging", env={"GOSSIP_MAX_CONNECTION_AGE": "30s"})
    await nodes.wait_converged()

    async with deployment.expect_move("a", "aging"):
        await nodes.stop("a")
    async with deployment.expect_move("aging", "b"):
        deployment.service.route("b")
        await deployment.wait_for_connections(1)
    await deployment.wait_for_visits("b")

    async with deployment.expect_move("b", "b"):
        await asyncio.gather(nodes.kill("aging"), nodes.kill("c"))
        await deployment.wait_for_connections(2)
    await deployment.wait_for_visits("b")
