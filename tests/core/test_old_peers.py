"""Which peers of protocol 7 are rejected as too old. tests/compatibility/ runs real ones."""

from __future__ import annotations

import pytest

from gossip_grpc.core.messages import Records
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.node import old_peers
from gossip_grpc.core.node.old_peers import OldPeerGuard
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.peers.links import Link
from gossip_grpc.peers.protocol import PeerProtocol
from gossip_grpc.wire import links as wire
from gossip_grpc.wire.records import encode_records
from tests.support.samples import A, B, C, member, new_engine, register

OLD, UPGRADED = member(B, 1, version="0.6.0+hlc+p6"), member(B, 2, incarnation=2, version="0.7.0+hlc+p6")

REJECTION = r"b runs release 0\.6\.0, and this release needs peers of 0\.7\.0 or later\. Upgrade one minor version"


def test_a_new_node_that_names_no_zone_is_rejected_at_its_first_request() -> None:
    guard = OldPeerGuard(Store(A))
    guard.check_comparison(Origin("b", 0), names_zone=True)
    guard.check_comparison(B, names_zone=False)  # ready nodes name none
    with pytest.raises(RemoteError, match=r"c runs a release before 0\.7\.0") as caught:
        guard.check_comparison(Origin("c", 0), names_zone=False)
    assert caught.value.reason is Reason.INCOMPATIBLE_PROTOCOL


def test_a_peer_stays_rejected_until_a_newer_record_of_it_arrives() -> None:
    store = Store(A)
    guard = OldPeerGuard(store)
    guard.check_records(B, [register("k", "v", B, 3)])
    guard.check_records(C, [OLD])  # it only relays the record
    for records in ([OLD], []):
        with pytest.raises(RemoteError, match=REJECTION):
            guard.check_records(B, records)
    guard.check_records(Origin("b", B.generation + 1))
    store.merge([UPGRADED], 0.0)
    guard.check_records(B)


def test_an_upgraded_peer_joins_with_its_old_record_and_is_rejected_after_a_rollback() -> None:
    store = Store(A)
    guard = OldPeerGuard(store)
    store.merge([OLD], 0.0)
    with pytest.raises(RemoteError, match=REJECTION):
        guard.check_records(B)
    guard.check_comparison(B, names_zone=True)
    guard.check_records(B, [OLD])
    guard.check_records(B, [UPGRADED])
    with pytest.raises(RemoteError, match=REJECTION):
        guard.check_records(B, [member(B, 3, incarnation=3, version="0.6.0+hlc+p6")])


def test_only_the_latest_rejections_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(old_peers, "MAX_REMEMBERED_PEERS", 1)
    guard = OldPeerGuard(Store(A))
    for origin in (B, C):
        with pytest.raises(RemoteError):
            guard.check_records(origin, [member(origin, version="0.6.0")])
    guard.check_records(B)


@pytest.mark.parametrize(("versions", "is_merged"), [(wire.Versions(5, 7), False), (wire.SUPPORTED_VERSIONS, True)])
@pytest.mark.parametrize("way", ["push", "link"])
def test_nothing_is_merged_from_an_old_sender(way: str, versions: wire.Versions, is_merged: bool) -> None:
    """A sender of today's version may hold an old record of itself, if all nodes were stopped for the upgrade."""
    protocol = PeerProtocol(new_engine(), cluster="c")
    sender, records = wire.encode_sender("c", B, "b:1", versions), [register("k", "v", B, 2), OLD]
    try:
        if way == "push":
            [delta] = encode_records(records, 1 << 20)
            protocol.handle_push(peer_pb2.PushRequest(sender=sender, delta=delta), 0.0)
        else:
            protocol.links.on_frames(Link(), [wire.Hello(sender), Records(records)], 0.0)
    except RemoteError:
        assert not is_merged
    store = protocol.engine.store
    assert (store.registers.get("k") is not None, "b" in store.members()) == (is_merged, is_merged)


def test_a_sender_of_protocol_6_is_told_the_upgrade_path() -> None:
    with pytest.raises(RemoteError, match=r"speaks versions 5 to 6 .* Upgrade one minor version at a time"):
        wire.decode_sender(wire.encode_sender("c", B, "b:1", wire.Versions(5, 6)), "c")
