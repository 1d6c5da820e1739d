"""Locks and linearizable reads on real nodes, through the Python clients."""

import asyncio
import threading
from contextlib import AsyncExitStack
from dataclasses import replace

import grpc
import pytest

from gossip_grpc import (
    AsyncClient,
    Client,
    GossipError,
    InvalidArgumentError,
    KeyNotFoundError,
    LockHeldError,
    LockLostError,
    Node,
    PermissionDeniedError,
    UnavailableError,
    testing,
)
from gossip_grpc.client.operations.locks import release_lock, wait_for_change
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.errors import Reason
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc
from gossip_grpc.node.conditions import admission, forwarding
from gossip_grpc.node.server.servicers import locks
from gossip_grpc.process.security.access import Role, format_entry
from tests.support.nodes import agree, blocking_cluster, cluster, config, until, wait_until
from tests.support.processes import DEADLINE


@pytest.fixture
async def nodes():
    async with cluster(3, has_voters=True) as nodes:
        yield nodes


async def test_workers_at_all_nodes_hold_a_lock_one_at_a_time_with_growing_tokens(nodes):
    tokens, inside = [], set()

    async def work(client):
        for _ in range(5):
            async with client.lock("job") as hold:
                inside.add(hold.token)
                await asyncio.sleep(0.01)
                assert inside == {hold.token}
                tokens.append(inside.pop())

    async with AsyncClient(nodes[2].client_address) as client, asyncio.timeout(DEADLINE):
        await asyncio.gather(*map(work, [*nodes[:2], client, client]))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 20


async def test_other_clients_see_who_holds_a_lock_and_cannot_take_it(nodes):
    async with (
        AsyncClient(nodes[1].client_address, client_name="billing") as client,
        client.lock("jobs/report", value="10.0.0.1:80", ttl=5) as hold,
    ):
        with pytest.raises(LockHeldError, match=r"held by billing from 127\.0\.0\.1") as caught:
            await nodes[2].lock("jobs/report", wait=0.2).__aenter__()
        assert not caught.value.may_have_taken_effect
        seen = await nodes[2].get_lock("jobs/report")
        assert (seen.token, seen.value, seen.ttl) == (hold.token, "10.0.0.1:80", 5)
        assert (await nodes[2].locks("jobs/"), await nodes[2].locks("other/")) == ([replace(seen, waiters=0)], [])
        assert [entry async for entry in nodes[2].kv.list()] == []
        for call in (nodes[2].kv.get, nodes[2].kv.delete):
            with pytest.raises(InvalidArgumentError):
                await call("\0lock/jobs/report")
    assert await nodes[1].get_lock("jobs/report") is None


async def test_a_listing_has_several_pages(monkeypatch):
    monkeypatch.setattr(Limits, "page_size", lambda *_: 2)
    async with Node(config()) as node, node.lock("a"), node.lock("b"), node.lock("c"):
        assert [one.name for one in await node.locks()] == ["a", "b", "c"]


async def test_a_write_under_an_ended_hold_is_rejected(nodes):
    async with nodes[1].lock("job") as first:
        await nodes[1].kv.apply(hold=first, put={"result": "first"})
    async with nodes[2].lock("job"):
        with pytest.raises(LockLostError):
            await nodes[1].kv.apply(hold=first, put={"result": "late"})
    assert (await nodes[2].kv.get("result", linearizable=True)).value == "first"


async def test_a_follower_sees_each_leader_at_once(nodes, monkeypatch):
    monkeypatch.setattr(locks, "RECHECK_INTERVAL", 10 * DEADLINE)
    leaders = nodes[2].watch_lock("leader")
    assert await anext(leaders) is None
    for node in nodes[:2]:
        following = asyncio.ensure_future(anext(leaders))
        async with node.lock("leader", value=node.config.node_id), asyncio.timeout(5):
            assert (await following).value == node.config.node_id
        assert await anext(leaders) is None


async def test_a_hold_that_cannot_be_renewed_cancels_its_block_before_the_next_one_begins(nodes):
    events = []

    async def lead():
        async with nodes[0].lock("leader", ttl=2):
            nodes[0].engine.conditions.proposer.is_chosen = lambda _: False
            nodes[0].engine.conditions.route_call = lambda: "n0"
            try:
                await asyncio.sleep(DEADLINE)
            finally:
                events.append("stopped")

    with pytest.raises(LockLostError):
        await lead()
    assert asyncio.current_task().cancelling() == 0
    await nodes[0].stop()
    async with nodes[1].lock("leader", wait=DEADLINE):
        assert events == ["stopped"]


@pytest.mark.parametrize("names", [["a"], ["a", "b"]], ids=["one", "two"])
async def test_a_loss_cancels_a_block_whose_holds_were_entered_by_other_tasks(nodes, names):
    async def work():
        async with AsyncExitStack() as stack:
            for hold in await asyncio.gather(*(stack.enter_async_context(nodes[0].lock(n, ttl=5)) for n in names)):
                await nodes[1].run(release_lock(hold.name, hold.token))
            await asyncio.sleep(DEADLINE)
            pytest.fail("the block has outlasted its lock")

    with pytest.raises(LockLostError):
        await work()
    assert asyncio.current_task().cancelling() == 0


@pytest.mark.parametrize("depth", [1, 2])
async def test_a_loss_cancels_a_block_whose_hold_was_created_and_entered_by_a_finished_task(nodes, depth):
    async def acquire(stack, depth):
        if depth:
            return (await asyncio.gather(acquire(stack, depth - 1)))[0]
        return await stack.enter_async_context(nodes[0].lock("job", ttl=5))

    async def work():
        async with AsyncExitStack() as stack:
            hold = await acquire(stack, depth)
            await nodes[1].run(release_lock(hold.name, hold.token))
            await asyncio.sleep(DEADLINE)  # stands for work, which the loss must cancel
            pytest.fail("the block has outlasted its lock")

    with pytest.raises(LockLostError):
        await asyncio.create_task(work())
    assert asyncio.current_task().cancelling() == 0


async def test_a_loss_spares_the_creator_of_a_hold_that_another_task_works_under(nodes):
    async def work(unentered):
        async with unentered as hold:
            await nodes[1].run(release_lock("job", hold.token))
            await asyncio.sleep(DEADLINE)

    await asyncio.wait([task := asyncio.create_task(work(nodes[0].lock("job", ttl=5)))])
    assert isinstance(task.exception(), LockLostError)


async def test_a_lost_hold_does_not_deny_the_write_that_it_has_cancelled(nodes, monkeypatch):
    decide = forwarding.ConditionalWrites.decide

    async def withhold_response(self, request, context):
        response = await decide(self, request, context)
        if b"result" in request.SerializeToString():
            await nodes[1].run(release_lock("job", hold.token))
            await asyncio.Event().wait()
        return response

    monkeypatch.setattr(forwarding.ConditionalWrites, "decide", withhold_response)
    async with AsyncClient(nodes[0].client_address, timeout=DEADLINE) as client:
        with pytest.raises(LockLostError) as caught:
            async with client.lock("job", ttl=5) as hold:
                await client.kv.apply(hold=hold, put={"result": "done"})
    monkeypatch.undo()
    assert (await nodes[1].kv.get("result", linearizable=True)).value == "done"
    assert caught.value.may_have_taken_effect


async def test_a_task_that_is_cancelled_as_it_releases_frees_the_lock_before_it_closes_its_client(nodes, monkeypatch):
    monkeypatch.setattr("gossip_grpc.client.locks.MAX_WITHDRAWAL_WAIT", DEADLINE)

    async def work():
        async with AsyncClient(nodes[0].client_address) as client, client.lock("job", ttl=60):
            task.cancel()

    await asyncio.wait([task := asyncio.create_task(work())])
    assert task.cancelled()
    async with nodes[0].lock("job", wait=5):
        pass


def test_a_thread_keeps_its_hold_beyond_the_ttl_and_loses_it_in_a_partition():
    with blocking_cluster(3) as (first, *others), Client(first.client_address) as client:
        hold = client.lock("job", ttl=2)
        assert not hold.wait_lost(5)
        was_held = []

        def take_over():
            with others[0].lock("job", wait=DEADLINE):
                was_held.append(hold.is_held)

        waiter = threading.Thread(target=take_over)
        waiter.start()
        with testing.partition([first], others):
            assert hold.wait_lost(DEADLINE)
            wait_until(lambda: was_held)
        waiter.join()
        assert was_held == [False]
        with pytest.raises(LockLostError, match="'job' was lost"), hold:
            pass


def refuse_lock_threads(monkeypatch):
    """Act as Python 3.12 does while it exits, and any Python at the limit of threads."""
    start = threading.Thread.start

    def start_others(thread):
        if thread.name == "gossip-lock":
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_others)


def test_a_process_that_cannot_start_a_thread_leaves_the_lock_free(monkeypatch):
    with blocking_cluster(1) as [node], Client(node.client_address) as client:
        refuse_lock_threads(monkeypatch)
        with pytest.raises(RuntimeError, match="new thread"):
            client.lock("job")
        assert client.get_lock("job") is None


def test_a_failed_release_does_not_fail_the_block_for_lack_of_a_thread(monkeypatch, caplog):
    with blocking_cluster(1) as [node], Client(node.client_address) as client, client.lock("job", ttl=3):
        refuse_lock_threads(monkeypatch)
        node.stop()
    assert "may stay held" in caplog.text


async def test_tasks_cannot_share_one_hold(nodes):
    shared = nodes[1].lock("job")

    async def work():
        async with shared:
            return "ran"

    first, second = await asyncio.gather(work(), work(), return_exceptions=True)
    assert (first, type(second)) == ("ran", RuntimeError)


def test_a_hold_guards_only_one_block():
    with blocking_cluster(1) as [node]:
        with node.lock("job") as used, pytest.raises(RuntimeError, match="only once"), used:
            pass
        (released := node.lock("job")).release()
        for hold in (used, released):
            with pytest.raises(RuntimeError, match="only once"), hold:
                pass


@pytest.mark.parametrize("is_embedded", [True, False], ids=["embedded", "client"])
async def test_a_task_that_is_cancelled_at_any_moment_and_repeatedly_leaves_the_lock_free(nodes, is_embedded):
    async def work(client):
        async with client.lock("job", ttl=60):
            pass

    async with AsyncClient(nodes[1].client_address) as client:
        for steps in range(1, 200, 7):
            task = asyncio.ensure_future(work(nodes[1] if is_embedded else client))
            for _ in range(steps):
                await asyncio.sleep(0)
            while task.cancel():  # noqa: ASYNC110  as a cancel scope of AnyIO does
                await asyncio.sleep(0)
            async with nodes[2].lock("job", wait=30):
                pass


async def test_a_cluster_without_voters_rejects_a_lock_at_once():
    async with cluster(2) as (node, _):
        with pytest.raises(GossipError, match="--initial-voters n0,n1"):
            await node.lock("job").__aenter__()


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"name": ""}, "name"),
        ({"name": "x" * 501}, "name"),
        ({"ttl": 0.5}, "ttl"),
        ({"ttl": 61}, "ttl"),
        ({"value": "x" * 1025}, "value"),
    ],
)
async def test_an_invalid_lock_is_rejected(arguments, field):
    async with Node(config()) as node:
        with pytest.raises(InvalidArgumentError, match=field):
            await node.lock(**{"name": "job"} | arguments).__aenter__()


async def test_a_token_limits_locks_by_name(tmp_path):
    file, token = tmp_path / "access.toml", "t" * 32
    file.write_text(format_entry("editor", token, Role.WRITE, {"kv": ["mine/"]}))
    async with Node(config(access_file=str(file))) as node, AsyncClient(node.client_address, token=token) as client:
        async with client.lock("mine/job"), node.lock("theirs/job"):
            assert [one.name for one in await client.locks()] == ["mine/job"]
        for call in (client.lock("theirs/job").__aenter__(), client.get_lock("theirs/job")):
            with pytest.raises(PermissionDeniedError):
                await call


async def test_a_linearizable_read_sees_a_write_that_has_not_reached_its_node(nodes, monkeypatch):
    monkeypatch.setattr(nodes[2].engine.store, "merge", lambda *_: [])
    await nodes[0].kv.apply(put={"a": "1", "b": "2"})
    assert await nodes[2].kv.get_many(["a", "b"]) == {"a": None, "b": None}
    found = await nodes[2].kv.get_many(["a", "absent", "b"], linearizable=True)
    assert {key: entry and entry.value for key, entry in found.items()} == {"a": "1", "absent": None, "b": "2"}
    with pytest.raises(KeyNotFoundError):
        await nodes[2].kv.get("absent", linearizable=True)
    async with grpc.aio.insecure_channel(nodes[2].client_address) as channel:
        request = kv_pb2.KeyValueServiceGetRequest(key="a", linearizable=True)
        response = await kv_pb2_grpc.KeyValueServiceStub(channel).Get(request, timeout=DEADLINE)
    assert (response.entry.value.text, response.is_linearizable) == ("1", True)


async def test_the_result_of_get_many_is_the_condition_of_a_transfer(nodes):
    await nodes[0].kv.create("ann", "5")
    await agree(*nodes)
    accounts = await nodes[1].kv.get_many(["ann", "bob"])
    await nodes[1].kv.apply(conditions=accounts, put={"ann": "4", "bob": "1"})
    with pytest.raises(GossipError, match="has failed"):
        await nodes[1].kv.apply(conditions=accounts, put={"ann": "4", "bob": "1"})


async def test_an_overloaded_node_rejects_writes_early_but_renews_its_locks(nodes, monkeypatch):
    monkeypatch.setattr(admission, "MAX_CALLS", 3)
    monkeypatch.setattr(admission, "WAIT_SHARE", 0)
    async with nodes[1].lock("job"):
        calls = [asyncio.ensure_future(nodes[1].kv.create(f"k{number}", "v")) for number in range(10)]
        await asyncio.sleep(0)
    results = await asyncio.gather(*calls, return_exceptions=True)
    errors = [result for result in results if isinstance(result, GossipError)]
    assert {(error.reason, error.may_have_taken_effect) for error in errors} == {(Reason.DECISION_LIMIT, False)}
    assert len([entry async for entry in nodes[1].kv.list()]) == 10 - len(errors) >= 2
    assert await nodes[1].get_lock("job") is None


@pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
async def test_a_failed_release_is_repeated_long_before_the_ttl_ends(nodes, monkeypatch, is_blocking):
    failures = [UnavailableError("the deciding member has died")] * 2

    def fail_twice(*arguments, **options):
        if failures:
            raise failures.pop()
        return release_lock(*arguments, **options)

    monkeypatch.setattr("gossip_grpc.client.operations.locks.release_lock", fail_twice)
    with Client(nodes[0].client_address) as client:
        if is_blocking:
            await asyncio.to_thread(lambda: client.lock("job", ttl=60).release())
        else:
            async with nodes[0].lock("job", ttl=60):
                pass
        async with nodes[1].lock("job", wait=30):
            assert not failures


async def test_a_follower_is_woken_by_the_release(monkeypatch):
    monkeypatch.setattr(locks, "RECHECK_INTERVAL", 2 * DEADLINE)
    async with Node(config()) as node, asyncio.timeout(DEADLINE):
        async with node.lock("job", ttl=60) as hold:
            waiting = asyncio.ensure_future(node.run(wait_for_change("job", hold.token, 60, DEADLINE)))
            await until(lambda: len(node.running.keys.log.waits))
            released_at = asyncio.get_running_loop().time()
        assert await waiting is None
        assert asyncio.get_running_loop().time() < released_at + 30


async def test_a_watch_of_the_reserved_prefix_shows_no_hold():
    async with Node(config()) as node, asyncio.timeout(DEADLINE):
        events = aiter(node.kv.watch("\0"))
        assert (await anext(events)).kind == "current"
        async with node.lock("job"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(events), 1)
