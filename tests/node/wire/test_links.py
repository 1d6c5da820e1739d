"""Link frames survive a round trip, batched or not, and malformed frames are rejected with their field path."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.crdt.lease_sums import LeaseChecksum
from gossip_grpc.core.messages import (
    Checkpoint,
    Graft,
    Have,
    Heartbeat,
    Message,
    MissingWrites,
    ProbeReply,
    ProbeRequest,
    Prune,
    Records,
    RelayedProbe,
    SyncOffer,
)
from gossip_grpc.core.model.records import Dot, Origin, Record
from gossip_grpc.errors import RemoteError
from gossip_grpc.gen.gossip.v1 import common_pb2, peer_pb2
from gossip_grpc.node.wire import links
from tests.support.samples import A, B, lease, receipt, register, reset, share

NUMBERS = st.integers(0, 2**64 - 1)
DOTS = st.lists(st.builds(Dot, st.sampled_from([A, B, Origin("c", 7)]), NUMBERS.filter(bool)))
SUMS = st.integers(0, 2**32 - 1)
CHECKSUMS = st.builds(LeaseChecksum, NUMBERS.filter(bool), SUMS, SUMS)
MESSAGES = st.one_of(
    st.builds(Heartbeat, NUMBERS, NUMBERS, NUMBERS, st.none() | CHECKSUMS),
    st.builds(Have, DOTS),
    st.builds(Graft, DOTS),
    st.builds(Prune, DOTS),
    st.builds(Checkpoint, NUMBERS, st.booleans()),
    st.just(SyncOffer()),
    st.just(MissingWrites(A, [Dot(B, 1)])),
    st.builds(
        RelayedProbe, NUMBERS, st.just(("a", "b")), st.sampled_from([ProbeRequest(A), ProbeReply(True, unix_time=1.5)])
    ),
)


def frames(raw: bytes) -> list[peer_pb2.LinkFrame]:
    return list(peer_pb2.LinkResponse.FromString(raw).frames)


def over_the_wire(message: Message) -> list[links.Frame | None]:
    encoded = links.encode_message(message, 1 << 20)
    return [links.decode_frame(frame) for raw in encoded for frame in frames(raw)]


@given(MESSAGES)
def test_a_message_survives_a_round_trip(message: Message) -> None:
    assert over_the_wire(message) == [message]


@pytest.mark.parametrize("route", [(), ("not a name",), ("a",) * 33])
def test_a_relayed_probe_needs_a_valid_route(route: tuple[str, ...]) -> None:
    with pytest.raises(RemoteError, match=r"relayed_probe\.route"):
        over_the_wire(RelayedProbe(1, route, ProbeRequest(A)))


@pytest.mark.parametrize(
    "sent",
    [
        [register("k", value, sequence=at) for at, value in enumerate(["a", None, b"b", "c"], 1)],
        [register("k", None, sequence=1), register("k", "v", sequence=2)],
        [lease("k", "a", sequence=1, node_bound=True), register("k", "b", B, 1, clock=2), register("k", "c", A, 2, 3)],
        [share("n", 1, sequence=1), reset("n", A, (1, 0), sequence=2), share("n", 2, sequence=3)],
        [
            record
            for at in (1, 3)
            for record in (receipt("n", str(at), 1, (at, 0), A, at), share("n", at, 0, A, at + 1))
        ],
    ],
    ids=["values", "a delete first", "two writers", "a reset", "receipts"],
)
def test_writes_of_one_slot_share_a_frame_and_keep_their_order(sent: list[Record]) -> None:
    assert over_the_wire(Records(sent)) == [Records(sent)]


def test_encoded_frames_can_be_concatenated() -> None:
    said: list[Message] = [Heartbeat(1, 2, 3), Prune([Dot(B, 1)]), Have([Dot(A, 4)])]
    joined = b"".join(raw for message in said for raw in links.encode_message(message, 1 << 20))
    assert [links.decode_frame(frame) for frame in frames(joined)] == said


def test_many_dots_are_split_into_several_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(links, "MAX_DOTS", 2)
    dots = [Dot(A, sequence) for sequence in range(1, 6)]
    assert over_the_wire(Graft(dots)) == [Graft(dots[:2]), Graft(dots[2:4]), Graft(dots[4:])]


def test_a_frame_of_a_later_version_is_ignored() -> None:
    later = peer_pb2.LinkFrame.FromString(b"\xa2\x06\x01x")  # field 100
    assert links.decode_frame(later) is None


@pytest.mark.parametrize(
    ("frame", "field"),
    [
        (peer_pb2.LinkFrame(records=peer_pb2.Delta(header=peer_pb2.DeltaHeader())), "records"),
        (peer_pb2.LinkFrame(have=peer_pb2.Dots(writers=[0])), "have"),
        (peer_pb2.LinkFrame(have=peer_pb2.Dots(writers=[0], sequences=[1])), "have.writers"),
        (
            peer_pb2.LinkFrame(
                graft=peer_pb2.Dots(origins=[common_pb2.Origin(node_id="a")], writers=[0], sequences=[0])
            ),
            "graft.sequences",
        ),
        (peer_pb2.LinkFrame(graft=peer_pb2.Dots(origins=[common_pb2.Origin()])), "graft.origins[0].node_id"),
    ],
)
def test_a_malformed_frame_is_rejected_with_its_field_path(frame: peer_pb2.LinkFrame, field: str) -> None:
    with pytest.raises(RemoteError) as caught:
        links.decode_frame(frame)
    assert caught.value.field == field
