"""What a node keeps for its disk is bounded in bytes."""

import tracemalloc

import pytest

from gossip_grpc import Node
from gossip_grpc.core.model.changes import Area, KeyRun, StoredRecord
from gossip_grpc.core.model.records import Kind, Lease, Record
from gossip_grpc.core.replica.store import Store
from gossip_grpc.node.storage import integrity, record_rows, row_codec, writer
from gossip_grpc.node.storage.origin_table import OriginTable
from tests.node.storage.test_storage import memory
from tests.support.nodes import agree, config, failing_disks, until, wait_for_links
from tests.support.samples import A, B, register

MIB = 1 << 20


def test_verifying_and_sealing_large_values_takes_a_few_of_them_at_a_time():
    with memory() as connection:
        stored = [StoredRecord(register(f"k{n}", bytes(MIB), A, n), Area.SLOT) for n in range(1, 41)]
        record_rows.insert_records(connection, OriginTable(connection), stored, row_codec.ClockOffsets())
        connection.execute("UPDATE records SET checksum = NULL")
        connection.execute("INSERT INTO meta VALUES ('clock_reserve', 1)")
        tracemalloc.start()
        try:
            integrity.seal(connection)
            integrity.verify_records(connection)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < 12 * MIB


def test_a_commit_that_waits_for_the_disk_keeps_no_expired_values():
    store = Store(A)
    store.track_disk_changes()
    store.write(Kind.REGISTER, "k", "v", 0.0)
    nothing = store.take_changes()._replace(stored=[])
    waiting = writer.Commit()
    for number in range(1, 101):
        record, later = (
            Record(Kind.REGISTER, f"k{number}", A, number, 1, Lease(bytes(MIB), 5, False, 1)),
            writer.Commit(),
        )
        later.add(nothing._replace(runs=[KeyRun([record], [7.0])], removed=[(A, number - 1)]), 0.0, number)
        waiting.merge(later)
    assert sum(len(run.records) for run in waiting.runs) + len(waiting.stored) < 10
    assert all(entry.timer_end == 7.0 for entry in waiting.stored.values())


@pytest.mark.parametrize(("removed", "runs"), [([], 20), ([(A, 1)], 2)], ids=["join", "overwritten"])
def test_plain_values_stay_in_their_runs_until_one_may_have_been_replaced(removed, runs):
    store, waiting = Store(A), writer.Commit()
    store.track_disk_changes()
    store.write(Kind.REGISTER, "k", "v", 0.0)
    nothing = store.take_changes()._replace(stored=[], removed=removed)
    for number in range(2, 22):
        record = Record(Kind.REGISTER, f"k{number}", A, number, 1, bytes(MIB))
        waiting.add(nothing._replace(runs=[KeyRun([record])]), 0.0, number)
    assert len(waiting.runs) == runs


async def test_a_node_whose_disk_is_too_far_behind_takes_no_more_rumors(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "MAX_PENDING_CHANGES", 20)
    async with Node(config("a")) as a, Node(config("b", a, data_dir=str(tmp_path))) as b:
        await wait_for_links(a, b)
        with failing_disks():
            await a.kv.put_many({f"first{number}": "v" for number in range(30)})
            await until(lambda: b.engine.store.registers.get("first29"))
            await until(b.driver.streams.is_swamped)
            await a.kv.put("second", "v")
            heartbeats = b.driver.streams.received["heartbeat"]
            await until(lambda: b.driver.streams.received["heartbeat"] > heartbeats + 1)
            assert b.engine.store.registers.get("second") is None
        await agree(a, b)


async def test_the_backlog_of_a_failing_disk_may_take_only_a_share_of_the_data_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "CLIENT_MARGIN", 10)
    async with Node(config("a", data_dir=str(tmp_path), max_data_bytes=4 * MIB)) as a:
        with failing_disks():
            a.engine.store.merge([register(f"k{number}", "v", B, number) for number in range(1, 4_001)], 0.0)
            await until(a.driver.streams.is_swamped)
