"""No write is acknowledged before its commit."""

import asyncio
import threading
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import pytest

from gossip_grpc import Node
from gossip_grpc.node.server.transport.batches import Batch
from tests.safety.cases import CASES, LARGE, METHODS, create_data
from tests.safety.transports import SingleCalls, SmallCalls, connect, fill_queue, method_table, path_of
from tests.support.engines import use_engine
from tests.support.nodes import config, failing_disks, until
from tests.support.processes import DEADLINE

NOT_DURABLE = {
    "messages are not stored": "EventService.Publish QueryService.Ask QueryService.Respond QueryService.Answer",
    "batched hits are acknowledged from memory": "CounterService.LimitBatch CounterService.ReportHits",
    "the registration ends with its stream": "DiscoveryService.Hold",
    "a failing disk must not keep an instance listed": "DiscoveryService.Deregister DiscoveryService.DeregisterScoped",
    "the next heartbeat repeats it": "DiscoveryService.Heartbeat",
    "membership changes by gossip": """ClusterService.SetTags ClusterService.ForgetMember ClusterService.Join
        ClusterService.Leave ClusterService.LeaveAfterHandover""",
}
"""The writes that promise no commit, by the reason."""

EXEMPT = " ".join(NOT_DURABLE.values()).split()

WRITES = [case for case in CASES if case.is_write and case.name not in EXEMPT]


@contextmanager
def hold_commits(storage):
    """Yield the list of the commits that have begun, and a function that lets one of them finish."""
    begun, permits, commit = [], threading.Semaphore(0), storage._commit_batch  # noqa: SLF001  a disk has no such hook

    def commit_when_permitted(batch, *, closing):
        begun.append(batch)
        permits.acquire(timeout=DEADLINE)
        commit(batch, closing=closing)

    try:
        with patch.object(storage, "_commit_batch", commit_when_permitted):
            yield begun, permits.release
    finally:
        permits.release(len(begun) + 1)


async def start_call(node, client, case, request):
    calls, path = method_table(node).calls, path_of(case.method)
    before, task = calls[path], asyncio.create_task(client.call(case.method, request))
    await until(lambda: calls[path] > before or task.done())
    return task


async def check_write(node, client, case, number):
    async def expect_silence(commits, tasks, situation):
        await until(lambda: len(begun) == commits or any(task.done() for task in tasks))
        await client.wait_for_earlier_responses()
        assert [task.result() for task in tasks if task.done()] == [], f"{case} has responded {situation}"

    send = partial(start_call, node, client, case)
    first, second = requests = case.build_request(number), case.build_request(number + 1)
    for request in requests:
        await create_data(node, request)
    await node.driver.disk.wait_all_durable()
    with hold_commits(node.storage) as (begun, finish_commit):
        tasks = [await send(first)]
        await expect_silence(1, tasks, "before its commit")
        if case.name != "DiscoveryService.Register":  # a renewal waits only briefly
            tasks.append(await send(first))
        tasks.append(await send(second))
        await expect_silence(1, tasks, "to a repeated or a second call during a commit")
        finish_commit()
        await expect_silence(2, tasks[-1:], "after a commit that had begun before the write")
    assert set(await asyncio.wait_for(asyncio.gather(*tasks), DEADLINE)) == {"OK"}, case
    if case.method.client_streaming:
        with hold_commits(node.storage) as (begun, finish_commit):
            tasks = [asyncio.create_task(client.send_stream(path_of(case.method), fill_queue(*requests, None)))]
            await expect_silence(1, tasks, "before the commit of its first request")
            finish_commit()
            await expect_silence(2, tasks, "before the commit of its last request")
        assert await asyncio.wait_for(tasks[0], DEADLINE) == "OK", case


async def test_no_write_is_acknowledged_while_its_commit_is_held_back(transport, tmp_path):
    async with Node(config(data_dir=str(tmp_path))) as node, connect(transport, node) as client:
        await node.wait_ready()
        for number, case in enumerate(WRITES):
            if transport.can_carry(case.method):
                await check_write(node, client, case, 2 * number)


async def test_no_write_is_acknowledged_if_its_commit_fails(transport, tmp_path):
    # Large writes would wait for each other, and a renewal takes effect without the disk.
    cases = [case for case in WRITES if case.option != LARGE and case.name != "DiscoveryService.Register"]
    requests = {case: case.build_request(number) for number, case in enumerate(cases)}
    async with Node(config(data_dir=str(tmp_path))) as node, connect(transport, node) as client:
        await node.wait_ready()
        for request in requests.values():
            await create_data(node, request)
        await node.driver.disk.wait_all_durable()
        with failing_disks():
            with hold_commits(node.storage):
                carried = [case for case in cases if transport.can_carry(case.method)]
                tasks = {case: await start_call(node, client, case, requests[case]) for case in carried}
            await asyncio.wait(tasks.values(), timeout=DEADLINE)
        assert [str(case) for case, task in tasks.items() if task.result() == "OK"] == []


@pytest.mark.parametrize("kind", [SmallCalls, SingleCalls])
async def test_the_nghttp2_engine_batches_the_small_calls_and_no_single_one(kind, monkeypatch):
    use_engine(monkeypatch, "nghttp2")
    with patch.object(Batch, "start_workers", autospec=True, side_effect=Batch.start_workers) as start_workers:
        async with Node(config()) as node, connect(kind, node) as client:
            for case in WRITES:
                await client.call(case.method, case.build_request())
    assert start_workers.called == (kind is SmallCalls)


def test_no_exempt_write_offers_a_durability():
    assert [name for name in EXEMPT if "durability" in METHODS[name].output_type.fields_by_name] == []
