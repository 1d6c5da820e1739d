"""A deploy meets node restarts, behind one address. Real nodes; the checker compares every lookup with the truth.

`REGISTRY_SEEDS=1,2,3` runs other schedules. The file uses only the public API, so it also runs against a release.
"""

import asyncio
import contextlib
import itertools
import math
import os
import random
import shutil
import time
from collections import Counter
from dataclasses import dataclass, field

import pytest

from gossip_grpc import AsyncClient, GossipError, Session
from tests.support.ports import free_ports, stop_listening
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.timing import CALL_TIMEOUT

REMOTE = "192.0.2.1"
"""The instances seem to run on another machine. They have no checks, so nothing connects to it."""

SLACK = 5.0
"""Seconds for a change to reach all consumers on a loaded machine."""

REREGISTRATION_PERIOD, FAILOVER_GRACE = 10.0, 30.0
"""The times of docs/discovery.md."""


class Service:
    """A TCP address that passes each connection to a random node that accepts it, while `is_open`."""

    def __init__(self, backends, rng):
        self.backends, self.rng, self.is_open = backends, rng, True
        [self.address] = free_ports(1)
        self._connections = []

    @contextlib.asynccontextmanager
    async def serve(self):
        server = await asyncio.start_server(self._forward, *self.address.split(":"))
        try:
            yield
        finally:
            await stop_listening(server)
            for connection in self._connections:  # or their warnings fail a later test
                connection.abort()

    async def _forward(self, from_client, to_client):
        self._connections.append(to_client.transport)
        with contextlib.closing(to_client):
            for backend in self.rng.sample(self.backends, len(self.backends)) if self.is_open else ():
                with contextlib.suppress(OSError):
                    from_node, to_node = await asyncio.open_connection(*backend.split(":"))
                    await asyncio.gather(self._copy(from_client, to_node), self._copy(from_node, to_client))
                    return

    async def _copy(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)


@dataclass
class Server:
    """An instance, and when it ran. One without workers is registered with a TTL."""

    port: int
    workers: list = field(default_factory=list)
    last_renewal: Session | None = None
    started: float = math.inf
    stopping: float = math.inf
    stopped: float = math.inf


class Workload:
    def __init__(self, seed, directory):
        self.rng, self.directory = random.Random(seed), directory
        self.peers, self.addresses = free_ports(3), free_ports(3)
        self.for_servers, self.for_consumers = Service(self.addresses, self.rng), Service(self.addresses, self.rng)
        self.nodes, self.servers, self.ports = {}, [], itertools.count(1)
        self.faults, self.outages, self.lookups = [], [], []

    # Nodes

    async def start_node(self, index):
        flags = ["--node-id", f"n{index}", "--data-dir", str(self.directory / str(index))]
        flags += ["--peer-listen", self.peers[index], "--client-listen", self.addresses[index]]
        self.nodes[index] = await NodeProcess.start(*flags, "--join", ",".join(self.peers), listen=False)
        await self.nodes[index].wait_for_log("ready")

    async def stop_node(self, index, *, kill):
        self.faults.append(time.monotonic())
        node = self.nodes.pop(index)
        node.kill() if kill else node.terminate()
        await node.wait()

    async def restart_all(self, *, lose_disks):
        """The consumers are back two seconds before the instances."""
        began, self.for_servers.is_open = time.monotonic(), False
        await asyncio.gather(*(self.stop_node(index, kill=True) for index in range(3)))
        if lose_disks:
            shutil.rmtree(self.directory)
        await asyncio.gather(*map(self.start_node, range(3)))
        await asyncio.sleep(2)
        self.for_servers.is_open = True
        await self.wait_for_workers()
        await asyncio.gather(*(self.renew(one) for one in self.running() if not one.workers))
        self.outages.append((began, time.monotonic()))

    # Instances

    def running(self):
        return [one for one in self.servers if one.stopping == math.inf]

    def connect(self, *, sessions=False):
        return AsyncClient(self.for_servers.address, sessions=sessions, timeout=CALL_TIMEOUT)

    async def renew(self, server):
        async with self.connect(sessions=True) as client:
            await client.renew("web", server.port, address=REMOTE, ttl=3600)
            server.last_renewal = client.session

    async def add_worker(self, server):
        client = self.connect()
        registration = client.register("web", server.port, address=REMOTE)
        server.workers.append((client, registration))
        await registration.start()

    async def stop_worker(self, worker, seconds):
        client, registration = worker
        await registration.drain(seconds)
        await registration.close()
        await client.close()

    async def start_server(self, workers):
        self.servers.append(server := Server(next(self.ports)))
        await (asyncio.gather(*(self.add_worker(server) for _ in range(workers))) if workers else self.renew(server))
        server.started = time.monotonic()

    async def stop_server(self, server):
        server.stopping = time.monotonic()
        if server.workers:
            await asyncio.gather(*(self.stop_worker(worker, 0.2) for worker in server.workers))
        else:
            async with self.connect(sessions=True) as client:
                # A node removes only the renewals that have reached it. A lookup waits longer for them than a removal.
                client.adopt(server.last_renewal)
                await client.resolve("web")
                assert await client.deregister("web", server.port, address=REMOTE)
        server.stopped = time.monotonic()

    async def refresh_server(self, server):
        """Recycle a worker, or renew at any node."""
        if server.workers:
            await self.add_worker(server)
            await self.stop_worker(server.workers.pop(0), 0.5)
        else:
            await self.renew(server)

    async def wait_for_workers(self):
        while any(held.problem for one in self.running() for _, held in one.workers):  # noqa: ASYNC110  no event
            await asyncio.sleep(0.05)

    async def deploy(self):
        """Replace the oldest server with workers and the oldest with a TTL, and refresh the others."""
        await self.wait_for_workers()
        running = self.running()
        old = [next(one for one in running if bool(one.workers) is kind) for kind in (True, False)]
        await asyncio.gather(
            *map(self.stop_server, old), *(self.refresh_server(one) for one in running if one not in old)
        )
        await self.start_server(self.rng.randint(1, 3))
        await self.start_server(0)

    # Consumers

    def record(self, consumer, asked, found):
        self.lookups.append((consumer, asked, time.monotonic(), {one.port for one in found}))

    async def follow_watch(self):
        """Record each list, and keep recording it for as long as it is the latest."""
        async with AsyncClient(self.for_consumers.address, sessions=False) as client:
            watch = client.watch_service("web")
            found = await watch.read()
            while True:
                self.record("watch", time.monotonic(), found)
                with contextlib.suppress(TimeoutError):
                    found = await watch.read(0.2)

    async def poll_node(self, address):
        async with AsyncClient(address, sessions=False, timeout=1) as client:
            while True:
                with contextlib.suppress(GossipError):
                    asked, found = time.monotonic(), await client.resolve("web")
                    if found.sync.status == "in_sync":
                        self.record("resolve", asked, found)
                await asyncio.sleep(0.1)

    # The checker

    def find_violations(self):
        found = Counter()
        for (consumer, asked, answered, ports), server in itertools.product(self.lookups, self.servers):
            # A single lookup has no earlier list to fall back on.
            is_excused = consumer == "resolve" and any(begin < answered < end + SLACK for begin, end in self.outages)
            if server.port not in ports and server.started + SLACK < asked and answered < server.stopping:
                found[f"{consumer} lacks the running instance {server.port}"] += not is_excused
            if server.port in ports and asked > self.removal_deadline(server, consumer):
                found[f"{consumer} has the stopped instance {server.port}"] += 1
        return +found

    def removal_deadline(self, server, consumer):
        """A node that fails just as an instance stops may take the removal with it, and a watch may miss it."""
        if any(0 < fault - server.stopped < 1 for fault in self.faults):
            return server.stopped + FAILOVER_GRACE + REREGISTRATION_PERIOD + 3 * SLACK
        has_reconnected = any(abs(fault - server.stopped) < SLACK for fault in self.faults)
        return server.stopped + SLACK + (REREGISTRATION_PERIOD if consumer == "watch" and has_reconnected else 0)

    async def run(self):
        await asyncio.gather(*map(self.start_node, range(3)))
        for workers in (1, 2, 3, 2, 0, 0, 0, 0):
            await self.start_server(workers)
        async with asyncio.TaskGroup() as group:
            consumers = [group.create_task(one) for one in (self.follow_watch(), *map(self.poll_node, self.addresses))]
            await asyncio.sleep(SLACK)
            for index in self.rng.sample(range(3), 3):
                await self.stop_node(index, kill=self.rng.random() < 0.5)
                await asyncio.gather(*(self.renew(one) for one in self.running() if not one.workers))
                await self.deploy()
                await self.start_node(index)
                await asyncio.sleep(2)
            for lose_disks in (False, True):
                await asyncio.sleep(SLACK)
                await self.restart_all(lose_disks=lose_disks)
                await self.deploy()
            await asyncio.sleep(REREGISTRATION_PERIOD + SLACK + 1)
            for consumer in consumers:
                consumer.cancel()


@pytest.mark.long
@pytest.mark.parametrize("seed", os.environ.get("REGISTRY_SEEDS", "1").split(","))
async def test_running_instances_are_listed_and_stopped_ones_are_not(seed, tmp_path):
    workload = Workload(seed, tmp_path / "nodes")
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(2 * DEADLINE):
        for service in (workload.for_servers, workload.for_consumers):
            await stack.enter_async_context(service.serve())
        try:
            await workload.run()
        finally:
            await asyncio.gather(*(node.close() for node in workload.nodes.values()))
            for client, registration in (worker for one in workload.servers for worker in one.workers):
                await registration.close()
                await client.close()
    assert Counter(consumer for consumer, *_ in workload.lookups).keys() == {"watch", "resolve"}
    assert not workload.find_violations(), "\n".join(
        f"{count} x {what}" for what, count in workload.find_violations().items()
    )
