"""A retried counter addition counts once, at whichever nodes it is applied and in whatever order they sync."""

import itertools
import random
from collections import defaultdict

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip_grpc.core.crdt.counter.idempotency import VOID_BATCH_SIZE, ReceiptIndex
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.messages import Records, Send
from gossip_grpc.core.model.changes import CounterUpdate
from gossip_grpc.core.model.records import Actor, CounterKey, Dot, Kind, Member, Origin, Record
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError
from tests.core.crdt.shadow import Shadow
from tests.core.replica.test_store import check
from tests.support.samples import A, B, C, D, receipt, reset, share, void

# The writes of a and b when one caller retried at both: each added 5, besides its own other additions.
AT_A = [share("n", 1, 0, A, 1), receipt("n", "r", 5, (6, 0), A, 2), share("n", 6, 0, A, 3)]
AT_B = [receipt("n", "r", 5, (5, 0), B, 4), share("n", 5, 0, B, 5), share("n", 7, 0, B, 6)]
AT_D = [receipt("n", "r", 5, (5, 3), D, 7), share("n", 5, 3, D, 8)]


def merged_store(*messages: list[Record], origin: Origin = C) -> Store:
    """Return a store that has merged the messages, and has voided duplicates after each of them."""
    store = Store(origin)
    for records in messages:
        store.merge(records, 0.0)
        store.void_duplicates(0.0)
        check(store)
    return store


def voids(store: Store) -> list[object]:
    return [record.slot for record in store.records() if record.kind is Kind.COUNTER_VOID]


# In the store


def test_a_request_applied_at_two_nodes_counts_once_where_both_are_known() -> None:
    store = merged_store(AT_A)
    assert store.counters.value("n") == 6
    store = merged_store(AT_A, AT_B)
    assert store.counters.value("n") == 1 + 5 + 2
    assert voids(store) == [("n", 5, (A, (6, 0)), (B, (5, 0)))]


@pytest.mark.parametrize("order", list(itertools.permutations([AT_A, AT_B, AT_D])))
def test_every_node_picks_the_same_addition_as_the_original(order: tuple[list[Record], ...]) -> None:
    store = merged_store(*order)
    assert store.counters.value("n") == 1 + 5 + 2 - 3
    counted = store.receipts.find_applied("n", "r")
    assert counted is not None
    assert counted.origin == A


def test_records_may_arrive_one_by_one_in_any_order() -> None:
    records = AT_A + AT_B + AT_D
    for seed in range(200):
        shuffled = records[:]
        random.Random(seed).shuffle(shuffled)
        assert merged_store(*([record] for record in shuffled)).counters.value("n") == 1 + 5 + 2 - 3


def test_identical_voids_from_several_nodes_cancel_once() -> None:
    here, there = merged_store(AT_A, AT_B), merged_store(AT_B, AT_A, origin=Origin("e", 1))
    for one, other in ((here, there), (there, here)):
        one.merge(other.delta(Digest()).records, 0.0)
        check(one)
        assert one.counters.value("n") == 8
    assert here.fingerprint == there.fingerprint
    assert voids(here) == voids(there)


def test_an_addition_counts_if_its_duplicate_is_unknown() -> None:
    # Node a may have been lost with its share. Then only b's addition remains.
    store = merged_store([AT_A[1]], AT_B)
    assert store.counters.value("n") == 7
    assert voids(store) == []
    store.merge([AT_A[2]], 0.0)
    store.void_duplicates(0.0)
    assert store.counters.value("n") == 8


def test_a_receipt_without_its_share_does_not_count_as_applied() -> None:
    store = merged_store([AT_A[0], AT_A[1]])
    assert store.receipts.find_applied("n", "r") is None
    store.merge([AT_A[2]], 0.0)
    assert store.receipts.find_applied("n", "r") == AT_A[1]
    assert store.receipts.find_applied("n", "other") is None
    assert store.receipts.find_applied("other", "r") is None


def test_a_node_immediately_voids_only_its_own_duplicates() -> None:
    bystander, party = Store(C), Store(B)
    for store in (bystander, party):
        store.merge(AT_A + AT_B, 0.0)
    assert bystander.void_duplicates(0.0, own=True) == []
    assert [record.kind for record in party.void_duplicates(0.0, own=True)] == [Kind.COUNTER_VOID]
    # If the nodes involved are gone, another node writes the void later.
    assert [record.kind for record in bystander.void_duplicates(1.0)] == [Kind.COUNTER_VOID]
    assert bystander.counters.value("n") == party.counters.value("n") == 8


def test_voids_are_not_recomputed_for_each_addition() -> None:
    store = Store(C)
    store.merge([share("n", 10_000, 0, B, 20_000), share("n", 5_000, 0, A, 20_000)], 0.0)
    store.merge([void("n", 1, (A, (mark, 0)), (B, (mark, 0)), A, mark) for mark in range(1, 5_001)], 0.0)
    assert store.counters.value("n") == 10_000
    store.counters._counters["n"].actors[B].linked.clear()  # noqa: SLF001  a rescan would find none
    store.merge([share("n", 10_001, 0, B, 20_001)], 0.0)
    assert store.counters.value("n") == 10_001


def test_receipts_waiting_for_their_shares_cost_no_work() -> None:
    asked: list[tuple[CounterKey, Actor]] = []
    shares: dict[Actor, tuple[int, int]] = {}

    def sums(key: CounterKey, origin: Actor) -> tuple[int, int]:
        asked.append((key, origin))
        return shares.get(origin, (0, 0))

    requests = ReceiptIndex(sums, lambda *_: False, "c")
    for number in range(1, 2 * VOID_BATCH_SIZE):
        for origin in (A, B):
            one = receipt("n", f"r{number}", 1, (number, 0), origin, number)
            requests.on_slot_change(None, one, one, 0.0)
    assert requests.take_duplicates(own=False) == []
    asked.clear()
    assert requests.take_duplicates(own=False) == []
    assert asked == []
    # When the shares arrive, the receipts are processed in batches.
    for origin in (A, B):
        shares[origin] = (2 * VOID_BATCH_SIZE, 0)
        requests.on_share_change("n", origin)
    found = [len(requests.take_duplicates(own=False)) for _ in range(6)]
    assert sum(found) == 2 * VOID_BATCH_SIZE - 1
    assert max(found) <= VOID_BATCH_SIZE


def test_a_waiting_receipt_can_expire() -> None:
    store = merged_store([AT_A[1], receipt("n", "s", 5, (20, 0), A, 9)], [AT_B[0], receipt("n", "s", 5, (20, 0), B, 9)])
    store.merge([AT_D[0]], 30.0)
    store.forget_receipts(60.0, 60.0, 0)
    assert len(store.receipts) == 1
    assert store.void_duplicates(0.0) == []


SEEN_AT_B = reset("n", B, (5, 0), C, 20)
"""Resets b's addition for the request, but not b's later additions."""


@pytest.mark.parametrize("order", list(itertools.permutations([AT_A, AT_B, AT_D, [SEEN_AT_B]])))
def test_a_reset_that_observed_a_request_cancels_it_on_every_node(order: tuple[list[Record], ...]) -> None:
    # Additions that no reset observed survive: 1 from a, 2 from b, -3 from d.
    assert merged_store(*order).counters.value("n") == 1 + 2 - 3


def test_a_void_shows_that_a_reset_observed_a_request_whose_share_is_lost() -> None:
    store = merged_store(AT_A, [SEEN_AT_B])
    assert store.counters.value("n") == 1 + 5
    store.merge([one for one in merged_store(AT_A, AT_B).records() if one.kind is Kind.COUNTER_VOID], 0.0)
    assert store.counters.value("n") == 1


def test_a_reset_does_not_cancel_a_request_that_it_did_not_observe() -> None:
    assert merged_store([reset("n", B, (0, 0), C, 20)], AT_A, AT_B).counters.value("n") == 8
    assert merged_store(AT_A, AT_B, [reset("n", A, (1, 0), C, 20)]).counters.value("n") == 7


ONE = void("n", 5, (A, (6, 0)), (B, (5, 0)), D, 9)
"""The void for a request that both a and b applied."""


def test_of_two_duplicate_additions_the_one_that_is_present_counts() -> None:
    # The void arrives first, or all nodes with the other addition have lost their disks.
    for there, value in ((AT_A, 6), (AT_B, 7)):
        store = merged_store([ONE])
        assert list(store.counters.keys.after()) == ["n"]
        assert store.counters.value("n") == 0
        store.merge(there, 0.0)
        assert store.counters.value("n") == value
        assert {record.kind for record in store.counters.session_records("n")} == {
            Kind.COUNTER_SHARE,
            Kind.COUNTER_VOID,
        }


def test_superseding_a_void_does_not_change_the_value() -> None:
    again = void("n", 5, (A, (6, 0)), (B, (5, 0)), A, 12)
    assert merged_store(AT_A, AT_B, [ONE], [again]).counters.value("n") == 8
    # A faulty node's void names other additions, and nodes still converge.
    for order in itertools.permutations([AT_A, AT_B, [ONE], [void("n", 4, (A, (6, 0)), (B, (5, 0)), D, 13)]]):
        assert merged_store(*order).counters.value("n") == 4


def test_one_request_id_with_different_amounts_is_two_additions() -> None:
    other = [receipt("n", "r", 4, (4, 0), B, 4), share("n", 4, 0, B, 5)]
    assert merged_store(AT_A, other).counters.value("n") == 10


@settings(max_examples=50)
@given(st.integers(0, 2**32))
def test_nodes_converge_in_any_order_and_resets_cancel_only_observed_additions(seed: int) -> None:
    """Four nodes each apply some of the requests, plus their own additions. Resets observe partial states."""
    rng = random.Random(seed)
    messages: list[list[Record]] = []
    marks: dict[str, list[tuple[Origin, tuple[int, int]]]] = defaultdict(list)
    sums: dict[Origin, list[tuple[int, int]]] = {}
    for origin in (A, B, C, D):
        seen, sequence = [(0, 0)], 0
        for name in rng.sample("pqrst", rng.randint(1, 5)):
            amount = "pqrst".index(name) % 2 * 8 - 5  # -5 or 3
            sequence += 2
            seen.append((seen[-1][0] + max(amount, 0), seen[-1][1] + max(-amount, 0)))
            marks[name if rng.random() < 0.8 else f"{name} of {origin}"].append((origin, seen[-1]))
            request_id = next(request for request, where in marks.items() if where[-1] == (origin, seen[-1]))
            messages.append([receipt("n", request_id, amount, seen[-1], origin, sequence - 1)])
            messages.append([share("n", *seen[-1], origin, sequence)])
        sums[origin] = seen
    other = Origin("e", 1)
    resets = {origin: rng.choice(seen) for origin, seen in sums.items() if rng.random() < 0.4}
    messages += [[reset("n", origin, seen, other, n)] for n, (origin, seen) in enumerate(resets.items(), start=1)]
    expected = sum(
        "pqrst".index(request_id[0]) % 2 * 8 - 5
        for request_id, where in marks.items()
        if not any(mark <= resets.get(origin, (0, 0)) for origin, mark in where)
    )
    values = set()
    for _ in range(3):
        rng.shuffle(messages)
        store = Store(Origin("f", 1))
        for records in messages:
            store.merge(records, 0.0)
            store.void_duplicates(0.0)
        check(store)
        values.add(store.counters.value("n"))
    assert values == {expected}


def test_a_watcher_sees_every_value_that_the_node_had() -> None:
    store = merged_store(AT_A)
    store.changes.set_watched(on=True)
    store.merge(AT_B, 0.0)
    store.void_duplicates(0.0)
    seen = [(one.before, one.after) for one in store.changes.take_updates() if isinstance(one, CounterUpdate)]
    assert seen == [(6, 11), (11, 13), (13, 8)]


def test_receipts_expire_after_their_retention_and_never_return() -> None:
    store = merged_store(AT_A, AT_B)
    before = store.counters.value("n"), store.fingerprint
    store.forget_receipts(59.0, 60.0, 100)
    assert len(store.receipts) == 2
    store.forget_receipts(60.0, 60.0, 100)
    assert len(store.receipts) == 0
    assert store.receipts.find_applied("n", "r") is None
    store.merge(AT_A + AT_B, 61.0)
    assert len(store.receipts) == 0
    assert (store.counters.value("n"), store.fingerprint) == before


def test_no_receipt_is_evicted_while_its_request_may_be_retried() -> None:
    store = Store(C)
    for number in range(5):
        store.merge([receipt("n", f"r{number}", 1, (1, 0), A, number + 1)], float(number))
    store.forget_receipts(5.0, 60.0, 0)
    assert (len(store.receipts), store.receipts.evicted) == (5, 0)


def test_pending_duplicates_are_still_found_after_one_of_three_receipts_expires() -> None:
    store = Store(C)
    store.merge([AT_D[0]], 0.0)
    store.merge(AT_A + AT_B[:1], 10.0)
    store.forget_receipts(60.0, 60.0, 100)
    assert len(store.receipts) == 2
    store.merge(AT_B[1:], 61.0)
    store.void_duplicates(61.0)
    assert store.counters.value("n") == 8


def test_each_duplicate_addition_of_one_node_is_voided_separately() -> None:
    both = [*AT_B, receipt("n", "s", 2, (9, 0), B, 7), share("n", 9, 0, B, 8)]
    store = merged_store(AT_A, both, [receipt("n", "s", 2, (8, 0), A, 4), share("n", 8, 0, A, 5)])
    assert store.counters.value("n") == 1 + 5 + 2 + 2
    store.merge([void("n", 5, (A, (6, 0)), (B, (5, 0)), D, 30)], 0.0)  # another node's void supersedes one of them
    check(store)
    assert store.counters.value("n") == 10


def test_an_addition_replaced_by_an_unnamed_one_does_not_count() -> None:
    replaced = void("n", 5, (B, (5, 0)), (B, (5, 0)), D, 30)
    store = merged_store(AT_B, [replaced])
    assert store.counters.value("n") == 2
    store = merged_store([replaced, void("n", 5, (B, (5, 0)), (B, (5, 0)), C, 31)], AT_B)
    assert store.counters.value("n") == 2
    for order in itertools.permutations([AT_A, AT_B, AT_D, [replaced]]):  # now the addition that counts is known
        assert merged_store(*order).counters.value("n") == 1 + 5 + 2 - 3
    store.merge([reset("n", B, (5, 0), A, 4)], 0.0)
    store.merge([*AT_A], 0.0)
    store.void_duplicates(0.0)
    check(store)
    assert store.counters.value("n") == 1 + 2


def test_nodes_that_expire_receipts_at_different_times_agree_on_the_value() -> None:
    here, there = merged_store(AT_A), merged_store(AT_B, origin=Origin("e", 1))
    here.forget_receipts(100.0, 60.0, 100)
    for _ in range(2):
        for one, other in ((here, there), (there, here)):
            one.merge(other.delta(one.digest()).records, 100.0)
            one.void_duplicates(100.0)
    # One of the nodes still had both receipts.
    assert here.counters.value("n") == there.counters.value("n")
    assert here.fingerprint == there.fingerprint


def test_a_later_receipt_of_the_same_origin_replaces_the_one_that_it_expired() -> None:
    later = receipt("n", "r", 5, (12, 0), B, 8)
    store = merged_store(AT_B, [later, share("n", 12, 0, B, 9)])
    assert len(store.receipts) == 1
    assert store.receipts.find_applied("n", "r") == later
    assert merged_store([later, share("n", 12, 0, B, 9)], AT_B).receipts.find_applied("n", "r") == later


def test_a_repair_does_not_add_a_receipt_twice() -> None:
    store = merged_store(AT_A)
    store.merge(AT_A, 0.0, repair=True)
    assert len(store.receipts) == 1
    check(store)


def test_receipts_and_voids_are_persisted() -> None:
    store = merged_store(AT_A)
    disk = Shadow(store)
    store.merge(AT_B, 0.0)
    store.void_duplicates(0.0)
    disk.check(store, 0.0)
    store.forget_receipts(60.0, 60.0, 100)
    loaded = disk.check(store, 60.0)
    assert (loaded.counters.value("n"), len(loaded.receipts)) == (8, 0)


# At a node


def node(name: str = "a", **settings: object) -> Engine:
    member = Member(1, f"{name}:1")
    return Engine(Origin(name, 1), member, EngineSettings(**settings), random.Random(1), 0.0)  # type: ignore[arg-type]


def add(engine: Engine, amount: int = 5, request_id: str = "r", now: float = 0.0) -> Dot | None:
    """Add as a caller would, possibly as a retry. Returns the write that had already applied the request."""
    before = engine.writes.find_duplicate("n", amount, request_id)
    if before is None:
        engine.writes.add("n", amount, now, request_id=request_id)
    return before


def sync(engine: Engine, other: Engine, now: float = 0.0) -> None:
    """Immediately merge all records of one node into the other."""
    other.on_push(engine.store.origin, "x:1", engine.store.delta(other.digest()[0]).records, None, now)


def broadcast_kinds(engine: Engine) -> list[list[Kind]]:
    """Return the kinds of the records that a node sends to its neighbours, per message."""
    messages = [effect.message for effect in engine.effects() if isinstance(effect, Send)]
    return [[record.kind for record in message.records] for message in messages if isinstance(message, Records)]


def test_the_same_request_at_one_node_counts_once() -> None:
    engine = node()
    assert add(engine) is None
    assert engine.store.counters.value("n") == 5
    before = add(engine)
    assert before == Dot(engine.store.origin, engine.store.coverage.sequence(engine.store.origin))
    assert engine.store.counters.value("n") == 5
    add(engine, request_id="other")
    add(engine, request_id="")
    add(engine, request_id="")
    assert engine.store.counters.value("n") == 20


def test_reusing_a_request_id_with_another_amount_is_rejected() -> None:
    engine = node()
    add(engine)
    with pytest.raises(LocalError, match="request_id 'r' has added 5 to this counter, not 6") as caught:
        add(engine, amount=6)
    assert caught.value.field == "request_id"
    assert engine.store.counters.value("n") == 5


def test_an_addition_of_0_leaves_no_receipt() -> None:
    engine = node()
    assert engine.writes.add("n", 0, 0.0, request_id="r") is None
    assert len(engine.store.receipts) == 0


def test_a_node_that_received_a_request_by_gossip_does_not_apply_it_again() -> None:
    one, other = node("a"), node("b")
    add(one)
    sync(one, other)
    assert add(other) == Dot(one.store.origin, one.store.coverage.sequence(one.store.origin))
    assert other.store.counters.value("n") == 5


def test_a_duplicate_is_voided_when_the_nodes_sync_and_the_void_is_broadcast() -> None:
    one, other = node("a"), node("b")
    add(one, -5)
    add(other, -5)
    other.on_link_up(Origin("c", 1), "c:1", 0.0)
    sync(one, other)
    assert other.store.counters.value("n") == -5
    other.tick(1.0)
    assert Kind.COUNTER_VOID in {kind for kinds in broadcast_kinds(other) for kind in kinds}
    sync(other, one)
    assert one.store.counters.value("n") == -5


def test_a_reset_at_one_node_cancels_the_duplicate_at_another() -> None:
    cut_off, other = node("a"), node("b")
    add(cut_off)
    add(other)
    other.writes.reset("n", 0.0)
    sync(other, cut_off)
    sync(cut_off, other)
    assert (cut_off.store.counters.value("n"), other.store.counters.value("n")) == (0, 0)


def test_receipt_and_share_go_out_in_one_message() -> None:
    one, other = node("a"), node("b")
    sync(other, one)
    one.on_link_up(other.store.origin, "b:1", 0.0)
    one.tick(0.5)
    one.effects()
    add(one, now=1.0)
    one.tick(2.0)
    assert [Kind.COUNTER_RECEIPT, Kind.COUNTER_SHARE] in broadcast_kinds(one)


def test_a_node_writes_no_voids_until_it_is_ready() -> None:
    waiting = node("c", has_seeds=True, bootstrap_window=1.0)
    one, other = node("a"), node("b")
    add(one)
    add(other)
    sync(one, waiting)
    sync(other, waiting)
    assert waiting.store.counters.value("n") == 10
    waiting.tick(5.0)
    assert waiting.ready
    assert waiting.store.counters.value("n") == 5


def test_a_leaving_node_writes_no_voids() -> None:
    leaving, one, other = node("c"), node("a"), node("b")
    add(one)
    add(other)
    leaving.leave(0.0)
    sync(one, leaving)
    sync(other, leaving)
    assert voids(leaving.store) == []


def test_a_node_expires_receipts_according_to_its_settings() -> None:
    engine = node(request_retention=10.0)
    add(engine)
    add(engine, request_id="s")
    engine.tick(2.0)
    assert len(engine.store.receipts) == 2
    engine.tick(12.0)
    assert len(engine.store.receipts) == 0


def test_a_node_retains_a_receipt_for_an_hour() -> None:
    engine = node()
    add(engine)
    engine.tick(3_599.0)
    assert add(engine) is not None
    engine.tick(3_601.0)
    assert add(engine) is None
