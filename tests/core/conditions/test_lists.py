"""Which settings let a site decide, which keys it decides, and how a new list takes effect."""

import pytest

from gossip_grpc.core.conditions.locks import MAX_LOCK_TTL
from gossip_grpc.core.model.promise import Promise
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from tests.core.conditions.scenarios import (
    DECLARED,
    DISKS,
    act,
    creation,
    decide,
    describe_advice,
    describe_problems,
    finish,
    list_voters,
    play,
    reject,
    update_now,
)

WARM = "at 500ms update n1 list"
SITES = "cluster 4 declared=on profile=wan; site office n1 n2 n3; site shop n4; path shop office latency=20ms"


def run(world, seconds):
    world.run_until(world.now + seconds)


def test_a_cluster_without_a_list_rejects_calls_and_names_the_flag_without_calling_that_a_problem():
    world = play("cluster 5; at 1s cut n1 n2 | n3 n4 n5", 20.0)
    for name in ("n1", "n5"):
        error = reject(world, name)
        assert error.reason == Reason.NO_VOTERS
        assert "`--initial-voters n1,n2,n3`" in str(error)
        assert "`--initial-voters n1,n2,n3`" in describe_advice(world, name)
        assert describe_problems(world, name) == ""


def test_a_reload_gives_a_running_cluster_its_first_voters_once_all_listed_nodes_have_the_list():
    world = play("cluster 4; at 0s update n1 list; at 1s declare n1 n2 n3; at 1s reload n1 n2", 5.0)
    assert update_now(world, "n1") == Reason.NO_MAJORITY
    act(world, "reload n3")
    run(world, 12.0)
    assert update_now(world, "n4") == ACKNOWLEDGED
    assert list_voters(world) == ["n1", "n2", "n3"]


def test_unlisted_nodes_get_no_vote():
    world = play(
        f"{DECLARED}; {WARM}; at 1s join n4; at 1s join n5; at 5s crash n4; at 5s crash n5; at 5s crash n3", 4.9
    )
    assert list_voters(world) == ["n1", "n2", "n3"]
    run(world, 1.0)
    assert update_now(world, "n1") == ACKNOWLEDGED


def test_stops_do_not_shrink_five_voters():
    stops = "; ".join(f"at {4 * number}s leave n{number} disk" for number in (1, 2, 3))
    world = play(f"cluster 5 declared=on; {WARM}; {stops}", 20.0)
    assert len(list_voters(world, "n5")) == 5
    assert update_now(world, "n5") == Reason.NO_MAJORITY


def test_a_new_list_needs_a_quorum_of_the_present_voters_and_all_of_its_own_nodes():
    world = play(f"{DECLARED}; {DISKS}; {WARM}; at 1s declare n3 n4; at 1s reload n3; at 1s join n4", 6.0)
    assert list_voters(world) == ["n1", "n2", "n3"]
    assert "most of the present voters" in describe_advice(world, "n3")
    act(world, "reload n2")  # the deciding member n1 still has the old list, so it passes the role on
    run(world, 6.0)
    assert list_voters(world, "n4") == ["n3", "n4"]
    assert describe_advice(world, "n3") == ""
    assert update_now(world, "n1") == ACKNOWLEDGED


def test_a_voter_that_has_lost_its_promise_while_unlisted_does_not_vote_as_its_old_disk_after_a_reload():
    world = play(f"{DECLARED}; {DISKS}; at 1s update n1 list; at 2s crash n2 disk; at 2s crash n3 disk", 2.0)
    host = world.hosts["n3"]
    host.initial_voters = frozenset({"n1", "n2"})
    load = host.disk.load

    def load_without_promise(*args):
        store = load(*args)
        store.promise = Promise()
        return store

    host.disk.load = load_without_promise
    act(world, "restart n3")
    run(world, 10.0)
    act(world, "declare n1 n2 n3; reload n3")
    run(world, 3.0)
    assert update_now(world, "n1") == Reason.NO_MAJORITY


def test_stored_voters_continue_without_a_list_and_ask_for_one():
    world = play(f"{DECLARED}; {DISKS}; at 1s update n1 list", 2.0)
    for host in world.live_hosts():
        host.initial_voters = frozenset()
    act(world, "reload n1 n2 n3")
    assert update_now(world, "n2") == ACKNOWLEDGED
    assert "Add `--initial-voters n1,n2,n3`" in describe_advice(world, "n2")


def test_no_call_goes_to_a_deciding_member_of_the_last_release_that_needs_no_majority():
    world = play(f"{DECLARED}; {WARM}", 2.0)
    first = world.hosts["n1"]
    first.engine.lifecycle.announce_member(first.engine.lifecycle.member._replace(abstains=True), world.now)
    world.hosts["n2"].store.merge([first.store.members()["n1"]], world.now)
    world.hosts["n2"].engine.conditions.order.select_member = lambda: "n1"
    assert update_now(world, "n2") == Reason.MEMBER_UNREACHABLE


# A node without settings


def test_a_lone_node_decides_until_another_joins_and_again_once_that_has_left():
    world = play("cluster 1; at 4s update n1 list; at 5s join n2", 8.0)
    for name in ("n1", "n2"):
        assert "n1 would decide alone after a restart" in str(reject(world, name))
    act(world, "leave n2")
    run(world, 4.0)
    assert update_now(world, "n1") == ACKNOWLEDGED
    assert finish(world, 30.0) == [ACKNOWLEDGED] * 2


def test_a_node_without_settings_blocks_the_list_of_others_even_while_it_is_stopped():
    world = play("cluster 1; at 1s join n2; at 2s declare n2; at 2s reload n2; at 4s leave n1 disk", 10.0)
    assert reject(world, "n2").reason == Reason.NO_VOTERS


def test_the_advice_works_after_a_node_without_settings_has_retired():
    world = play("cluster 1; at 4s update n1 list; at 5s join n2; at 8s retire n1 5s", 12.0)
    assert "--initial-voters n2" in str(reject(world, "n2"))
    for step in ("declare n2", "reload n2"):
        act(world, step)
    run(world, 2.0)
    assert "gossip-grpc status" in str(reject(world, "n2"))
    assert "members forget --absent" in describe_problems(world, "n2")
    run(world, MAX_LOCK_TTL / 1000)
    act(world, "forget-absent n2")
    run(world, 2.0)
    assert update_now(world, "n2") == ACKNOWLEDGED


def test_a_lone_node_keeps_its_writes_when_it_gets_a_list_and_two_peers():
    growth = "at 5s declare n1 n2 n3; at 5s reload n1; at 5s join n2; at 5s join n3; at 10s crash n1"
    world = play(f"cluster 1; at 4s create n1 name; {growth}; at 12s create n2 name", 12.0)
    assert finish(world, 20.0) == [ACKNOWLEDGED, Reason.CONDITION_FAILED]


@pytest.mark.parametrize("has_decided", [False, True])
def test_the_command_join_lifts_the_block_but_gives_no_vote(has_decided):
    world = play("cluster 1; at 5s join n2" + f"; at {4 if has_decided else 7}s update n1 list", 8.0)
    world.hosts["n1"].engine.on_join_command(world.now)
    world.pump(world.hosts["n1"])
    run(world, 2.0)
    assert "this site has no voters" in str(reject(world, "n1"))
    act(world, "declare n1 n2; reload n1 n2")
    run(world, 12.0)
    assert update_now(world, "n2") == ACKNOWLEDGED


# Sites


def test_a_site_decides_only_its_own_keys():
    world = play(f"{SITES}; at 20s create n2 office/a; at 20s create n2 shop/a; at 21s create n4 office/b shop/b", 20.0)
    assert finish(world, 30.0) == [ACKNOWLEDGED, Reason.NO_VOTERS, Reason.NO_VOTERS]


def test_a_site_without_prefixes_is_told_to_set_them():
    world = play(f"{SITES}; at 10s crash n4 disk", 11.0)
    world.hosts["n4"].conditional_prefixes = ()
    act(world, "restart n4")
    run(world, 10.0)
    assert "This site decides no keys" in describe_advice(world, "n4")


def test_both_sites_reject_a_prefix_that_both_claim_even_while_the_other_is_offline():
    claim = "at 10s claim n4 office; at 10s crash n4 disk; at 11s restart n4; at 30s down shop office"
    world = play(f"{SITES}; {claim}; at 70s create n4 shop/a; end 2m", 72.0)
    assert world.conditions.outcomes == [ACKNOWLEDGED]
    for name, other in ((world.hosts["n1"].engine.conditions.order.select_member(), "n4"), ("n4", "n")):
        with pytest.raises(LocalError, match=f"that of {other}.* claim the keys under 'office/'"):
            decide(world, name, creation("office/a"))
        assert "conditional_prefixes of its own" in describe_problems(world, name)
