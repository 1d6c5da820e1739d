"""The cluster's feature level, and the member record that carries it through other releases."""

import pytest

from gossip_grpc.core.model.records import Member
from gossip_grpc.core.model.version_marks import read_marks, write_marks
from gossip_grpc.core.replica.feature_level import CURRENT_LEVEL, cluster_level, level_of, require_current_level
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.wire.member_records import decode_member, encode_member_fields
from tests.support.levels import announce_level
from tests.support.nodes import cluster, settle
from tests.support.samples import A, B, member

FULL = Member(
    1,
    "a:1",
    version="0.14.0",
    max_data_bytes=1 << 30,
    is_non_voter=True,
    has_wan_profile=True,
    has_hybrid_clock=True,
    abstains=True,
    list_checksum="0123abcd",
    earlier_generations=(7, 9),
    is_final=True,
    will_restart=True,
)


@pytest.mark.parametrize(("facts", "level"), [({}, 13), ({"left": True}, 13), ({"left": True, "is_final": True}, 14)])
def test_a_member_of_the_last_release_lowers_the_level_while_it_may_return(facts, level):
    store = Store(A)
    store.merge([member(B, level=13, **facts)], 0.0)
    assert (level_of(store.members()["b"].content), cluster_level(store)) == (13, level)


def test_a_new_feature_names_the_member_to_upgrade_until_that_is_upgraded():
    store = Store(A)
    store.merge([member(B, level=13)], 0.0)
    store.leases.set_down("b", 0.0, down=True)
    with pytest.raises(LocalError, match=r"magic needs release 0\.14 .* upgrade b first\. It is down") as raised:
        require_current_level(store, "magic")
    assert raised.value.reason is Reason.INCOMPATIBLE_PROTOCOL
    store.merge([member(B, 2, incarnation=2, level=CURRENT_LEVEL + 1)], 0.0)
    require_current_level(store, "magic")
    assert cluster_level(store) == CURRENT_LEVEL


def test_the_marks_restore_the_fields_that_the_last_release_drops():
    assert decode_member(peer_pb2.MemberRecord(incarnation=1, peer_address="a:1", version=write_marks(FULL))) == FULL


def test_the_disk_keeps_unknown_fields_among_the_marks():
    later = FULL._replace(unknown_fields=b"\xa0\x06\x01")
    assert read_marks(Member(1, "a:1", version=write_marks(later, with_unknown_fields=True))) == later


def test_a_later_release_needs_no_marks():
    assert decode_member(peer_pb2.MemberRecord(**encode_member_fields(FULL) | {"version": "0.14.0"})) == FULL


def test_a_record_of_the_last_release_has_its_level_and_is_relayed_with_its_marks():
    version = "0.13.0+mem5+nv+strict+groups+holds"
    old = decode_member(peer_pb2.MemberRecord(incarnation=1, peer_address="a:1", version=version))
    assert old == Member(1, "a:1", version=version, level=13, max_data_bytes=5, is_non_voter=True)
    assert decode_member(peer_pb2.MemberRecord(**encode_member_fields(old))) == old


def test_a_checksum_that_could_pass_for_marks_is_rejected():
    with pytest.raises(RemoteError, match="list_checksum"):
        decode_member(peer_pb2.MemberRecord(**encode_member_fields(FULL) | {"list_checksum": "+nv"}))


async def test_status_shows_the_level_and_members_relay_unknown_fields():
    async with cluster(2) as (first, second):
        assert (await second.status()).feature_level == CURRENT_LEVEL
        unknown = b"\xa0\x06\x01"  # the field 100
        first.engine.lifecycle.member = first.engine.lifecycle.member._replace(unknown_fields=unknown)
        announce_level(first, 13)
        await settle(first, second)
        assert (await second.status()).feature_level == 13
        assert second.engine.store.members()[first.config.node_id].content.unknown_fields == unknown
