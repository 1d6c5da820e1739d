"""5,000 instances on three real nodes stay listed through a rolling restart, a partition and a killed machine."""

import asyncio
import json
import random
import signal
from collections import Counter
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException

import pytest

from gossip_grpc.client import Check
from tests.support.networks import CLIENT_PORT, Cluster, eventually

pytestmark = pytest.mark.soak

NODES, SERVICES, EACH = ("n0", "n1", "n2"), 500, 10
GRACE = 30


def owner_of(number):
    return NODES[number % 3]


class Company:
    """Each service has instances at all three nodes: on their machines and elsewhere, with heartbeats and probes.

    Attributes:
        may_fail: the node whose instances a lookup may lack, if any.
    """

    def __init__(self, network, folder):
        self.hosts = {name: network.add() for name in NODES}
        self.nodes = Cluster(network, [host.peer_address for host in self.hosts.values()])
        self.folder, self.may_fail, self.lookups, self.missing = folder, "", Counter(), Counter()

    async def start(self, name):
        flags = f"--data-dir={self.folder / name}", f"--http-listen={self.hosts[name].address}:8500"
        await self.nodes.start(name, self.hosts[name], *flags, f"--initial-voters={','.join(NODES)}")

    async def register(self, numbers):
        for service in range(SERVICES):
            for number in numbers:
                host = self.hosts[owner_of(number)].address
                check = Check(heartbeat=3600, initial_status="passing")
                if number == 0:
                    check = Check(f"tcp://{host}:{CLIENT_PORT}", interval=10, timeout=10)
                await self.nodes.client(owner_of(number)).register_permanently(
                    f"s{service}",
                    EACH * service + number + 1,
                    address="203.0.113.1" if number % 2 else host,
                    id=f"s{service}-{number}",
                    check=check,
                )

    async def read(self, name, path):
        """Return a response of Consul's API; None unless it is a success."""

        def get():
            with suppress(OSError, HTTPException), closing(HTTPConnection(self.hosts[name].address, 8500, 30)) as link:
                link.request("GET", f"/v1/{path}")
                with link.getresponse() as response:
                    return json.load(response) if response.status == 200 else None

        return await asyncio.to_thread(get)

    async def look_up(self, name):
        while True:
            service, may_fail = f"s{random.randrange(SERVICES)}", self.may_fail
            found = await self.read(name, f"health/service/{service}?passing")
            self.lookups[found is not None] += 1
            for number in range(EACH) if found is not None else ():
                is_excused = may_fail and may_fail in (name, owner_of(number)) and name != owner_of(number)
                if not (is_excused or self.may_fail != may_fail):
                    self.missing[name, owner_of(number)] += all(
                        one["Service"]["ID"] != f"{service}-{number}" for one in found
                    )
            await asyncio.sleep(0.1)

    async def wait_for_failed(self, expected, names=NODES):
        """Wait until nodes list all instances, and this many of each node as failed."""
        found = {}

        async def is_shown():
            for name in names:
                found[name] = Counter(
                    [one.health != "healthy" and one.node_id async for one in self.nodes.client(name).instances()]
                )
            return all(
                one == Counter({False: SERVICES * EACH - sum(expected.values()), **expected}) for one in found.values()
            )

        await eventually(is_shown, lambda: str(found))


async def test_no_running_instance_is_missing_and_every_dead_one_is_shown(network, tmp_path):
    company = Company(network, tmp_path)
    nodes, hosts, of_n2 = company.nodes, company.hosts, SERVICES * (EACH // 3)
    try:
        await asyncio.gather(*map(company.start, NODES))
        await nodes.wait_converged()
        await asyncio.gather(*(company.register([number]) for number in range(EACH)))
        await company.wait_for_failed({})
        async with asyncio.TaskGroup() as group:
            lookups = [group.create_task(company.look_up(name)) for name in NODES]
            for name in NODES:
                nodes.processes[name].process.send_signal(signal.SIGINT)
                await nodes.wait_until_ended(name)
                await company.start(name)
                await company.wait_for_failed({})

            company.may_fail = "n2"
            network.split([hosts["n2"]], [hosts["n0"], hosts["n1"]])
            await asyncio.sleep(GRACE)
            await company.wait_for_failed({"n2": of_n2}, NODES[:2])
            network.heal()
            await company.wait_for_failed({})

            network.split([hosts["n2"]], [hosts["n0"], hosts["n1"]])  # a dead machine resets no connection
            await nodes.kill("n2")
            await asyncio.sleep(GRACE)
            await company.wait_for_failed({"n2": of_n2}, NODES[:2])
            critical = await company.read("n0", "health/state/critical")
            for task in lookups:
                task.cancel()
    finally:
        await nodes.close()
    print(f"{company.lookups[True]} lookups succeeded, and {company.lookups[False]} failed")  # noqa: T201  pytest -s
    assert (+company.missing, company.lookups[True] > 500) == ({}, True)
    assert Counter(one["Node"] for one in critical if one["CheckID"] == "serfHealth") == {"n2": 1}
