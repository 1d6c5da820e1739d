"""An embedded node's direct calls return what a remote client gets, and other threads read consistent data."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from gossip_grpc import AsyncClient, BlockingNode, DeadlineError, GossipError, Node
from gossip_grpc.core.model.records import Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.node.server.running_node import RunningNode
from tests.client.facade import running
from tests.support.nodes import config, wait_until
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, shorten

YEAR = 365 * 86_400


@pytest.fixture(params=[Node, BlockingNode])
async def callers(request: pytest.FixtureRequest) -> AsyncIterator[tuple[Any, Any]]:
    """An embedded node, and a remote client of it."""
    async with running(request.param, config()) as node, AsyncClient(node.node.raw.client_address) as client:
        yield node.api, client


async def test_results_equal_those_of_a_remote_client(callers: tuple[Any, Any]) -> None:
    embedded, remote = callers
    for value, options in (("text", {}), (b"\xff", {}), ("brief", {"ttl": 60.001}), ("mine", {"node_bound": True})):
        session = await embedded.kv.put("k", value, **options)
        entry = await remote.kv.get("k")
        assert repr(await embedded.kv.get("k")) == repr(entry)
        assert (entry.value, session.dots, session.clock) == (value, (entry.dot,), entry.clock)
    assert [await api.counter.add("c", 5, request_id="once") for api in (embedded, remote, embedded)] == [5, 5, 5]
    assert await embedded.counter.add("c", -7) == await embedded.counter.get("c") == await remote.counter.get("c") == -2
    assert [await api.counter.add("w", 2, window=YEAR) for api in (embedded, remote, embedded)] == [2, 4, 6]
    results = [await api.counter.limit("l", 2, YEAR) for api in (embedded, remote, embedded)]
    assert [(result.allowed, result.remaining) for result in results] == [(True, 1), (True, 0), (False, 0)]
    assert results[0].reset_after == pytest.approx(results[1].reset_after, abs=DEADLINE)


async def test_errors_equal_those_of_a_remote_client(callers: tuple[Any, Any]) -> None:
    embedded, _ = callers
    await embedded.kv.put("deleted", "v")
    await embedded.kv.delete("deleted")
    await embedded.counter.add("full", 2**63 - 1, request_id="id")
    await embedded.renew("web", 80)
    calls: list[Callable[[Any], Awaitable[object]]] = [
        lambda api: api.kv.get("absent"),
        lambda api: api.kv.get("deleted"),
        lambda api: api.kv.get(""),
        lambda api: api.kv.get("k" * 5_000),
        lambda api: api.kv.put("\0k", "v"),
        lambda api: api.kv.put("k", "v", durability="disk"),
        lambda api: api.counter.get(""),
        lambda api: api.counter.add("full"),
        lambda api: api.counter.add("full", 2, request_id="id"),
        lambda api: api.counter.add("c", request_id="x" * 200),
        lambda api: api.counter.add("c", window=0),
        lambda api: api.counter.limit("l", -1),
    ]
    for call in calls:
        errors = []
        for api in callers:
            with pytest.raises(GossipError) as raised:
                await call(api)
            errors.append((raised.type, raised.value.reason, raised.value.fields, raised.value.metadata))
        assert errors[0] == errors[1]


@pytest.mark.parametrize("kind", [Node, BlockingNode])
async def test_a_write_waits_for_the_disk_unless_memory_is_enough(
    kind: type, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(kind, config(data_dir=str(tmp_path))) as node:
        monkeypatch.setattr(RunningNode, "wait_durable", lambda *_: asyncio.Event().wait())
        with pytest.raises(DeadlineError):
            await node.api.counter.add("c", timeout=0.05)
        await node.api.counter.add("c", durability="memory", timeout=CALL_TIMEOUT)


async def test_a_loop_of_reads_lets_other_tasks_run() -> None:
    async with Node(config()) as node:
        await node.wait_ready()
        writer = asyncio.create_task(node.kv.put("k", "v"))
        deadline = time.monotonic() + DEADLINE
        while await node.kv.get("k", default=None) is None:
            assert time.monotonic() < deadline
        await writer


@pytest.mark.parametrize("existed", [True, False])
def test_another_thread_never_sees_half_of_a_batch(existed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    half_written, resume = threading.Event(), threading.Event()
    write = Store.write

    def pause_after_first_key(*args: Any, **kwargs: Any) -> Record:
        record = write(*args, **kwargs)
        if record.slot == "first":
            half_written.set()
            resume.wait(DEADLINE)
        return record

    with BlockingNode(config()) as node, ThreadPoolExecutor() as threads:
        node.wait_ready()
        if existed:
            node.kv.put_many({"first": "old", "last": "old"})
        monkeypatch.setattr(Store, "write", pause_after_first_key)
        threads.submit(node.kv.put_many, {"first": "new", "last": "new"})
        assert half_written.wait(DEADLINE)
        reading = threads.submit(lambda: [node.kv.get(key).value for key in ("last", "first")])
        waiting = node._require_thread().pending_calls  # noqa: SLF001  no public API shows this
        wait_until(lambda: reading.done() or len(waiting) == 2)
        resume.set()
        assert reading.result(DEADLINE) == ["new", "new"]


def test_a_blocked_node_thread_delays_no_read_and_skips_a_write_that_timed_out(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, "gossip_grpc.node.embedding.blocking.GRACE_PERIOD", 0.01)
    blocked, resume = threading.Event(), threading.Event()

    def block() -> None:
        blocked.set()
        resume.wait(DEADLINE)

    with BlockingNode(config()) as node:
        node.wait_ready()
        node.kv.put("k", "v")
        node.kv.put("brief", "v", ttl=0.05)
        node._require_thread().schedule_call(block)  # noqa: SLF001  no public API shows this
        assert blocked.wait(DEADLINE)
        assert node.kv.get("k", timeout=0.01).value == "v"
        wait_until(lambda: node.kv.get("brief", default=None, timeout=0.01) is None)
        with pytest.raises(DeadlineError):
            node.counter.add("c", timeout=0.01)
        resume.set()
        assert node.counter.add("c") == 1


def test_a_counter_watch_sees_each_increment_and_batching_resumes_after_it() -> None:
    with BlockingNode(config()) as node:
        node.wait_ready()
        with node.counter.watch("jobs") as changes:
            next(changes)
            totals = [node.counter.add("jobs") for _ in range(300)]
            assert [next(changes).counter.value for _ in totals] == totals
        hits = node._node.engine.hits  # noqa: SLF001  batching has no public state
        wait_until(lambda: any(node.counter.add("jobs") and not hits.is_empty for _ in totals))
