"""Receiving a delta: each chunk is validated as a whole, and the sender's coverage is adopted only at the end."""

import pytest

from gossip_grpc.core.model.lamport import MAX_CLOCK
from gossip_grpc.core.model.records import Kind, Origin
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.digests import Delta, Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.sync.inbound import MAX_LOGGED_KEY_LENGTH, InboundDelta, check_records
from gossip_grpc.errors import Reason, RemoteError
from tests.support.samples import A, B, C, D, cover_dots, register


def sender_of(count: int) -> Store:
    """A store with registers k0, k1, ..., the first of them written twice."""
    store = Store(B)
    for number in range(count):
        store.write(Kind.REGISTER, f"k{number}", "1", 0.0)
    store.write(Kind.REGISTER, "k0", "2", 0.0)
    return store


def test_an_interrupted_delta_covers_the_received_records_and_resumes_with_the_rest() -> None:
    sender, here = sender_of(4), Store(A)
    delta = sender.delta(here.digest())
    InboundDelta(here, delta).merge(delta.records[:2], 0.0)
    assert here.coverage == cover_dots(record.dot for record in delta.records[:2])
    rest = sender.delta(here.digest())
    assert rest.records == delta.records[2:]
    inbound = InboundDelta(here, rest)
    inbound.merge(rest.records, 0.0)
    inbound.complete()
    assert here.coverage == sender.coverage
    assert here.fingerprint == sender.fingerprint


def test_an_interrupted_full_delta_drops_nothing_and_the_next_sync_leaves_no_gap() -> None:
    sender, other, here = sender_of(3), Store(C), Store(A)
    here.merge(sender.delta(Digest()).records, 0.0)
    other.complete_delta(Delta(Digest(), sender.digest()))  # covers all the sender covers
    other.merge(sender.delta(Digest()).records, 0.0, repair=True)
    sender.write(Kind.REGISTER, "k1", None, 0.0)
    sender.purge(1.0, 0.0)

    delta = sender.delta(here.digest())
    assert delta.full
    InboundDelta(here, delta).merge(delta.records[:1], 0.0)
    assert here.registers.get("k1") is not None
    assert not here.coverage.includes(sender.coverage)

    delta = other.delta(here.digest())
    inbound = InboundDelta(here, delta)
    inbound.merge(delta.records, 0.0)
    inbound.complete()
    assert not here.coverage.covers(B, 5), "the deletion, which only the sender covers"
    assert sender.delta(here.digest()).full


def test_a_delta_counts_new_known_and_dropped_records() -> None:
    sender, here = sender_of(3), Store(A)
    ghost = register("ghost", "1", B, 1)
    here.merge([ghost, sender.delta(Digest()).records[0]], 0.0)
    sender.floor = {B: 4}
    delta = sender.delta(here.digest())
    inbound = InboundDelta(here, delta)
    inbound.merge(delta.records, 0.0)
    inbound.complete()
    assert (inbound.merged, inbound.ignored, inbound.dropped) == (2, 0, 1)
    inbound.merge(delta.records, 0.0)
    assert inbound.ignored == 2


def test_in_a_full_delta_without_held_dots_the_received_records_count_as_held() -> None:
    here = Store(A)
    kept, ghost = register("x", "1", B, 1), register("y", "1", B, 2)
    here.merge([kept, ghost], 0.0)
    inbound = InboundDelta(here, Delta(Digest(), Digest(Coverage({B: 2})), full=True))
    inbound.merge([kept], 0.0)
    inbound.complete()
    assert here.registers.get("x") == kept
    assert here.registers.get("y") is None


def test_superseded_records_do_not_count_as_held() -> None:
    here = Store(A)
    held = register("x", "1", B, 1)
    here.merge([held], 0.0)
    header = Delta(Digest(), Digest(Coverage({B: 1})), full=True)
    inbound = InboundDelta(here, header)
    inbound.merge([held], 0.0, superseded=True)
    inbound.complete()
    assert here.registers.get("x") is None
    assert inbound.dropped == 1


def test_a_repair_merges_records_that_are_already_covered() -> None:
    sender, here = sender_of(2), Store(A)
    here.complete_delta(Delta(Digest(), sender.digest()))  # covers all, holds nothing
    delta = sender.delta(here.digest(), repair=True)
    inbound = InboundDelta(here, delta)
    inbound.merge(delta.records, 0.0)
    inbound.complete()
    assert here.fingerprint == sender.fingerprint
    assert inbound.merged == 2


def test_a_delta_made_for_another_run_of_this_node_is_rejected() -> None:
    here = Store(A)
    here.run = 7
    header = Delta(Digest(run=6), Digest(Coverage({B: 5})))
    with pytest.raises(RemoteError, match="compare digests again") as caught:
        InboundDelta(here, header)
    assert (caught.value.reason, caught.value.field) == (Reason.BROKEN_TRANSFER, "delta.header.base.run")


@pytest.mark.parametrize("superseded", [False, True])
def test_a_chunk_with_a_poisoned_clock_is_rejected_whole(superseded: bool) -> None:
    here = Store(A)
    inbound = InboundDelta(here, Delta(Digest(), Digest(Coverage({B: 2})), full=True))
    chunk = [register("x", "1", B, 1), register("y", "1", B, 2, clock=MAX_CLOCK)]
    with pytest.raises(RemoteError) as caught:
        inbound.merge(chunk, 0.0, superseded=superseded)
    assert caught.value.reason is Reason.CLOCK_POISON
    assert here.coverage == Coverage()
    assert here.clock.time == 0
    assert list(here.records()) == []
    assert inbound.merged == inbound.ignored == 0


def test_a_repair_continues_if_tombstones_known_at_the_comparison_are_purged() -> None:
    here, there = Store(A), Store(B)
    records = [there.write(Kind.REGISTER, key, "1", 0.0) for key in "xyz"]
    removed = there.write(Kind.REGISTER, "x", None, 0.0)
    here.merge([*records, removed], 0.0)
    here.learn_context(there.context)
    here.forget(Kind.REGISTER, "y")
    repair = InboundDelta(here, there.delta(here.digest(), repair=True))
    assert here.purge(10.0, 5.0) == 1
    repair.merge(repair.header.records, 10.0)
    repair.complete()
    assert list(here.registers.keys.after()) == ["y", "z"]
    assert here.fingerprint == there.fingerprint


def test_a_repair_is_rejected_if_a_tombstone_newer_than_the_comparison_is_purged() -> None:
    here, there = Store(A), Store(B)
    added = there.write(Kind.REGISTER, "x", "1", 0.0)
    here.merge([added], 0.0)
    repair = InboundDelta(here, there.delta(here.digest(), repair=True))
    here.write(Kind.REGISTER, "x", None, 1.0)
    repair.merge([added], 2.0)
    assert here.registers.get("x") is None, "the tombstone is there and wins"
    here.learn_context({B: 1})
    assert here.purge(10.0, 5.0) == 1
    with pytest.raises(RemoteError, match="compare digests again") as caught:
        repair.merge([added], 11.0)
    assert caught.value.reason is Reason.BROKEN_TRANSFER
    assert here.registers.get("x") is None


def test_a_delta_with_a_poisoned_clock_is_rejected_before_anything_is_merged() -> None:
    header = Delta(Digest(), Digest(Coverage({B: 2})), clock=MAX_CLOCK)
    with pytest.raises(RemoteError) as caught:
        InboundDelta(Store(A), header)
    assert caught.value.reason is Reason.CLOCK_POISON


def test_an_empty_list_of_records_passes_the_clock_check() -> None:
    check_records(Store(A), [])


def test_a_peer_cannot_claim_writes_of_this_node_that_it_never_made() -> None:
    here = Store(A)
    mine = here.write(Kind.REGISTER, "k", "1", 0.0)
    check_records(here, [mine])
    with pytest.raises(RemoteError, match="has not made"):
        check_records(here, [register("x", "1", A, 2)])
    with pytest.raises(RemoteError, match="has not made") as caught:
        InboundDelta(here, Delta(Digest(), Digest(Coverage({A: 2}))))
    assert caught.value.field == "delta.header.snapshot"


def test_a_write_without_a_generation_is_rejected_since_it_would_block_a_joining_node() -> None:
    nobody = Origin("c", 0)
    with pytest.raises(RemoteError, match="has no generation"):
        check_records(Store(A), [register("k", "1", nobody, 1)])
    with pytest.raises(RemoteError, match="has no generation"):
        InboundDelta(Store(A), Delta(Digest(), Digest(Coverage({nobody: 1}))))


def test_an_impossible_generation_is_rejected() -> None:
    here, giant = Store(A), Origin("n", 2**63)
    with pytest.raises(RemoteError, match="ahead of this node's") as caught:
        check_records(here, [register("x", "1", giant, 1)])
    assert caught.value.reason is Reason.CLOCK_POISON
    with pytest.raises(RemoteError, match="ahead of this node's"):
        InboundDelta(here, Delta(Digest(), Digest(Coverage({giant: 1}))))
    inbound = InboundDelta(here, Delta(Digest(), Digest()))
    with pytest.raises(RemoteError, match="ahead of this node's"):
        inbound.extend_snapshot(Digest(Coverage({giant: 1})))


def test_a_snapshot_may_arrive_in_several_chunks() -> None:
    here = Store(A)
    inbound = InboundDelta(here, Delta(Digest(), Digest(Coverage({B: 5}), {B: 1}, {B: 2}, named={B})))
    inbound.extend_snapshot(Digest(Coverage({C: 3}), {C: 1}, {C: 2}, named={C}))
    inbound.complete()
    assert here.coverage == Coverage({B: 5, C: 3})
    assert here.context == {B: 2, C: 2}


def test_a_repair_reports_the_differences_that_it_found() -> None:
    here, there = Store(A), Store(B)
    same, other = register("same", "v", C, 1), register("other", "new", C, 2, clock=5)
    there.merge(
        [
            same,
            other,
            register("missing", "v", C, 3),
            register("gone", "v", C, 5),
            register("lost", "old", C, 4, clock=1),
        ],
        0.0,
    )
    here.merge([same, register("other", "old", C, 2, clock=1), register("lost", "new", C, 4, clock=9)], 0.0)
    here.complete_delta(Delta(Digest(), Digest(there.coverage.copy())))
    repair = InboundDelta(here, there.delta(here.digest(), repair=True))
    repair.merge(there.delta(Digest()).records, 1.0)
    assert (repair.missing, repair.older, repair.example) == (2, 1, "REGISTER other")
    repair.merge([], 1.0)
    repair.merge([register("superseded", None, D, 1)], 1.0, superseded=True)
    assert (repair.missing, repair.older) == (2, 1)
    plain = InboundDelta(here, there.delta(here.digest()))
    plain.merge([register("new", "v", C, 9)], 1.0)
    assert (plain.missing, plain.older, plain.example) == (0, 0, "")


def test_a_reported_example_fits_on_one_line() -> None:
    here, there = Store(A), Store(B)
    there.write(Kind.REGISTER, "k" * 500, "v", 0.0)
    here.complete_delta(Delta(Digest(), there.digest()))
    repair = InboundDelta(here, there.delta(here.digest(), repair=True))
    repair.merge(there.delta(Digest()).records, 1.0)
    assert len(repair.example) == MAX_LOGGED_KEY_LENGTH


def test_a_repair_reports_its_likely_cause() -> None:
    here, there = Store(A), Store(B)
    record = register("x", "v", C, 1)
    here.merge([record], 0.0)
    there.merge([record], 0.0)

    def cause() -> str:
        repair = InboundDelta(here, there.delta(here.digest(), repair=True))
        repair.merge(repair.header.records, 1.0)
        return repair.likely_cause

    assert cause() == "nothing was missing here"
    here.forget(Kind.REGISTER, "x")
    assert cause() == "something is corrupt"
    here.forget(Kind.REGISTER, "x")
    here.floor[C] = 1
    assert cause() == "a write arrived after its tombstone was purged, or something is corrupt"
