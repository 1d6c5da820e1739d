"""A long background job neither delays calls nor falls behind them."""

import asyncio

import pytest

from gossip_grpc.core.crdt.leases import EXPIRY_BATCH_SIZE
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.process.runtime import time_slices
from tests.support.nodes import until


@pytest.mark.parametrize(
    ("busy_seconds", "expected"),
    [(0.0, [1] * 9), (0.03, [1, 2, 2, 2, 2]), (10.0, [1, 3, 3, 2])],
    ids=["idle", "busy", "overloaded"],
)
async def test_a_job_gets_as_much_time_as_other_work_up_to_a_limit(monkeypatch, busy_seconds, expected):
    batches_per_slice, spent = [0], []

    def run_batch():
        spent.append(0.02)
        batches_per_slice[-1] += 1
        return sum(batches_per_slice) < 9

    async def serve_calls(_):
        spent.append(busy_seconds)
        batches_per_slice.append(0)

    monkeypatch.setattr(time_slices, "sleep", serve_calls)
    for clock in ("monotonic", "thread_time"):
        monkeypatch.setattr(time_slices, clock, lambda: sum(spent))
    await time_slices.run_in_slices(run_batch)
    assert batches_per_slice == expected


async def test_a_node_serves_calls_between_batches_of_expired_keys(node, monkeypatch):
    pause_ended = asyncio.Event()
    monkeypatch.setattr(time_slices, "sleep", lambda _: pause_ended.wait())
    leases, entries = node.engine.store.leases, [PutEntry(f"k{n}", "v", 50) for n in range(10 * EXPIRY_BATCH_SIZE)]
    node.driver.step(lambda now: node.engine.writes.put_many(entries, now))
    await until(lambda: leases.expired)
    await node.kv.put("permanent", "v")
    assert [entry.key async for entry in node.kv.list()] == ["permanent"]
    assert leases.expired < len(entries)
    pause_ended.set()
    await until(lambda: leases.expired == len(entries))
