"""Both Pull and Push size their chunks by the time that the earlier ones took."""

import random

import pytest

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import Call, PushRequest
from gossip_grpc.core.model.records import Member
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.peers.protocol import PeerProtocol
from gossip_grpc.node.wire.chunk_sizes import MIN_CHUNK_BYTES, STREAM_WINDOW_BYTES
from tests.support.samples import A


@pytest.mark.parametrize("method", ["pull", "push"])
@pytest.mark.parametrize(("bytes_per_second", "is_thin"), [(100_000, True), (100_000_000, False)])
def test_chunks_grow_only_on_a_fast_link(method, bytes_per_second, is_thin):
    buffered, sizes = STREAM_WINDOW_BYTES if method == "pull" else 0, []
    engine = Engine(A, Member(0, "a:1"), EngineSettings(), random.Random(1), 0.0)
    protocol = PeerProtocol(engine, cluster="c", clock=lambda: max(sum(sizes) - buffered, 0) / bytes_per_second)
    for number in range(2_000):
        engine.writes.put(f"k{number}", "v" * 5_000, 0.0)
    if method == "pull":
        request = peer_pb2.PullRequest(sender={"cluster": "c"}, digest={})
        messages = (response.SerializeToString() for response in protocol.handle_pull(request, 0.0))
    else:
        call = Call(Peer("b:1", "b"), PushRequest(delta=engine.store.delta(Digest())))
        messages = iter(protocol.begin_call(call).next_request, None)
    sizes.extend(map(len, messages))
    assert sum(sizes) > 10_000_000
    assert sizes[0] < 1.1 * MIN_CHUNK_BYTES
    assert max(sizes) < 1.1 * MIN_CHUNK_BYTES if is_thin else max(sizes) > 10 * MIN_CHUNK_BYTES
