"""An address or a disk that passes to another node never merges two clusters."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from gossip_grpc import AsyncClient, Node
from tests.support.nodes import config, settle, until
from tests.support.ports import free_ports


def count_refusals(node):
    return node.engine.stats.refused


async def test_a_node_refuses_the_calls_for_a_member_whose_address_it_has(tmp_path, caplog):
    settings = config("a", data_dir=str(tmp_path), bootstrap_window=1)
    async with Node(config("b")) as b, Node(config("a", b, data_dir=str(tmp_path))) as a:
        await settle(a, b)
        await a.kv.put("shop/password", "secret")
        address = b.peer_address
    async with Node(config("stranger", peer_listen=address)) as stranger, Node(settings) as a:
        await until(lambda: count_refusals(stranger) >= 3)
        await a.wait_ready()
        assert [member.node_id for member in await stranger.members()] == ["stranger"]
        assert await stranger.kv.get("shop/password", default=None) is None
        assert "stranger" not in a.engine.store.members()
    assert "the call is for 'b', but stranger has that address now" in caplog.text


@pytest.mark.parametrize("has_data", [True, False], ids=["a seed with data", "a seed with members"])
async def test_a_former_members_disk_joins_another_cluster_only_on_command(tmp_path, has_data):
    async with Node(config("a")) as a, Node(config("x")) as x, Node(config("y", *[x] * (not has_data))) as y:
        async with Node(config("b", a, data_dir=str(tmp_path))) as b:
            await settle(a, b)
        await a.kv.put("shop/password", "secret")
        async with AsyncClient(a.client_address) as client:
            await client.forget("b")
        await (x.kv.put("other/key", "value") if has_data else settle(x, y))
        async with Node(config("b", x, data_dir=str(tmp_path))) as b, AsyncClient(b.client_address) as client:
            await until(lambda: count_refusals(x) >= 3)
            await settle(a, b)
            assert not {"a", "b"} & x.engine.store.members().keys()
            assert any("gossip-grpc members join" in problem for problem in (await client.status()).problems)

            await client.join(x.peer_address)
            await until(lambda: "a" in x.engine.store.members())


async def test_a_disk_accepts_an_empty_node_that_has_replaced_its_seed(tmp_path):
    async with Node(config("a")) as a, Node(config("b", a, data_dir=str(tmp_path))) as b:
        await settle(a, b)
        await b.kv.put("shop/key", "value")
        address = a.peer_address
    async with Node(config("new", peer_listen=address)) as new, Node(config("b", new, data_dir=str(tmp_path))):
        await until(lambda: new.engine.store.live_count)
        assert (await new.kv.get("shop/key")).value == "value"


async def test_a_node_that_restarts_gracefully_without_seeds_or_a_disk_is_found_again():
    async with Node(config("a")) as a:
        async with Node(config("b", a)) as b:
            await a.kv.put("shop/key", "value")
            await settle(a, b)
            address = b.peer_address
        rounds_failed = a.engine.stats.rounds_failed
        await until(lambda: a.engine.stats.rounds_failed >= rounds_failed + 2)
        assert a.engine.view.membership.directory.is_reachable("b")  # or its return would wait for a retry
        async with Node(config("b", peer_listen=address)) as b:
            await settle(a, b)
            assert (await b.kv.get("shop/key")).value == "value"


async def test_a_stranger_at_the_address_of_a_stopped_member_is_no_problem_of_the_cluster(caplog):
    async with Node(config("a")) as a:
        async with Node(config("b", a)) as b:
            await settle(a, b)
            address = b.peer_address
        async with Node(config("stranger", peer_listen=address)) as stranger:
            await until(lambda: count_refusals(stranger) >= 2)
            assert not (await a.status()).problems
            assert "stranger" not in a.engine.store.members()


@pytest.mark.parametrize("restart", ["never", "before", "after"])
async def test_a_new_cluster_may_reuse_the_name_and_address_of_a_retired_member(tmp_path, restart):
    settings = config("a", data_dir=str(tmp_path), peer_listen=free_ports(1)[0])
    async with AsyncExitStack() as running:

        async def restart_a():
            await running.aclose()
            return await running.enter_async_context(Node(settings))

        a = await restart_a()
        async with Node(config("b", a)) as b, AsyncClient(b.client_address) as client:
            await settle(a, b)
            address = b.peer_address
            if restart == "before":
                await settle(a := await restart_a(), b)
            await client.leave(wait=True)
        if restart == "after":
            a = await restart_a()
        async with Node(config("b", peer_listen=address)) as reused:
            await asyncio.sleep(5 * settings.gossip_interval)  # a calls a stopped member in every interval
            assert list(reused.engine.store.members()) == ["b"]
