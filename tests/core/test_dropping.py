"""While a node drops records after a full sync, they do not match its version vector. No peer may copy that state."""

import pytest

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import Call, PullReply, PullRequest, PushRequest
from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.replica import deltas
from gossip_grpc.core.replica.digests import Chunk, Digest, compare_digests
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import RemoteError
from tests.core.crdt.shadow import Shadow
from tests.core.crdt.world import receive
from tests.core.virtual import VirtualCluster
from tests.support.samples import C, D

KEYS = 10


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deltas, "CLEANUP_BATCH_SIZE", 4)


def deleter(*away: Store) -> Store:
    """A store that has replicated keys to others, and has then deleted and purged them."""
    store = Store(C)
    for number in range(KEYS):
        store.write(Kind.REGISTER, str(number), "v", 0.0)
    for other in away:
        receive(other, store.delta(other.digest()), 0.0)
    for number in range(KEYS):
        store.write(Kind.REGISTER, str(number), None, 0.0)
    store.purge(2.0, 1.0, most=KEYS)
    return store


def begin_to_drop(engine: Engine, sender: Store) -> None:
    chunk = Chunk(sender.delta(engine.store.digest()), complete=True)
    engine.on_push_chunk(C, "c:1", chunk, 2.0, transfer=1, number=0)
    assert 0 < engine.store.live_count < KEYS


def calls(engine: Engine) -> list[Call]:
    return [effect for effect in engine.effects() if isinstance(effect, Call)]


def test_a_peer_that_compared_before_the_drop_fetches_after_it() -> None:
    engine = VirtualCluster().add("n0")
    begin_to_drop(engine, deleter(engine.store))
    fetch = PullRequest(digest=Digest())
    with pytest.raises(RemoteError, match="compare digests again"):
        engine.on_pull(D, "d:1", fetch, engine.store.now)
    assert engine.on_pull(None, "", fetch, engine.store.now).delta is not None, "an onlooker keeps nothing"
    while engine.store.live_count:
        engine.tick(2.0)
    assert engine.on_pull(D, "d:1", fetch, engine.store.now).delta is not None


def test_a_round_whose_fetch_ends_during_the_drop_sends_after_it() -> None:
    engine, peer = VirtualCluster().add("n0"), Store(D)
    sender = deleter(engine.store)
    peer.write(Kind.REGISTER, "other", None, 0.0)
    engine.lifecycle.on_synced("d", 0.0)
    engine.scheduler.start_round(Peer("d:1"), 2.0)
    (comparison,) = calls(engine)
    engine.on_pull_reply(comparison, D, "d:1", PullReply(digest=peer.digest()), 2.0)
    (fetch,) = calls(engine)
    delta = peer.delta(engine.store.digest())
    engine.begin_delta(fetch, D, "d:1", delta, 2.0)
    engine.merge_chunk(fetch, Chunk(records=delta.records), 2.0)
    begin_to_drop(engine, sender)
    engine.end_delta(fetch, 2.0)
    while not (sent := [call.request for call in calls(engine) if call.round is fetch.round]):
        engine.tick(2.0)
    assert isinstance(sent[0], PushRequest)
    assert sent[0].delta is not None
    assert sent[0].delta.snapshot.coverage.includes(sender.coverage)


def test_the_next_full_sync_drops_records_restored_by_a_crash_during_the_drop() -> None:
    engine, stale = VirtualCluster().add("n0"), Store(D)
    receive(stale, engine.store.delta(stale.digest()), 0.0)
    sender = deleter(engine.store, stale)
    begin_to_drop(engine, sender)
    restarted = Shadow(engine.store).load(2.0)
    assert compare_digests(restarted.digest(), stale.digest()).diverged
    receive(restarted, stale.delta(restarted.digest(), repair=True), 2.0)
    assert restarted.live_count == KEYS
    receive(restarted, sender.delta(restarted.digest()), 2.0)
    assert restarted.live_count == 0
