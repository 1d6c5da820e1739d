"""A push describes its sender as it was when the delta was read."""

from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import Call, PushRequest
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.peers.protocol import PeerProtocol
from tests.support.samples import new_engine


def test_the_delta_of_a_joining_node_does_not_pass_for_complete_after_it_has_waited_for_the_disk():
    engine = new_engine(has_seeds=True)
    call = Call(Peer("b:7946"), PushRequest(delta=engine.store.delta(Digest())))
    exchange = PeerProtocol(engine, cluster="default").begin_call(call)
    engine.lifecycle.on_synced("c", 0.0)
    assert engine.ready
    assert peer_pb2.PushRequest.FromString(exchange.next_request()).joining
