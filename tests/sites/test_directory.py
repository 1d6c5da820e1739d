"""A head office and two branches behind NAT replicate a directory over links that keep failing."""

import asyncio
import itertools
import random

import pytest

from gossip_grpc.client.results import MemberStatus
from tests.sites.offices import open_offices
from tests.support.networks import eventually

NODES = ("a1", "a2", "b1", "b2", "c1")

FAULTS = (("ab", 2), ("ac", None), ("ab", 1))
"""The line that fails next, and for how many seconds. None is until the head office declares the branch dead."""


async def edit_directory(client, name, expected, stop):
    """Add, change and delete this node's own users and printers, and record what must remain."""
    rng = random.Random(name)
    for number in itertools.count():
        key = f"directory/{rng.choice(['users', 'printers'])}/{name}-{rng.randrange(20)}"
        if key in expected and rng.random() < 0.4:
            await client.kv.delete(key)
            del expected[key]
        else:
            expected[key] = f"room {number}"
            await client.kv.put(key, expected[key])
        if stop.is_set():
            return
        await asyncio.sleep(0.1)


async def read_directory(client):
    return {entry.key: entry.value async for entry in client.kv.list("directory/")}


@pytest.mark.long
async def test_a_head_office_and_two_branches_behind_nat_end_equal(network):
    async with open_offices(network, NODES) as offices:
        offices.set_lines("ab", "ac", bandwidth=250_000, loss=0.01)
        offices.put_behind_nat("bc")
        nodes = offices.nodes
        await offices.start(NODES)
        await nodes.wait_converged()
        clients = {name: nodes.client(name) for name in NODES}
        await clients["a1"].kv.put_many({f"directory/printers/old-{site}": "hall" for site in "abc"})
        await nodes.wait_converged()
        assert offices.count_deaths() == 0

        expected, stop = {}, asyncio.Event()
        async with asyncio.TaskGroup() as editors:
            for name, client in clients.items():
                editors.create_task(edit_directory(client, name, expected, stop))
            for pair, seconds in FAULTS:
                offices.set_lines(pair, loss=1)
                branch = clients[f"{pair[1]}1"]
                await branch.kv.delete(f"directory/printers/old-{pair[1]}")  # a record of the head office
                await clients["a2"].kv.put("directory/users/moved", "head office")
                await branch.kv.put("directory/users/moved", f"branch {pair[1]}")
                assert (await branch.kv.get("directory/users/moved")).value == f"branch {pair[1]}"
                if seconds is None:
                    await nodes.wait_for_status(MemberStatus.DEAD, [f"{pair[1]}1"], at=["a1"])
                else:
                    await asyncio.sleep(seconds)
                offices.set_lines(pair, loss=0.01)
                await asyncio.sleep(3)
            offices.reset_nat("b")
            stop.set()

        await nodes.wait_converged()
        expected |= {"directory/printers/old-a": "hall", "directory/users/moved": "branch b"}
        for client in clients.values():
            assert await read_directory(client) == expected

        states = []

        async def is_whole():
            statuses = [await client.status() for client in clients.values()]
            states[:] = [(status.sync.status, status.majority_problem, status.voters) for status in statuses]
            return states == [("in_sync", "", NODES)] * len(NODES)

        await eventually(is_whole, lambda: f"the nodes differ in their majority or voters: {states}")
        # The branches cannot dial each other, and the short outages are no deaths.
        assert nodes.logged_deaths(["a1", "a2", "b1", "b2"]) == {"c1"}
