"""A large transfer resumes after an interruption, and completes even if it is interrupted repeatedly.

A bulk merge gives the same result as merging the records one by one.
"""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core import broadcast
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import Call, PullRequest, PushRequest, Round
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import Kind, Member, Origin, Receipt, Record
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.peers.protocol import PeerProtocol
from gossip_grpc.node.wire.digests import decode_delta, encode_delta
from tests.support import samples
from tests.support.samples import count_guards

RECORDS = 3_000
CUTS = 100


def protocol(name: str) -> PeerProtocol:
    settings = EngineSettings(limits=Limits(chunk_bytes=1024))
    engine = Engine(Origin(name, 1), Member(0, f"{name}:1"), settings, random.Random(1), 0.0)
    return PeerProtocol(engine, cluster="c")


def filled_protocol() -> PeerProtocol:
    node = protocol("full")
    for number in range(RECORDS):
        node.engine.writes.put(f"k{number}", "v" * 50, 0.0)
    for number in range(0, RECORDS, 10):
        node.engine.writes.delete(f"k{number}", 0.0)
    return node


def fetch(here: PeerProtocol, there: PeerProtocol, chunks: int | None = None) -> int:
    """Fetch the missing records, or only the first chunks. Returns the number of records received."""
    digest = here.engine.digest()[0]
    peer = Peer(there.sender.address, there.sender.node_id)
    call = Call(peer, PullRequest(digest=digest), Round(peer, fetches=True, sends=False, sent=digest.coverage))
    exchange = here.begin_call(call)
    raw = exchange.next_request()
    assert raw is not None
    came = 0
    answers = there.handle_pull(peer_pb2.PullRequest.FromString(raw), 0.0)
    for number, answer in enumerate(answers):
        if number == chunks:
            answers.close()
            here.on_call_failure(call, "cut", 0.0, answered=False)
            return came
        delta = answer.delta
        came += len(delta.columns.keys) + len(delta.registers) + len(delta.members)
        exchange.on_response(answer.SerializeToString(), 0.0)
    exchange.finish(0.0)
    return came


def push(here: PeerProtocol, there: PeerProtocol, chunks: int | None = None) -> None:
    """Push the records that the other side lacks, or only the first chunks."""
    peer = Peer(there.sender.address, there.sender.node_id)
    delta = here.engine.store.delta(there.engine.digest()[0])
    call = Call(peer, PushRequest(delta=delta), Round(peer, fetches=False, sends=True, sent=delta.snapshot.coverage))
    exchange = here.begin_call(call)
    number = 0
    while (raw := exchange.next_request()) is not None:
        if number == chunks:
            here.on_call_failure(call, "cut", 0.0, answered=False)
            return
        exchange.on_response(there.handle_push(peer_pb2.PushRequest.FromString(raw), 0.0).SerializeToString(), 0.0)
        number += 1
    exchange.finish(0.0)


def state(node: PeerProtocol) -> tuple[object, ...]:
    store = node.engine.store
    values = {key: store.registers.get(key).content for key in store.registers.keys.after()}  # type: ignore[union-attr]
    return values, store.live_count, store.tombstone_count, store.fingerprint


def test_an_interrupted_transfer_resumes_where_it_stopped() -> None:
    here, there = protocol("empty"), filled_protocol()
    whole = fetch(protocol("other"), there)
    first = fetch(here, there, chunks=100)
    covered = here.engine.store.coverage.copy()
    assert 0 < first < whole
    assert not covered.includes(there.engine.store.coverage), "records that did not arrive are not covered"
    assert fetch(here, there) == whole - first, "nothing is sent twice"
    assert here.engine.stats.records_ignored == 0
    assert state(here) == state(there)
    assert here.engine.store.coverage.includes(there.engine.store.coverage)


@pytest.mark.parametrize("seed", range(5))
def test_a_fetch_interrupted_a_hundred_times_completes_under_concurrent_writes(seed: int) -> None:
    rng = random.Random(seed)
    here, there = protocol("empty"), filled_protocol()
    held = 0
    for number in range(CUTS):
        chunks = rng.randrange(4)
        fetch(here, there, chunks)
        there.engine.writes.put(f"k{rng.randrange(RECORDS)}", f"later {number}", 0.0)
        now_held = len(list(here.engine.store.records()))
        assert now_held > held or chunks == 0, "each attempt that delivers a chunk makes progress"
        held = now_held
    fetch(here, there)
    assert state(here) == state(there)


def test_a_push_interrupted_a_hundred_times_completes() -> None:
    rng = random.Random(1)
    here, there = filled_protocol(), protocol("empty")
    for _ in range(CUTS):
        push(here, there, rng.randrange(4))
    push(here, there)
    assert state(there) == state(here)


def test_a_transfer_interrupted_before_its_last_chunk_covers_only_received_records() -> None:
    here, there = protocol("empty"), filled_protocol()
    there.engine.writes.put("k1", "again", 0.0)  # the write before it is superseded, and is in no chunk
    digest = here.engine.digest()[0]
    chunks = len(list(there.handle_pull(peer_pb2.PullRequest(sender=here.sender, digest=peer_pb2.Digest()), 0.0)))
    fetch(here, there, chunks - 1)
    origin = there.engine.store.origin
    assert here.engine.store.coverage.sequence(origin) < there.engine.store.coverage.sequence(origin)
    assert digest.coverage.sequence(origin) == 0


def test_a_sender_skips_spent_receipts_in_several_steps() -> None:
    store = protocol("full").engine.store
    for number in range(8_000):
        store.write(Kind.COUNTER_RECEIPT, ("n", f"~1~{number:016}", store.origin), Receipt(1, (number + 1, 0)), 0.0)
    store.write(Kind.REGISTER, "k", "v", 30.0)
    chunks = [decode_delta(message) for message in encode_delta(store.delta(Digest()), Limits().chunk_bytes)]
    assert [[record.slot for record in chunk.records] for chunk in chunks] == [["full"], [], ["k"]]
    assert chunks[-1].complete


# Bulk merges


def slot(record: Record) -> object:
    return record.kind, record.slot


kinds = samples.registers() | samples.elements() | samples.shares()
batches = st.lists(st.lists(kinds, max_size=6, unique_by=slot), max_size=6)


@given(batches, st.booleans())
def test_a_bulk_merge_equals_merging_one_by_one(sent: list[list[Record]], on_disk: bool) -> None:
    quick, slow = Store(Origin("here", 1)), Store(Origin("here", 1))
    slow.changes.set_watched(on=True)  # a watched store merges each record individually
    for store in (quick, slow):
        if on_disk:
            store.track_disk_changes()
    for batch in sent:
        assert quick.merge(batch, 0.0) == slow.merge(batch, 0.0)
        assert list(quick.registers.keys.after()) == list(slow.registers.keys.after())
        if on_disk:
            assert quick.take_changes() == slow.take_changes()
    assert quick.fingerprint == slow.fingerprint
    assert (quick.live_count, quick.tombstone_count, count_guards(quick)) == (
        slow.live_count,
        slow.tombstone_count,
        count_guards(slow),
    )
    assert list(quick.records()) == list(slow.records())
    lacking = Store(Origin("other", 1)).digest()
    assert quick.delta(lacking).records == slow.delta(lacking).records
    assert quick.delta(lacking).superseded == slow.delta(lacking).superseded


@pytest.mark.parametrize("watched", [False, True])
def test_a_value_for_an_empty_slot_that_a_superseded_deletion_guards_is_not_shown(watched: bool) -> None:
    store = Store(Origin("here", 1))
    store.changes.set_watched(on=watched)
    store.merge_superseded([samples.register("k", None, sequence=5, clock=5)], 0.0)
    assert store.registers.get("k") is None
    deleted = samples.register("k", "dead", samples.B, sequence=1, clock=2)
    assert store.merge([deleted, samples.register("other", "v", samples.B, sequence=2, clock=3)], 0.0)
    assert store.coverage.covers(samples.B, 1)
    assert list(store.registers.keys.after()) == ["other"]
    assert store.live_count == 1


# Memory


def test_overwrites_use_bounded_memory(monkeypatch) -> None:
    """5,000 overwrites of 100 keys at one of two nodes that sync periodically."""
    monkeypatch.setattr(broadcast, "MAX_RECENT_RECORDS", 50)  # the shipped bound is above this test's writes
    here, there = filled_keys(), protocol("b")
    for number in range(5_000):
        here.engine.writes.put(f"k{number % 100}", f"{number}", 0.0)
        if number % 500 == 0:
            fetch(there, here)
            fetch(here, there)
    fetch(there, here)
    fetch(here, there)
    for node in (here, there):
        store = node.engine.store
        assert store.live_count == 100
        assert count_guards(store) == 0
        assert len(list(store.records())) == 102, "the members too"
        everything = store.delta(Digest())
        assert (len(everything.records), everything.superseded) == (102, [])
        assert len(store.registers.keys) == 100
        logs, superseded = store._logs, store._superseded  # noqa: SLF001  only memory shows these
        assert len(logs) <= 2 * 100 + 64 + 1
        assert not superseded.records
        assert not superseded.logs
        assert len(node.engine.broadcast._fresh.waiting) <= 50  # noqa: SLF001  likewise
        assert len(node.engine.broadcast._recent) <= 50  # noqa: SLF001  likewise
        assert sum(len(store.coverage.ranges_above(origin)) for origin in store.coverage.origins()) == 0


def filled_keys() -> PeerProtocol:
    node = protocol("a")
    for number in range(100):
        node.engine.writes.put(f"k{number}", "v", 0.0)
    return node
