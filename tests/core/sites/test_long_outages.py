"""Outages that last as long as the retentions, or longer."""

from dataclasses import replace
from functools import partial

import pytest

from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.settings import EngineSettings
from gossip_grpc.node.wire.digests import decode_delta, encode_delta
from tests.core.sites.worlds import BRANCHES, SiteWorld


@pytest.mark.parametrize("reap_after", ["10s", "1h"])
def test_a_returning_branch_hides_no_node_bound_value_of_a_connected_member(reap_after):
    values = "".join(f"at 5s {name} put {name} up node-bound\n" for name in ("n2", "n3", "n4"))
    deletes = "".join(f"at 20s {name} put x{name} v\nat 21s {name} delete x{name}\n" for name in ("n1", "n3"))
    text = f"{BRANCHES}{values}at 15s down a b\n{deletes}at 70s up a b"
    world, missed = SiteWorld(4, text, f"reap={reap_after} retention=10s"), set()

    def find_missing_values(host):
        keys = ["n3"] if host.name == "n3" else ["n2", "n4"]
        missed.update((host.name, key) for key in keys if host.store.registers.get(key) is None)

    world.advance(69)
    assert ("n3" in world.engine("n1").store.members()) == (reap_after == "1h")
    world.after_input.append(find_missing_values)
    world.advance(95)
    assert not missed
    assert [len(world.holders(key)) for key in ("n2", "n3", "n4")] == [4, 4, 4]


def test_within_the_retentions_a_later_delete_wins_and_the_site_stays_listed_as_lost():
    writes = "at 16s n3 put first v\nat 17s n1 put second v\nat 20s n1 delete first\nat 20s n3 delete second\n"
    text = f"{BRANCHES}at 5s n1 put first old\nat 5s n1 put second old\nat 15s down a b\n{writes}at 100s up a b"
    world = SiteWorld(4, text, "reap=100s retention=100s")
    world.advance(99)
    assert not world.report("n1")["b"].is_reached
    assert world.engine("n1").membership.status("n3") is MemberState.DEAD
    world.advance(110)
    assert not world.holders("first") | world.holders("second")


def test_receipts_and_tombstones_stay_bounded_while_some_branch_is_always_offline(monkeypatch):
    monkeypatch.setattr("gossip_grpc.lab.sim.host.EngineSettings", partial(EngineSettings, request_retention=30.0))
    outages = "".join(
        f"at {start}s down a {site}\nat {start + 35}s up a {site}\n"
        for start, site in zip(range(10, 130, 30), "bcbc", strict=True)
    )
    writes = "".join(
        f"every 1s from 5s to 130s n1 {write}\n" for write in ("add c 1 id=r{i}", "put k{i} v", "delete k{i}")
    )
    world = SiteWorld(4, BRANCHES + outages + writes, "reap=40s retention=40s")
    world.advance(130)
    for host in world.live_hosts():
        assert 0 < len(host.store.receipts) <= 70  # a returning branch receives the receipts late
        assert 0 < host.store.tombstone_count <= 80


def test_a_full_delta_names_the_reaped_writers_unless_the_receiver_has_missed_their_deletes():
    writes = "at 5s n2 put old v\nat 6s n2 delete old\nat 7s n2 put up v node-bound\nat 10s crash n2"
    world = SiteWorld(3, f"site a n1 n2 n3\n{writes}\nat 40s n1 put k v\nat 41s n1 delete k", "reap=5s retention=5s")
    world.advance(9)
    writer, informed = world.engine("n2").store.origin, world.engine("n2").store.digest()
    informed = replace(informed, coverage=informed.coverage.copy())
    world.advance(60)

    def send_header(base):
        return decode_delta(next(encode_delta(world.engine("n1").store.delta(base), 1 << 20))).header

    assert send_header(informed).abandoned.sequence(writer) == informed.coverage.sequence(writer)
    assert send_header(Digest()).abandoned is None


@pytest.mark.parametrize("returns_at", [95, 105, 115])
@pytest.mark.parametrize(("stop", "start"), [("crash n3 disk", "restart n3"), ("pause n3", "resume n3")])
def test_a_returning_branch_drops_a_member_that_the_office_has_reaped_meanwhile(stop, start, returns_at):
    outage = f"at 20s {stop}\nat 20s down a b\nat 22s crash n4\nat 60s {start}\nat {returns_at}s up a b"
    world = SiteWorld(4, f"{BRANCHES}at 5s n4 put till open node-bound\n{outage}", "reap=60s")
    world.run_until(200)
    assert "n4" not in world.engine("n3").store.members()
    assert not world.holders("till")
