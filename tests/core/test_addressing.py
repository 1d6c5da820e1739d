"""Which node a call is meant for."""

import pytest

from gossip_grpc.core.members.contacts import Peer
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.node.addressing import MAX_KNOWN_ORIGINS, Addressing, Recipient
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import Reason, RemoteError
from tests.support.samples import A, B, C, member, register


def start(origin, *records):
    store = Store(origin)
    store.merge(list(records), 0.0)
    return Addressing(store)


def test_members_and_remembered_addresses_are_called_by_name_and_configured_seeds_are_not():
    addressing = start(A)
    addressing.set_seeds(["b:1"], {"b": "b:1", "former": "c:1", "c": "c:1"})
    peers = Peer("b:1", "b"), Peer("c:1"), Peer("b:1")
    assert list(map(addressing.find_recipient, peers)) == [Recipient("b"), Recipient("c"), Recipient("", [])]


def test_only_the_named_node_accepts_a_call():
    start(B).check_recipient(Recipient("b"))
    with pytest.raises(RemoteError, match=r"is for 'b', but c has that address now; .* --join") as caught:
        start(C).check_recipient(Recipient("b"))
    assert caught.value.reason is Reason.FOREIGN_CLUSTER


def test_a_seed_accepts_a_disk_if_it_is_empty_or_of_the_same_cluster_or_was_joined_on_command():
    caller, stranger = start(A, member(A), member(B)), Origin("x", 1)
    recipient = caller.find_recipient(Peer("seed:1"))
    start(stranger, member(stranger)).check_recipient(recipient)
    start(C, member(B), member(C)).check_recipient(recipient)
    for history in member(C), register("key", "value", origin=C):
        seed = start(stranger, member(stranger), history)
        with pytest.raises(RemoteError, match="belong to different clusters"):
            seed.check_recipient(recipient)
    caller.accept_cluster(stranger)
    seed.check_recipient(caller.find_recipient(Peer("seed:1")))


def test_a_seed_that_has_lost_its_state_accepts_a_disk_that_has_it_at_that_address():
    caller, restarted = start(A, member(A), member(B)), Origin("b", B.generation + 1)
    caller.set_seeds(["b:1", "other:1"], {})  # it has reaped b since its start
    seed = start(restarted, member(restarted), register("key", "value", origin=restarted, sequence=2))
    seed.check_recipient(caller.find_recipient(Peer("b:1")))
    with pytest.raises(RemoteError, match="belong to different clusters"):
        seed.check_recipient(caller.find_recipient(Peer("other:1")))


def test_a_call_names_a_bounded_number_of_origins():
    origins = [Origin(f"n{number}", number) for number in range(1, 100)]
    caller = start(A, *map(member, origins))
    for origin in origins:
        caller.accept_cluster(origin)
    known = caller.find_recipient(Peer("seed:1")).known_origins
    assert known == origins[:MAX_KNOWN_ORIGINS] + origins[-MAX_KNOWN_ORIGINS:]
