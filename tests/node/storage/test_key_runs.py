"""New keys that are merged in bulk reach the disk as runs, and a node that is killed during its join catches up."""

import asyncio
from pathlib import Path

import pytest

from gossip_grpc import Node
from gossip_grpc.client import Item
from gossip_grpc.core.model.records import Kind, Lease, Origin, Record
from gossip_grpc.core.replica.disk_export import expand_changes
from gossip_grpc.core.replica.invariants import Invariants
from gossip_grpc.core.replica.store import Store
from gossip_grpc.node.storage.writer import Storage
from tests.core.crdt.shadow import same
from tests.node.storage.test_storage import OFFSET, Followed, Held, followed
from tests.support.nodes import config, failing_disks, until
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.samples import A, B, register
from tests.support.timing import shorten

COUNT = 40
IN_A_MINUTE = int(1000 * (OFFSET + 60))

with_and_without_ttl = pytest.mark.parametrize("has_ttl", [False, True], ids=["plain", "ttl"])


def new_keys(*, has_ttl: bool, first: int = 1) -> list[Record]:
    """Text and bytes from node B."""
    values = {number: "text" if number % 2 else b"\0" for number in range(first, first + COUNT)}
    return [
        Record(
            Kind.REGISTER,
            f"k{number}",
            B,
            number,
            number,
            Lease(value, IN_A_MINUTE, False, 60_000) if has_ttl else value,
        )
        for number, value in values.items()
    ]


async def assert_restarts_as(path: Path, store: Store) -> None:
    async with followed(path) as restarted:
        restarted.store.reserved_sequence = store.reserved_sequence
        same(store, restarted.store)
        assert {one: restarted.store.timer_end(one) for one in store.records()} == {
            one: store.timer_end(one) for one in store.records()
        }


@pytest.mark.parametrize(
    "intruder",
    [
        "plain",
        None,
        Lease("node-bound", IN_A_MINUTE, True, 60_000),
        Lease("without a timer", IN_A_MINUTE),
        Lease("overdue", 5, False, 60_000),
    ],
)
@with_and_without_ttl
def test_a_run_leaves_the_same_store_and_disk_as_single_records(has_ttl: bool, intruder: object) -> None:
    records = [
        *new_keys(has_ttl=has_ttl),
        Record(Kind.REGISTER, "intruder", B, COUNT + 1, COUNT + 1, intruder),
        *new_keys(has_ttl=has_ttl, first=COUNT + 2),
        register("k1", "overwritten", B, 100),
        register("k2", None, A, 1, clock=101),
    ]
    time_left = {records[5].dot: 7.0, records[6].dot: 3600.0}
    bulk, single = Store(Origin("here", 1)), Store(Origin("here", 1))
    single.changes.set_watched(on=True)  # a watched store merges each record individually
    invariants = Invariants(bulk)
    for store in (bulk, single):
        store.wall_offset = OFFSET
        store.track_disk_changes()
        assert store.merge(records, 1.0, time_left=time_left) == records
    same(bulk, single)
    assert invariants.find_violations() == []
    with_runs, without = bulk.take_changes(), single.take_changes()
    assert with_runs is not None
    assert without is not None
    assert sum(len(run.records) for run in with_runs.runs) >= 2 * COUNT
    expanded = expand_changes(with_runs)
    assert (set(expanded.stored), set(expanded.removed)) == (set(without.stored), set(without.removed))


def test_the_invariants_cover_the_records_of_a_run() -> None:
    store = Store(A)
    invariants = Invariants(store)
    store.merge(new_keys(has_ttl=False), 0.0)
    store.clock.time = COUNT - 1
    assert len(invariants.find_violations()) == 1


@pytest.mark.parametrize("odd_one", [None, 0, 60, 119])
async def test_rows_that_share_columns_are_read_back(tmp_path: Path, odd_one: int | None) -> None:
    def change_elements(*, is_removed: bool) -> None:
        for number in range(120):
            key, adder = ("other", B) if number == odd_one else ("set", one.store.origin)
            one.store.write(Kind.SET_ELEMENT, (key, str(number), adder), (number + 1, is_removed), 0.0)

    for is_removed in False, True:
        async with followed(tmp_path) as one:
            change_elements(is_removed=is_removed)
            await one.save()
        await assert_restarts_as(tmp_path, one.store)


def change_keys(one: Followed) -> None:
    one.store.merge([register("k1", "overwritten", B, 100), register("k2", None, B, 101)], 0.0)
    one.store.write(Kind.REGISTER, "k3", "from another node", 0.0)


@pytest.mark.parametrize("shared", ["export", "commit", "nothing"])
@with_and_without_ttl
async def test_later_changes_replace_the_rows_of_a_run(tmp_path: Path, has_ttl: bool, shared: str) -> None:
    async with followed(tmp_path) as one:
        one.store.wall_offset = OFFSET
        held = Held(one.storage)
        one.store.write(Kind.REGISTER, "first", "v", 0.0)
        one.submit()
        await held.in_commit()
        pending = one.storage.pending
        records = new_keys(has_ttl=has_ttl)
        one.store.merge(records, 0.0, time_left={records[5].dot: 7.0})
        if shared != "export":
            one.submit()
            assert one.storage.pending > pending + COUNT  # the backlog's limit counts each key
        if shared == "nothing":
            held.go_on.set()
            await one.save()
        change_keys(one)
        one.submit()
        held.go_on.set()
        await one.save()
    await assert_restarts_as(tmp_path, one.store)


async def test_a_run_survives_a_failed_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, "gossip_grpc.node.storage.writer.RETRY_INTERVAL", 0.01)
    async with followed(tmp_path) as one:
        with failing_disks():
            one.store.merge(new_keys(has_ttl=False), 0.0)
            one.submit()
            one.storage.flush()
            await until(lambda: one.storage.error)
            change_keys(one)
            ticket = one.submit()
        await until(lambda: one.storage.saved_ticket == ticket)
    await assert_restarts_as(tmp_path, one.store)


def count_stored_keys(directory: Path) -> int:
    """Check that a directory opens, and has exactly the keys that its version vector claims. Returns their number."""
    storage = Storage(directory, config().cluster, "joiner")
    state = storage.open(1, 0.0)
    asyncio.run(storage.close())
    records = [*state.plain_values, *(entry.record for entry in state.stored)]
    stored = {record.sequence for record in records if record.origin.node_id == "seed"}
    ranges = [
        covered
        for origin, known in state.origins.items()
        if origin.node_id == "seed"
        for covered in [(1, known.sequence), *known.above]
    ]
    assert stored == {sequence for first, last in ranges for sequence in range(first, last + 1)}
    return sum(record.kind is Kind.REGISTER for record in records)


@pytest.mark.long
async def test_a_node_that_is_killed_repeatedly_during_its_join_catches_up(tmp_path: Path) -> None:
    keys = 60_000
    async with Node(config("seed")) as seed:
        await seed.kv.put_many(
            (Item(f"k{number}", "v" * 100, 3600 if number // 1000 % 2 else None) for number in range(keys)),
            timeout=DEADLINE,
        )
        flags = ("--node-id", "joiner", "--join", seed.peer_address, "--data-dir", str(tmp_path))
        stored = [0]
        for thousands in (0, 1, 10):  # the next commit is in progress, because records keep arriving
            joiner = await NodeProcess.start(*flags)
            try:
                async with joiner.client() as client, asyncio.timeout(DEADLINE):
                    while thousands and not (status := await client.status(timeout=DEADLINE)).ready:
                        assert status.storage is not None
                        if status.records - status.storage.pending_changes > stored[-1] + thousands * 1000:
                            break
            finally:
                await joiner.close()  # SIGKILL
            stored.append(await asyncio.to_thread(count_stored_keys, tmp_path))
        assert stored == sorted(stored)
        assert any(0 < count < keys for count in stored)
        joiner = await NodeProcess.start(*flags)
        try:
            await joiner.wait_for_log("ready")
            async with joiner.client() as client:
                status = await client.status(timeout=DEADLINE)
            assert (status.records, status.fingerprint) == (keys, (await seed.status()).fingerprint)
            assert status.gossip.records_merged < keys  # the stored keys were not fetched again
            joiner.terminate()
            await joiner.wait()
        finally:
            await joiner.close()
        assert await asyncio.to_thread(count_stored_keys, tmp_path) == keys
