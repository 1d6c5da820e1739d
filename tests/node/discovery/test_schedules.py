"""Permanent registrations, maintenance and the union of tags converge after random partitions and restarts."""

import asyncio
import random
from contextlib import AsyncExitStack, suppress

from gossip_grpc import Node
from tests.node.copies.test_copies import cut_off, heal
from tests.support.nodes import agree, config, settle, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE

HOST = {"address": "192.0.2.7"}
PORTS, ROUNDS = range(1, 5), 6


class Model:
    """Applies random calls to nodes, and keeps what all of them must then list. No two calls of a round conflict."""

    def __init__(self, rng):
        self.rng = rng
        self.weights, self.in_maintenance, self.workers = {}, set(), {}

    async def change(self, nodes):
        for port in PORTS:
            node, weight = self.rng.choice(nodes), self.rng.randint(1, 1000)
            match self.rng.choice(["register", "register", "deregister", "keep"]):
                case "register":
                    await node.register_permanently("db", port, **HOST, weight=weight)
                    self.weights[port] = weight
                case "deregister":
                    await node.deregister("db", port, **HOST)
                    self.weights.pop(port, None)
            if self.rng.random() < 0.4:
                await self._switch_maintenance(self.rng.choice(nodes), port)
        for node in self.rng.sample(nodes, self.rng.randint(1, len(nodes))):
            if not await self.stop_worker(node):
                self.workers[node] = worker = AsyncExitStack()
                await worker.enter_async_context(node.register("web", 80, **HOST, tags=[f"at {node.config.node_id}"]))

    async def _switch_maintenance(self, node, port):
        if port in self.in_maintenance:
            await node.end_maintenance("db", port, **HOST)
        else:
            await node.start_maintenance("db", port, **HOST, reason="disk")
        self.in_maintenance ^= {port}

    async def stop_worker(self, node):
        if (worker := self.workers.pop(node, None)) is not None:
            await worker.aclose()
        return worker is not None

    def describe(self):
        healths = {port: "maintenance" if port in self.in_maintenance else "healthy" for port in self.weights}
        tags = sorted(f"at {node.config.node_id}" for node in self.workers)
        return [(port, weight, healths[port]) for port, weight in sorted(self.weights.items())], tags


async def describe(node):
    listed = [(one.port, one.weight, one.health) async for one in node.instances("db")]
    return listed, sorted(tag for one in await node.resolve("web") for tag in one.tags)


async def test_every_node_lists_what_the_calls_have_left(tmp_path):
    addresses, model = free_ports(3), Model(rng := random.Random(random.getrandbits(32)))
    nodes = [
        Node(config(name, peer_listen=address, join=tuple(addresses), data_dir=str(tmp_path / name)))
        for name, address in zip("abc", addresses, strict=True)
    ]
    async with AsyncExitStack() as stack:
        runs = {node: await stack.enter_async_context(AsyncExitStack()) for node in nodes}
        for node in nodes:
            await runs[node].enter_async_context(node)
            stack.push_async_callback(model.stop_worker, node)
        await settle(*nodes)
        for _ in range(ROUNDS):
            victim, *others = rng.sample(nodes, 3)
            if (fault := rng.choice(["none", "short partition", "partition", "restart"])) == "restart":
                await model.stop_worker(victim)
                await runs[victim].aclose()
            elif fault != "none":
                await cut_off(victim, *others)
                await until(
                    lambda fault=fault, node=victim: fault != "partition" or not node.engine.sync_state.has_majority
                )
            await model.change(others if fault == "restart" else nodes)
            if fault == "restart":
                await runs[victim].enter_async_context(victim)
            heal(*nodes)
            await settle(*nodes)
            with suppress(TimeoutError):
                async with asyncio.timeout(DEADLINE):
                    while [await describe(node) for node in nodes] != [model.describe()] * 3:  # noqa: ASYNC110  no event
                        await asyncio.sleep(0.1)
            await agree(*nodes)
            assert [await describe(node) for node in nodes] == [model.describe()] * 3, fault
