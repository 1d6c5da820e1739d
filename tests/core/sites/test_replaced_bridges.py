"""A NAT reset silently breaks all connections between two sites. Writes must not wait for their timeouts."""

import pytest

from gossip_grpc.core.messages import Graft
from gossip_grpc.core.model.records import Kind, Record
from tests.core.sites.worlds import BRANCHES, GOOD, THIN, SiteWorld

PAIR = "site a n1\nsite b n2\n"


def start_round(world, name, peer):
    host = world.hosts[name]
    host.engine.scheduler.start_round(host.engine.membership.directory.peer(peer), host.engine.store.now)
    world.pump(host)


def test_the_end_that_accepts_a_new_bridge_fetches_on_a_new_connection(monkeypatch):
    world = SiteWorld(2, f"{PAIR}path a b {GOOD}\nat 11s nat-reset b\nat 11.1s n1 fill k 20 10KB")
    world.advance(10)
    start_round(world, "n2", "n1")  # opens the connection that the reset breaks
    monkeypatch.setattr(world.hosts["n2"].protocol.links, "redial", lambda *_: None)  # n1 notices the silence first
    world.advance(16)
    assert world.has_converged()


def test_a_small_write_does_not_wait_for_a_broken_transfer_of_the_same_writer():
    world = SiteWorld(
        2, f"{PAIR}path a b {THIN}\nat 10s n1 fill k 60 10KB\nat 12s nat-reset b\nat 12.1s n1 put flag on"
    )
    world.advance(17)
    assert world.holders("flag") == {"n1", "n2"}
    assert not world.has_converged()


@pytest.mark.parametrize(("announcer", "is_requested"), [("n1", True), ("n2", False)], ids=["primary", "standby"])
def test_a_working_primary_is_awaited_only_for_records_that_it_has_not_announced(announcer, is_requested):
    world = SiteWorld(4, BRANCHES, start="formed")
    world.advance(20)
    broadcast, now = world.engine("n3").broadcast, world.engine("n3").store.now
    assert broadcast.sites.gateway_partners == {"n1"}
    pushed, announced = (Record(Kind.REGISTER, "k", world.hosts["n4"].store.origin, one, one, "v") for one in (98, 99))
    broadcast.on_have(announcer, [announced.dot], now)
    broadcast.on_records("n1", [pushed], [], now + 0.1)
    assert (Graft([announced.dot]) in [send.message for send in broadcast.take_sends(now + 3)]) is is_requested


@pytest.mark.parametrize("is_replaced", [True, False])
def test_a_round_from_before_a_new_bridge_fetches_nothing(is_replaced):
    world = SiteWorld(2, f"{PAIR}path a b {GOOD}")
    world.advance(10)
    store = world.hosts["n2"].store
    store.write(Kind.REGISTER, "unannounced", "v", store.now)
    start_round(world, "n1", "n2")
    if is_replaced:
        world.engine("n1").scheduler.release_unanswered_rounds("n2")
    world.advance(10.5)
    assert ("n1" in world.holders("unannounced")) is not is_replaced
