"""Retired origins leave the version vector, and their dots stay covered."""

import pytest

from gossip_grpc.core.model.archive import ARCHIVE_PREFIX, decode_batch, encode_batch
from gossip_grpc.core.model.records import Kind, Member, Origin
from gossip_grpc.core.replica.digests import Delta
from gossip_grpc.core.replica.session import Session
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.inbound import InboundDelta
from gossip_grpc.errors import RemoteError
from gossip_grpc.lab.sim.disk import SimulatedDisk
from gossip_grpc.node.wire.digests import decode_delta, encode_delta

WORKER = Origin("worker", 5)


def push(delta: Delta, receiver: Store) -> None:
    chunks = [decode_delta(message) for message in encode_delta(delta, 4096)]
    inbound = InboundDelta(receiver, chunks[0].header)
    for chunk in chunks:
        inbound.merge(chunk.records, 0.0, superseded=chunk.superseded)
    inbound.complete()


def sync(sender: Store, receiver: Store) -> None:
    push(sender.delta(receiver.digest()), receiver)


class History:
    """A worker writes a key. While `away` is away, `server` deletes the key and reaps the worker."""

    def __init__(self) -> None:
        self.worker, self.server, self.away = Store(WORKER), Store(Origin("server", 1)), Store(Origin("away", 1))
        self.worker.write(Kind.MEMBER, "worker", Member(1, "worker:1"), 0.0)
        self.value = self.worker.write(Kind.REGISTER, "k", "old", 0.0)
        sync(self.worker, self.server)
        sync(self.worker, self.away)
        self.server.forget(Kind.MEMBER, "worker")
        assert self.server.retirement.find_candidates() == []
        self.server.write(Kind.REGISTER, "k", None, 0.0)
        self.server.purge(10.0, 1.0)


@pytest.fixture
def past() -> History:
    history = History()
    history.server.retirement.retire_origins(history.server.retirement.find_candidates(), 10.0)
    return history


def test_a_deleted_value_of_a_retired_origin_does_not_return(past: History) -> None:
    fresh = Store(Origin("fresh", 9))
    sync(past.server, fresh)
    sync(past.away, fresh)
    sync(fresh, past.away)
    for store in (past.server, fresh, past.away):
        assert store.registers.get("k") is None
        assert not store.members()
        assert store.digest().hash() == past.server.digest().hash()
        assert WORKER not in {*store.coverage.origins(), *store.floor, *store.context, *store.events.position()}
        assert Session(0, (past.value.dot,)).is_covered_by(store.coverage)


def test_a_retired_record_that_arrives_during_the_sync_is_dropped(past: History) -> None:
    fresh = Store(Origin("fresh", 9))
    delta = past.server.delta(fresh.digest())
    fresh.merge([past.value], 0.0)
    push(delta, fresh)
    assert fresh.records_for_slot(Kind.REGISTER, "k") == []
    assert fresh.digest().hash() == past.server.digest().hash()


def test_later_increments_of_a_retired_origin_count_in_any_order(past: History) -> None:
    shares = [past.worker.write(Kind.COUNTER_SHARE, (key, WORKER), (1, 0), 0.0) for key in "ab"]
    past.server.merge([shares[1], past.value], 0.0)
    assert (past.server.coverage.sequence(WORKER), past.server.registers.get("k")) == (2, None)
    past.server.merge(shares, 0.0)
    sync(past.worker, past.server)
    fresh = Store(Origin("fresh", 9))
    sync(past.server, fresh)
    assert (fresh.counters.value("a"), fresh.counters.value("b"), fresh.coverage.sequence(WORKER)) == (1, 1, 4)


def test_the_floor_of_a_later_delete_survives_an_earlier_retirement(past: History) -> None:
    past.worker.write(Kind.REGISTER, "other", None, 0.0)
    sync(past.worker, past.server)
    past.server.purge(20.0, 1.0)
    sync(past.server, past.away)
    assert past.away.floor[WORKER] == 3


def test_a_batch_has_no_effect_without_its_seal(past: History) -> None:
    past.away.merge(past.server.records(), 0.0)
    past.away.retirement.apply_sealed(past.away.coverage)
    assert WORKER in past.away.coverage.origins()
    assert past.server.delta(past.away.digest()).full


def test_the_archive_survives_a_restart(past: History) -> None:
    disk = SimulatedDisk()
    past.away.track_disk_changes()
    disk.save_changes(past.away)
    sync(past.server, past.away)
    disk.save_changes(past.away)
    loaded = disk.load(0.0, 0.0)
    assert loaded.merge([past.value], 0.0) == []
    assert loaded.digest().hash() == past.server.digest().hash()


def test_a_retired_node_lists_itself_until_it_takes_another_generation(past: History) -> None:
    sync(past.server, past.worker)
    assert (past.worker.next_sequence, list(past.worker.members())) == (3, ["worker"])
    assert past.worker.floor[WORKER] == 2
    past.worker.start_generation(WORKER.generation)
    assert past.worker.origin.generation > WORKER.generation
    assert WORKER not in past.worker.coverage.origins()


def test_a_stale_copy_of_a_retired_node_learns_of_its_later_writes(past: History) -> None:
    copy = Store(WORKER)
    copy.coverage.add(WORKER, 1)
    with pytest.raises(RemoteError, match="claims writes of this node"):
        sync(past.server, copy)


def test_only_a_node_that_missed_retired_writes_reports_an_event_gap(past: History) -> None:
    behind = Store(Origin("behind", 1))
    position = past.away.events.position()
    for store in (behind, past.away):
        sync(past.server, store)
    assert (behind.events.gaps.count, past.away.events.gaps.count) == (1, 0)
    assert not past.away.events.gaps.can_continue(position)
    assert past.server.events.gaps.can_continue(position | past.away.events.position())


def test_the_gap_of_a_dead_member_is_freed_with_its_origin(past: History) -> None:
    past.away.events.gaps.record_disappearance(WORKER)
    sync(past.server, past.away)
    assert all(origin.node_id != "worker" for origin in past.away.events.position())


def test_an_origin_with_gaps_or_lost_writes_stays_listed() -> None:
    store = Store(Origin("server", 1))
    store.coverage.add(WORKER, 2)
    store.coverage.mark_lost(Origin("crashed", 1), 1, 5)
    assert store.retirement.find_candidates() == []


def test_a_pushed_full_delta_drops_the_values_of_origins_that_digests_omit() -> None:
    past = History()
    past.server.coverage.max_recent = 1
    sync(past.server, past.away)
    assert past.away.registers.get("k") is None


@pytest.mark.parametrize("sequence", [1, 255, 256, 2**64 - 1])
def test_a_batch_holds_any_sequence(sequence: int) -> None:
    batch = decode_batch(encode_batch({Origin("other", 2**64 - 1): 7, WORKER: sequence}))
    assert (batch.size, batch.sequence(WORKER), batch.sequence(Origin("worker", 6))) == (2, sequence, 0)


@pytest.mark.parametrize("value", ["text", b"short", b"\xff" * 40])
def test_a_malformed_batch_is_ignored(value: str | bytes) -> None:
    store = Store(WORKER)
    for key in (f"{ARCHIVE_PREFIX}x", "next"):
        store.write(Kind.REGISTER, key, value, 0.0)
    store.retirement.apply_sealed(store.coverage)
    assert not store.coverage.archive.batches
