"""A write through `with_copies` returns only with a copy, however its caller runs it."""

import asyncio
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest

from gossip_grpc import (
    AsyncClient,
    Client,
    ConditionFailedError,
    DeadlineError,
    GossipError,
    InvalidArgumentError,
    Node,
    SessionLostError,
)
from gossip_grpc.client import Session
from gossip_grpc.client.upload import MAX_BATCH_ENTRIES
from gossip_grpc.core.copies.waits import MAX_COPIES
from gossip_grpc.core.node import leaving
from gossip_grpc.node.calls import session_waits
from tests.node.copies.test_copies import cut_off, heal
from tests.support.nodes import agree, cluster, config, failing_disks, until
from tests.support.ports import closed_port
from tests.support.timing import CALL_TIMEOUT, shorten

WRITES = {
    "put": lambda view: view.kv.put("put", "1"),
    "put_many": lambda view: view.kv.put_many({"many": "1"}),
    "failed put_many": lambda view: view.kv.put_many([*[("part", "1")] * MAX_BATCH_ENTRIES, ("", "1")]),
    "delete": lambda view: view.kv.delete("old"),
    "increment": lambda view: view.counter.add("sales"),
    "window": lambda view: view.counter.add("views", window=86_400),
    "hit": lambda view: view.counter.limit("api", 10),
    "element": lambda view: view.set.add("buyers", "1"),
    "event": lambda view: view.event.publish("sales", "1"),
}


async def in_task_group(work):
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(work)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


CALLERS = {"task": asyncio.create_task, "gather": asyncio.gather, "shield": asyncio.shield, "group": in_task_group}


@pytest.fixture(autouse=True)
def _short_timeouts(monkeypatch):
    shorten(monkeypatch, leaving, "LEAVE_TIMEOUT", 0.2)
    shorten(monkeypatch, session_waits, "LOST_WRITE_TIMEOUT", 0.05)


@pytest.mark.parametrize("sessions", [True, False])
@pytest.mark.parametrize("caller", [*CALLERS, "pool"])
async def test_each_of_several_callers_learns_that_its_write_was_lost_with_its_node(caller, sessions):
    async with cluster(3) as (doomed, *others):
        await doomed.kv.put("old", "1")
        await agree(doomed, *others)
        addresses = [node.client_address for node in (doomed, *others)]
        options = {"sessions": sessions, "shuffle": False, "prefer_in_sync": False}
        async with AsyncClient(addresses, **options) as client:
            with Client(addresses, **options) as blocking, ThreadPoolExecutor(len(WRITES)) as pool:
                view = (blocking if caller == "pool" else client).with_copies(timeout=CALL_TIMEOUT)

                async def run(call):
                    if caller == "pool":
                        return await asyncio.get_running_loop().run_in_executor(pool, partial(call, view))
                    return await CALLERS[caller](call(view))

                await cut_off(doomed, *others)
                writing = asyncio.gather(*map(run, WRITES.values()), return_exceptions=True)
                await until(lambda: writing.done() or doomed.running.copies._quota.used == len(WRITES))  # noqa: SLF001
                await doomed.stop()
                with suppress(SessionLostError):  # another caller takes the report of the shared session
                    await run(lambda view: view.kv.get("other", default=None))
                for name, outcome in zip(WRITES, await writing, strict=True):
                    assert isinstance(outcome, SessionLostError), name
                    assert outcome.may_have_taken_effect
                    assert outcome.metadata.get("written", "0") == "0"
                for _ in WRITES:  # the session reports up to eight writes at a time
                    with suppress(SessionLostError):
                        await run(lambda view: view.kv.get("other", default=None))
                await run(WRITES["put"])
                assert [(await node.kv.get("put")).value for node in others] == ["1", "1"]


@pytest.mark.parametrize("kind", ["client", "embedded"])
@pytest.mark.parametrize("write", WRITES)
async def test_a_write_in_a_partition_fails_with_a_token_that_is_confirmed_afterwards(write, kind):
    async with cluster(2) as (a, b), AsyncClient(a.client_address) as client:
        caller = a if kind == "embedded" else client
        for _ in range(50):  # an embedded node then buffers its increments
            await caller.counter.add("sales")
        await caller.kv.put("old", "1")
        await agree(a, b)
        await cut_off(a, b)
        with pytest.raises(DeadlineError) as caught:
            await WRITES[write](caller.with_copies(timeout=0.2))
        assert (caught.value.reason, caught.value.may_have_taken_effect) == ("COPIES_MISSING", True)
        heal(a, b)
        assert await caller.wait_for_copies(session=Session.parse(caught.value.metadata["session"]), timeout=30)


async def test_a_failed_upload_counts_only_confirmed_entries():
    async with cluster(2) as (a, b), AsyncClient(a.client_address) as client:
        await agree(a, b)
        with pytest.raises(InvalidArgumentError) as caught:
            await WRITES["failed put_many"](client.with_copies(timeout=CALL_TIMEOUT))
        assert caught.value.metadata["written"] == str(MAX_BATCH_ENTRIES)
        assert await b.kv.get("part")


@pytest.mark.parametrize("write", ["put", "event"])
async def test_a_restarted_embedded_node_without_a_disk_confirms_no_earlier_token(write):
    async with cluster(2) as (a, b):
        await agree(a, b)
        await cut_off(a, b)
        token = await WRITES[write](a)
        await a.stop()
        await a.start()
        heal(a, b)
        await a.join(b.peer_address)
        await agree(a, b)
        for _ in range(2):
            await a.with_copies(timeout=CALL_TIMEOUT).kv.put("other", "1")
            with pytest.raises(SessionLostError):
                await a.wait_for_copies(session=token, timeout=CALL_TIMEOUT)


@pytest.mark.parametrize("write", ["increment", "window", "event"])
async def test_a_repeated_request_waits_for_the_copy_of_the_first(write):
    async with cluster(2) as (a, b), AsyncClient(a.client_address) as client:
        await agree(a, b)
        await cut_off(a, b)
        view = client.with_copies(timeout=0.2)
        repeat = {
            "increment": partial(view.counter.add, "sales"),
            "window": partial(view.counter.add, "views", window=86_400),
            "event": partial(view.event.publish, "sales", "1"),
        }[write]
        with pytest.raises(DeadlineError):
            await repeat(request_id="sale-1")
        with pytest.raises(DeadlineError) as caught:
            await repeat(request_id="sale-1")
        token = Session.parse(caught.value.metadata["session"])
        assert token.dots or token.complete


async def test_reads_and_failed_conditions_do_not_wait():
    async with cluster(1) as (a,), AsyncClient(a.client_address) as client:
        view = client.with_copies()
        await client.kv.put("sale", "1")
        assert (await view.kv.get("sale")).value == "1"
        with pytest.raises(ConditionFailedError):
            await view.kv.create("sale", "2")

        async def append(value):
            if value == "1":
                await client.kv.put("sale", "2")
            return value + "!"

        with pytest.raises(DeadlineError, match="was applied"):
            await view.kv.update("sale", append)
        assert (await view.kv.get("sale")).value == "2!"


@pytest.mark.parametrize("arguments", [{"nodes": 0}, {"nodes": MAX_COPIES + 1}, {"durability": "tape"}, {"zone": 1}])
def test_a_view_checks_its_arguments_before_any_write(arguments):
    with Client(closed_port()) as client, pytest.raises(InvalidArgumentError, match=next(iter(arguments))):
        client.with_copies(**arguments)


async def test_a_pickled_view_keeps_its_demand():
    async with cluster(2) as (a, _):
        with Client(a.client_address) as client, ThreadPoolExecutor(1) as pool:
            original, view = pickle.loads(pickle.dumps((client, client.with_copies(2, timeout=0.2))))  # noqa: S301  our own bytes
            with original, pytest.raises(DeadlineError, match="needs 2 other members"):
                await asyncio.get_running_loop().run_in_executor(pool, WRITES["put"], view)


async def test_a_write_that_an_embedded_node_could_not_save_makes_its_waits_fail(tmp_path):
    async with Node(config("a", data_dir=str(tmp_path))) as a:
        request = a.with_receipt()
        with failing_disks(), pytest.raises(GossipError) as caught:
            await request.kv.put("sale", "1")
        assert caught.value.may_have_taken_effect
        for caller in (request, a):
            with pytest.raises(SessionLostError, match="unknown outcome"):
                await caller.wait_for_copies()
