"""Waiters, semaphores and shared renewals on real nodes, through the Python clients and HTTP."""

import asyncio
import json
import threading
import time
import urllib.error
import urllib.request
from contextlib import AsyncExitStack, ExitStack

import pytest

from gossip_grpc import (
    AsyncClient,
    Client,
    GossipError,
    InvalidArgumentError,
    LockHeldError,
    Node,
    PermissionDeniedError,
)
from gossip_grpc.client import lock_steps
from gossip_grpc.client.operations import locks
from gossip_grpc.core.conditions import lock_decider
from gossip_grpc.errors import Reason
from gossip_grpc.gen.gossip.v1.lock_pb2 import LockServiceGetLockRequest, LockServiceLockRequest
from gossip_grpc.node.conditions import admission
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from gossip_grpc.node.peers import member_calls
from gossip_grpc.process.security.access import Role, format_entry
from tests.support.nodes import agree, blocking_cluster, cluster, config, until, wait_until
from tests.support.processes import DEADLINE


@pytest.fixture
async def nodes():
    async with cluster(3, has_voters=True) as nodes:
        await agree(*nodes)
        yield nodes


def count_waiters(nodes, name="job"):
    return sum(node.engine.conditions.count_waiters([name]).get(name, 0) for node in nodes)


async def start_waiters(nodes, callers, served):
    """Let each caller wait after the one before, and note its number once it has the lock."""

    async def work(number, caller):
        async with caller.lock("job"):
            served.append(number)

    tasks = []
    for number, caller in enumerate(callers):
        tasks.append(asyncio.create_task(work(number, caller)))
        await until(lambda: count_waiters(nodes) == len(tasks))
        await asyncio.sleep(0.1)  # longer than any difference between the callers' paths
    return tasks


async def test_waiters_keep_their_order_over_several_calls_and_a_new_deciding_member(nodes, monkeypatch):
    monkeypatch.setattr(lock_steps, "MAX_CALL_WAIT", 0.7)
    served = []
    async with AsyncClient([node.client_address for node in nodes]) as client:
        async with nodes[1].lock("job"):
            tasks = await start_waiters(nodes, [nodes[2], client, nodes[1]] * 3, served)
            await nodes[0].stop()
            await until(lambda: count_waiters(nodes[1:]) == 9)
        await asyncio.wait_for(asyncio.gather(*tasks), DEADLINE)
    assert served == list(range(9))


async def test_a_listing_at_any_node_says_since_when_a_lock_is_held_and_how_many_wait(nodes):
    before, served = time.time(), []
    async with nodes[0].lock("job"):
        after = time.time()
        tasks = await start_waiters(nodes, nodes[1:], served)
        await agree(*nodes)
        for node in nodes:
            [found] = await node.locks()
            assert (found.waiters, found.limit, before - 0.1 <= found.acquired_at <= after + 0.1) == (2, 1, True)
        tasks[0].cancel()
        await until(lambda: count_waiters(nodes) == 1)
    await tasks[1]
    assert served == [1]


async def test_a_semaphore_admits_its_limit_and_a_writer_is_alone(nodes):
    inside, seen = {}, []

    async def work(node, limit):
        for _ in range(3):
            async with node.lock("pool", limit=limit) as hold:
                assert hold.place not in inside
                inside[hold.place] = limit
                await asyncio.sleep(0.2)
                seen.append(sorted(inside.values()))
                del inside[hold.place]

    async with asyncio.timeout(DEADLINE):
        await asyncio.gather(*(work(nodes[number % 3], limit) for number, limit in enumerate([3, 3, 3, 3, 3, 1])))
    assert max(map(len, seen)) == 3
    assert [one for one in seen if 1 in one] == [[1]] * 3


async def test_a_follower_of_a_semaphore_sees_the_end_of_any_hold():
    async with Node(config()) as node, AsyncExitStack() as first:
        await first.enter_async_context(node.lock("pool", limit=2))
        async with node.lock("pool", limit=2) as second:
            assert [(one.name, one.place) for one in await node.locks()] == [("pool", 0), ("pool", 1)]
            call = locks.get_lock("pool")
            call.request = LockServiceGetLockRequest(name="pool", after_token=second.token, after_count=2)
            call.request.wait.seconds, call.timeout, call.read = 60, 2 * DEADLINE, lambda found: found
            following = asyncio.ensure_future(node.run(call))
            await until(lambda: len(node.running.keys.log.waits))
            await first.aclose()
            found = await asyncio.wait_for(following, 30)
            assert [one.token for one in found.holds] == [found.hold.token] == [second.token]


@pytest.fixture
def renewals(monkeypatch):
    """The number of holds in each call that renews some."""
    sizes, renew_locks = [], locks.renew_locks
    monkeypatch.setattr(
        locks, "renew_locks", lambda names, *rest: sizes.append(len(names)) or renew_locks(names, *rest)
    )
    return sizes


async def test_an_asyncio_client_renews_its_holds_in_one_call_that_writes_nothing(nodes, renewals):
    async with AsyncClient(nodes[1].client_address) as client, AsyncExitStack() as stack:
        holds = [await stack.enter_async_context(client.lock(f"job{number}", ttl=6)) for number in range(8)]
        await agree(*nodes)
        records = [nodes[0].engine.store.registers.get(f"\0lock/{hold.name}") for hold in holds]
        await until(lambda: renewals.count(8) >= 4)
        assert all(hold.is_held for hold in holds)
        assert [nodes[0].engine.store.registers.get(record.slot) for record in records] == records


def test_a_blocking_client_renews_its_holds_in_one_thread_and_loses_only_the_one_that_has_ended(renewals):
    def count_threads():
        return sum(thread.name == "gossip-lock" for thread in threading.enumerate())

    wait_until(lambda: not count_threads())
    with blocking_cluster(1) as [node], Client(node.client_address) as client, ExitStack() as stack:
        first, *others = [client.lock(f"job{number}", ttl=4) for number in range(8)]
        for hold in others:
            stack.enter_context(hold)
        wait_until(lambda: 8 in renewals)
        assert count_threads() == 1
        client.run(locks.release_lock(first.name, first.token))
        assert first.wait_lost(DEADLINE)
        wait_until(lambda: renewals.count(7) >= 4)
    wait_until(lambda: not count_threads())


async def test_a_renewal_needs_the_permission_for_each_of_its_locks(tmp_path):
    file, token = tmp_path / "access.toml", "t" * 32
    file.write_text(format_entry("editor", token, Role.WRITE, {"kv": ["mine/"]}))
    async with (
        Node(config(access_file=str(file))) as node,
        AsyncClient(node.client_address, token=token) as client,
        client.lock("mine/job") as mine,
        node.lock("theirs/job") as theirs,
    ):
        with pytest.raises(PermissionDeniedError):
            await client.run(locks.renew_locks([mine.name, theirs.name], [mine.token, theirs.token], DEADLINE))


@pytest.mark.parametrize("is_outage", [False, True], ids=["held", "outage"])
async def test_the_wait_is_kept_to_within_a_second(nodes, monkeypatch, is_outage):
    async def hang(*_):
        await asyncio.Event().wait()

    loop = asyncio.get_running_loop()
    async with AsyncClient(nodes[1].client_address) as client, nodes[2].lock("job"):
        with monkeypatch.context() as patch:
            if is_outage:
                patch.setattr(ConditionalWrites, "decide", hang)
            begun_at = loop.time()
            with pytest.raises(GossipError) as caught:
                await client.lock("job", wait=2).__aenter__()
            assert 2 <= loop.time() - begun_at < 3
        assert isinstance(caught.value, LockHeldError) != is_outage


async def test_waiters_keep_no_other_call_out(nodes, monkeypatch):
    monkeypatch.setattr(admission, "MAX_CALLS", 2)
    monkeypatch.setattr(member_calls, "MAX_CALLS_IN_FLIGHT", 2)
    async with nodes[1].lock("job"):
        tasks = await start_waiters(nodes, [nodes[1]] * 5, [])
        await nodes[1].kv.create("other", "1")
    await asyncio.wait_for(asyncio.gather(*tasks), DEADLINE)


async def test_a_waiter_beyond_the_limit_is_rejected_at_once(nodes, monkeypatch):
    monkeypatch.setattr(lock_decider, "MAX_WAITERS", 1)
    request = LockServiceLockRequest(name="job", holder="further", wait={"seconds": 60})
    async with nodes[1].lock("job"):
        [task] = await start_waiters(nodes, [nodes[1]], [])
        with pytest.raises(GossipError) as caught:
            await asyncio.wait_for(nodes[2].run(locks.acquire_lock(lambda: request, 70)), 30)
    await task
    assert (caught.value.reason, caught.value.may_have_taken_effect) == (Reason.DECISION_LIMIT, False)


async def test_an_invalid_limit_or_name_is_rejected():
    async with Node(config()) as node:
        with pytest.raises(InvalidArgumentError, match="limit is 0"):
            node.lock("job", limit=0)
        for name, limit, text in (("job", 1001, "limit is 1,001"), ("job\x00001", 1, "null character")):
            with pytest.raises(InvalidArgumentError, match=text):
                await node.lock(name, limit=limit).__aenter__()


@pytest.mark.real
async def test_a_semaphore_works_over_http():
    def call(method, **fields):
        url, headers = (
            f"http://{node.http_address}/gossip.v1.LockService/{method}",
            {"content-type": "application/json"},
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            response = opener.open(urllib.request.Request(url, json.dumps(fields).encode(), headers), timeout=DEADLINE)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return json.load(response)

    async with Node(config(http_listen="127.0.0.1:0")) as node:
        holds = [(await asyncio.to_thread(call, "Lock", name="job", holder=one, limit=2))["hold"] for one in "ab"]
        assert (await asyncio.to_thread(call, "Lock", name="job", holder="c", limit=2))["code"] == "aborted"
        waiter = asyncio.ensure_future(asyncio.to_thread(call, "Lock", name="job", holder="c", limit=2, wait="60s"))
        await until(lambda: count_waiters([node]))
        await asyncio.to_thread(call, "Unlock", name="job", token=holds[1]["token"])
        assert (await waiter)["hold"]["place"] == 1
