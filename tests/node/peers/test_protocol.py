"""Both sides of the peer RPCs at the byte level, without a network."""

import random

import pytest

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import (
    Call,
    ProbeRequest,
    PullRequest,
    PushReply,
    PushRequest,
    Round,
)
from gossip_grpc.core.model.limits import Limits
from gossip_grpc.core.model.records import Member, Origin
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.errors import LimitError, ProtocolError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.peers.protocol import Exchange, PeerProtocol, ProbeExchange, check_size
from gossip_grpc.node.wire import digests
from gossip_grpc.node.wire.records import encode_records
from tests.support.samples import register

SMALL = Limits(chunk_bytes=200, max_inbound_syncs=1)


def protocol(name: str, cluster: str = "c", limits: Limits = SMALL) -> PeerProtocol:
    engine = Engine(Origin(name, 1), Member(0, f"{name}:1"), EngineSettings(limits=limits), random.Random(1), 0.0)
    engine.store.run = 0  # the run of a digest built by hand
    return PeerProtocol(engine, cluster=cluster)


def call_of(here: PeerProtocol, there: PeerProtocol, request: PullRequest | PushRequest) -> Call:
    peer = Peer(f"{there.engine.store.origin.node_id}:1", there.engine.store.origin.node_id)
    current = Round(peer, fetches=True, sends=True, sent=here.engine.digest()[0].coverage)
    return Call(peer, request, None if isinstance(request, PushRequest) and request.delta is None else current)


def push(here: PeerProtocol, there: PeerProtocol, request: PushRequest) -> list[bytes]:
    """Run a push, and return its requests."""
    exchange = here.begin_call(call_of(here, there, request))
    sent = []
    while (raw := exchange.next_request()) is not None:
        sent.append(raw)
        exchange.on_response(there.handle_push(peer_pb2.PushRequest.FromString(raw), 0.0).SerializeToString(), 0.0)
    exchange.finish(0.0)
    return sent


def pull(here: PeerProtocol, there: PeerProtocol, request: PullRequest) -> list[bytes]:
    """Run a pull, and return its response messages."""
    exchange = here.begin_call(call_of(here, there, request))
    raw = exchange.next_request()
    assert raw is not None
    assert exchange.next_request() is None
    answers = [answer.SerializeToString() for answer in there.handle_pull(peer_pb2.PullRequest.FromString(raw), 0.0)]
    for answer in answers:
        exchange.on_response(answer, 0.0)
    exchange.finish(0.0)
    return answers


def test_a_request_is_its_sender_and_its_body() -> None:
    here = protocol("a")
    (raw,) = push(here, protocol("b"), PushRequest(records=[register("k", "v")]))
    whole = peer_pb2.PushRequest(sender=here.sender, delta=next(encode_records([register("k", "v")], 200)))
    whole.sender.recipient = "b"
    assert raw == whole.SerializeToString()


def test_a_push_of_rumors_is_merged_and_answered() -> None:
    here, there = protocol("a"), protocol("b")
    push(here, there, PushRequest(records=[here.engine.writes.put("k", "v", 0.0)]))
    assert there.engine.store.registers.get("k") is not None
    assert there.engine.stats.pushes_received == 1
    assert here.engine.membership.directory.is_reachable("b")


def test_rumors_of_one_slot_are_sent_in_separate_requests() -> None:
    records = [register("k", "1", sequence=1), register("k", "2", sequence=2), register("l", "3", sequence=3)]
    pushed = [peer_pb2.PushRequest.FromString(raw) for raw in push(protocol("a"), protocol("b"), PushRequest(records))]
    found = [[record.content for record in digests.decode_delta(one.delta).records] for one in pushed]
    assert found == [["1", "3"], ["2"]]


def test_an_empty_push_still_compares_digests() -> None:
    here, there = protocol("a"), protocol("b")
    sent = push(here, there, PushRequest(digest_hash=there.engine.digest()[1]))
    assert len(sent) == 1


def test_each_delta_is_sent_as_the_chunks_of_a_new_transfer() -> None:
    here, there = protocol("a"), protocol("b")
    for number in range(20):
        here.engine.writes.put(f"k{number}", "v" * 50, 0.0)
    for transfer in (1, 2):
        delta = here.engine.store.delta(Digest())
        sent = push(here, there, PushRequest(delta=delta))
        decoded = [peer_pb2.PushRequest.FromString(raw) for raw in sent]
        assert len(decoded) > 3
        assert [pushed.chunk for pushed in decoded] == list(range(len(decoded)))
        assert {pushed.transfer for pushed in decoded} == {transfer}
    assert there.engine.store.live_count == 20


def test_a_delta_made_while_joining_is_marked_so_in_every_chunk() -> None:
    engine = Engine(Origin("a", 1), Member(0, "a:1"), EngineSettings(has_seeds=True, limits=SMALL), random.Random(1), 0)
    here = PeerProtocol(engine, cluster="c")
    engine.store.merge([register(f"k{number}", "v" * 50, sequence=number) for number in range(1, 20)], 0.0)
    exchange = here.begin_call(call_of(here, protocol("b"), PushRequest(delta=engine.store.delta(Digest()))))
    first = exchange.next_request()
    engine.lifecycle.try_become_ready("it has synced meanwhile", "info", 0.0)
    sent = [first, *iter(exchange.next_request, None)]
    assert len(sent) > 3
    assert all(peer_pb2.PushRequest.FromString(raw or b"").joining for raw in sent)


def test_a_push_of_several_requests_has_one_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    here, there = protocol("a"), protocol("b")
    replies: list[PushReply] = []
    monkeypatch.setattr(here.engine, "on_push_reply", lambda call, sender, address, reply, now: replies.append(reply))
    records = [here.engine.writes.put(f"k{number}", "v" * 50, 0.0) for number in range(10)]
    assert len(push(here, there, PushRequest(records=records))) > 1
    assert len(replies) == 1


def test_a_comparison_returns_agreement_or_the_peers_digest() -> None:
    here, there = protocol("a"), protocol("b")
    (answer,) = pull(here, there, PullRequest(digest_hash=there.engine.digest()[1]))
    assert here.read_comparison(answer)[2].agreed
    (answer,) = pull(here, there, PullRequest(digest_hash=1))
    *sender, reply = here.read_comparison(answer)
    assert sender == [Origin("b", 1), "b:1"]
    assert reply.digest == there.engine.digest()[0]


def test_a_fetch_returns_everything_in_chunks_and_the_first_names_the_sender() -> None:
    here, there = protocol("a"), protocol("b")
    for number in range(20):
        there.engine.writes.put(f"k{number}", "v" * 50, 0.0)
    answers = [peer_pb2.PullResponse.FromString(raw) for raw in pull(here, there, PullRequest(digest=Digest()))]
    assert len(answers) > 3
    assert [answer.HasField("sender") for answer in answers] == [True] + [False] * (len(answers) - 1)
    assert here.engine.store.live_count == 20
    assert there.engine.stats.pulls_received == 1


def test_a_truncated_response_is_an_error() -> None:
    here, there = protocol("a"), protocol("b")
    there.engine.writes.put("k", "v", 0.0)
    for request in (PullRequest(digest_hash=1), PullRequest(digest=Digest()), PushRequest()):
        exchange = here.begin_call(call_of(here, there, request))
        with pytest.raises(ProtocolError, match=r"sent no response|broke off"):
            exchange.finish(0.0)


def test_a_delta_without_its_header_is_not_read_any_further() -> None:
    here, there = protocol("a"), protocol("b")
    exchange = here.begin_call(call_of(here, there, PullRequest(digest=Digest())))
    exchange.on_response(peer_pb2.PullResponse(sender=there.sender).SerializeToString(), 0.0)
    assert exchange.done
    with pytest.raises(ProtocolError, match="broke off"):
        exchange.finish(0.0)


def test_a_comparison_reads_only_the_first_message() -> None:
    here, there = protocol("a"), protocol("b")
    exchange = here.begin_call(call_of(here, there, PullRequest(digest_hash=1)))
    exchange.on_response(peer_pb2.PullResponse(sender=there.sender, agreed=True).SerializeToString(), 0.0)
    exchange.on_response(b"junk that nobody reads", 0.0)
    exchange.finish(0.0)
    assert here.engine.stats.rounds_agreed == 1


def test_a_node_of_another_cluster_is_rejected_on_both_sides() -> None:
    here, there = protocol("a"), protocol("b", cluster="other")
    exchange = here.begin_call(call_of(here, there, PullRequest(digest_hash=1)))
    raw = exchange.next_request()
    assert raw is not None
    with pytest.raises(RemoteError) as refused:
        there.handle_pull(peer_pb2.PullRequest.FromString(raw), 0.0)
    assert refused.value.reason is Reason.FOREIGN_CLUSTER
    with pytest.raises(RemoteError) as refused:
        here.read_comparison(peer_pb2.PullResponse(sender=there.sender, agreed=True).SerializeToString())
    assert refused.value.reason is Reason.FOREIGN_CLUSTER


def test_a_rejection_by_another_cluster_counts_as_no_response() -> None:
    here, there = protocol("a"), protocol("b")
    push(here, there, PushRequest(records=[]))
    for _ in range(2):
        here.on_call_failure(call_of(here, there, PullRequest(digest_hash=1)), "no", 0.0, answered=True)
    assert here.engine.membership.directory.is_reachable("b")
    for _ in range(2):
        here.on_call_failure(call_of(here, there, PullRequest(digest_hash=1)), "no", 0.0, answered=True, foreign=True)
    assert not here.engine.membership.directory.is_reachable("b")


def test_a_sync_beyond_the_limit_is_rejected_until_another_ends() -> None:
    there = protocol("b")
    request = peer_pb2.PullRequest(sender=protocol("a").sender, digest=peer_pb2.Digest())
    first = there.handle_pull(request, 0.0)
    next(first)
    with pytest.raises(LimitError, match="1 syncs are being served"):
        there.handle_pull(request, 0.0)
    first.close()
    assert next(there.handle_pull(request, 0.0)).HasField("delta")


def test_a_peer_that_leaves_its_syncs_open_does_not_starve_others() -> None:
    there = protocol("b", limits=Limits())
    greedy, other = (peer_pb2.PullRequest(sender=protocol(name).sender, digest=peer_pb2.Digest()) for name in "ac")
    held = [there.handle_pull(greedy, 0.0) for _ in range(16)]
    for fetch in held[:-1]:
        next(fetch)
    with pytest.raises(LimitError, match="15 syncs are being served"):
        next(held[-1])
    assert next(there.handle_pull(other, 0.0)).HasField("delta")


def test_an_oversized_message_is_rejected() -> None:
    check_size(digests.MAX_MESSAGE_BYTES)
    with pytest.raises(LimitError, match="send smaller chunks"):
        check_size(digests.MAX_MESSAGE_BYTES + 1)


# Partial digests


def test_nodes_that_know_different_origins_request_whole_digests_and_converge() -> None:
    """After a long partition, a node cannot reconstruct the origins that a digest does not list."""
    here, there = protocol("a"), protocol("b")
    for number, side in enumerate([here, there, here, there, there]):
        side.engine.store.merge([register(f"k{number}", "v", Origin(f"gone{number}", 1), 1)], 0.0)
    for side in (here, there):
        side.engine.store.coverage.max_recent = 1
        side.engine.writes.put(f"{side.engine.store.origin}", "v", 0.0)
    refused = 0
    for second in range(1, 20):
        engine = here.engine
        engine.scheduler.start_round(Peer("b:1", "b"), 0.0)
        for call in [one for one in engine.effects() if isinstance(one, Call) and one.round is not None]:
            refused += not run_call(here, there, call, float(second))
    assert here.engine.digest()[1] == there.engine.digest()[1]
    assert here.engine.store.live_count == there.engine.store.live_count == 7
    assert refused == 1, "one digest was unreadable, and all later ones were readable"


def run_call(here: PeerProtocol, there: PeerProtocol, call: Call, now: float) -> bool:
    """Run one call and its follow-up calls. Returns whether none was rejected."""
    exchange = here.begin_call(call)
    try:
        while (raw := exchange.next_request()) is not None:
            if isinstance(call.request, PullRequest):
                for answer in there.handle_pull(peer_pb2.PullRequest.FromString(raw), 0.0):
                    exchange.on_response(answer.SerializeToString(), now)
            else:
                exchange.on_response(
                    there.handle_push(peer_pb2.PushRequest.FromString(raw), now).SerializeToString(), now
                )
        exchange.finish(now)
    except RemoteError as error:
        here.on_call_failure(call, str(error), now, answered=True)
        return False
    follow = [one for one in here.engine.effects() if isinstance(one, Call) and one.round is call.round]
    return all([run_call(here, there, one, now) for one in follow])  # noqa: C419  every call must run


# Failure detection


def run_probe(exchange: Exchange, there: PeerProtocol, now: float = 0.0) -> bytes:
    """Deliver a direct probe and its response. Returns the request."""
    raw = exchange.next_request()
    assert raw is not None
    assert exchange.next_request() is None
    answer = there.handle_probe(peer_pb2.ProbeRequest.FromString(raw), 0.0)
    assert isinstance(answer, peer_pb2.ProbeResponse)
    exchange.on_response(answer.SerializeToString(), now)
    exchange.finish(now)
    return raw


def probe_of(there: PeerProtocol, request: ProbeRequest) -> Call:
    origin = there.engine.store.origin
    return Call(Peer(f"{origin.node_id}:1", origin.node_id), request)


@pytest.mark.parametrize(("generation", "reached"), [(1, True), (2, False)])
def test_a_probe_reaches_only_the_generation_that_it_names(generation: int, reached: bool) -> None:
    here, there = protocol("a"), protocol("b")
    request = ProbeRequest(Origin("b", generation))
    exchange = here.begin_call(probe_of(there, request))
    raw = peer_pb2.ProbeRequest.FromString(run_probe(exchange, there))
    assert (raw.target_node_id, raw.target_generation, raw.relay) == ("b", generation, False)
    assert isinstance(exchange, ProbeExchange)
    assert exchange.reached is reached


@pytest.mark.parametrize("generation", [1, 2])
def test_an_indirect_probe_is_relayed_and_only_the_requester_gets_its_outcome(generation: int) -> None:
    asker, helper, target = protocol("a"), protocol("b"), protocol("c")
    helper.engine.store.merge(target.engine.store.members().values(), 0.0)
    exchange = asker.begin_call(probe_of(helper, ProbeRequest(Origin("c", generation), relay=True)))
    raw = exchange.next_request()
    assert raw is not None
    relayed = helper.handle_probe(peer_pb2.ProbeRequest.FromString(raw), 0.0)
    assert isinstance(relayed, ProbeExchange)
    assert relayed.call.peer == Peer("c:1", "c")
    run_probe(relayed, target)
    assert relayed.reached is (generation == 1)
    exchange.on_response(helper.relayed_probe_response(relayed, 0.0).SerializeToString(), 0.0)
    exchange.finish(0.0)
    assert isinstance(exchange, ProbeExchange)
    assert exchange.reached is (generation == 1)


def test_a_probe_without_a_response_is_an_error() -> None:
    exchange = protocol("a").begin_call(probe_of(protocol("b"), ProbeRequest(Origin("b", 1))))
    with pytest.raises(ProtocolError):
        exchange.finish(0.0)


def test_a_node_that_was_idle_responds_with_the_current_time() -> None:
    there = protocol("b")
    there.engine.set_wall_offset(1_000)
    [response] = there.handle_pull(peer_pb2.PullRequest(sender=protocol("a").sender), 30.0)
    assert response.unix_microseconds == 1_030_000_000


@pytest.mark.parametrize("request_", [PullRequest(digest_hash=1), PushRequest(records=[register("k", "v")])])
def test_a_caller_rejects_the_response_of_a_node_that_ignores_the_recipient(request_) -> None:
    here = protocol("a")
    exchange = here.begin_call(call_of(here, protocol("b"), request_))
    exchange.on_response(peer_pb2.PushResponse(sender=protocol("stranger").sender).SerializeToString(), 0.0)
    with pytest.raises(RemoteError, match="the call is for 'b', but stranger"):
        exchange.finish(0.0)
    assert not here.engine.membership.directory.peers()
