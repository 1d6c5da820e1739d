"""A node that stops with its disk stays a member, and one without a disk leaves nothing behind."""

from contextlib import AsyncExitStack

import pytest

from gossip_grpc import Node
from tests.node.web.consul.calls import get
from tests.support.nodes import config, settle, until


@pytest.fixture
async def voters(tmp_path):
    nodes = []
    async with AsyncExitStack() as stack:
        for name in "abc":
            settings = config(name, *nodes[:1], data_dir=str(tmp_path / name), initial_voters=tuple("abc"))
            nodes.append(await stack.enter_async_context(Node(settings)))
        await settle(*nodes)
        await until(lambda: all(node.engine.conditions.rules.has_vote() for node in nodes))
        yield nodes


async def stop(node, observer):
    name = node.config.node_id
    await node.stop()
    await until(lambda: observer.engine.membership.status(name) == "LEFT")


async def test_status_names_stopped_voters_and_what_fails_meanwhile(voters):
    a, b, c = voters
    await a.kv.put("before", "v")
    await until(lambda: not a.running.unconfirmed.count_only_at_node().writes)
    await stop(b, a)
    assert (await a.status()).problems[0].startswith("1 of 3 voters is down: b. The other voters are a majority")
    await stop(c, a)
    status = await a.status()
    assert (status.members, status.members_alive, status.members_stopped, status.down_voters) == (3, 1, 2, ("b", "c"))
    assert status.problems[0].startswith("2 of 3 voters are down: b, c. Conditional writes, locks")
    assert "disk" not in " ".join(status.problems)
    assert status.only_at_node.count == 0  # their disks still have the copies
    assert [(one.status, one.is_stopped) for one in await a.members()][1:] == [("left", True)] * 2
    assert (status.sync.status, status.sync.has_majority) == ("isolated", False)
    await a.kv.put("meanwhile", "v")
    assert (await get(a, "catalog/services")).status == 200


async def test_a_worker_without_a_disk_leaves_nothing_behind(voters):
    a = voters[0]
    async with Node(config("worker", a)) as worker:
        await settle(*voters, worker)
        await stop(worker, a)
    status = await a.status()
    assert (status.members, status.members_stopped, status.problems) == (3, 0, ())
    assert not a.engine.membership.away_members()


async def test_stopped_members_are_reported_without_voters_too(tmp_path):
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(Node(config("a")))
        others = [await stack.enter_async_context(Node(config(one, a, data_dir=str(tmp_path / one)))) for one in "bc"]
        await settle(a, *others)
        for node in others:
            await stop(node, a)
        assert "2 members are stopped: b, c." in " ".join((await a.status()).problems)
        await a.forget("b")
        await until(lambda: a.engine.membership.away_members() == {"c"})


async def test_a_stopped_site_is_unreachable_and_lacks_the_writes_since(tmp_path):
    async with Node(config("a", profile="wan", zone="office")) as office:
        settings = config("b", office, profile="wan", zone="shop", voter="off", data_dir=str(tmp_path))
        async with Node(settings) as shop:
            await settle(office, shop)
            await shop.kv.put("theirs", "v")
            await settle(office, shop)
            await stop(shop, office)
        await office.kv.put("ours", "v")
        status = await office.status()
    assert "1 site is unreachable: shop." in status.problems
    assert status.only_at_site.count == 1


async def test_only_an_announced_restart_is_in_the_member_record(voters):
    a, b, c = voters
    b.engine.announce_restart()
    await stop(b, a)
    await stop(c, a)
    assert [a.engine.store.members()[name].content.will_restart for name in "bc"] == [True, False]
