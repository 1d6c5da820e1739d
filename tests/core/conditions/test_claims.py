"""Which site would end a hold, and whether its voters run."""

from gossip_grpc.core.conditions.changes import Change
from gossip_grpc.core.conditions.locks import Hold, LockAction, LockRequest
from gossip_grpc.core.conditions.steps import KeyStep
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from tests.core.conditions.scenarios import SITE, act, play

SITES = (
    "cluster 4 declared=on profile=wan; site office n1; site shop n2 n3 n4; path office shop latency=20ms; "
    + "; ".join(f"at 0s disk n{number} 2ms" for number in (1, 2, 3, 4))
)


def describe(world, name, node="n1"):
    keys = world.hosts[node].engine.conditions.keys
    return keys.is_claimed(name), keys.is_confirmed(name)


def test_a_lock_is_unconfirmed_while_most_of_its_voters_are_down_and_ends_with_its_site():
    world = play(SITES, 15.0)
    assert [describe(world, name) for name in ("office/a", "shop/a", "other")] == [(True, True)] * 2 + [(False, False)]
    act(world, "leave n3 disk; leave n4 disk")
    world.run_until(25.0)
    assert describe(world, "shop/a") == describe(world, "shop/a", "n2") == (True, False)
    act(world, "leave n2 disk")
    world.run_until(35.0)
    assert describe(world, "shop/a") == (True, False)
    for name in ("n2", "n3", "n4"):
        world.hosts["n1"].engine.forget_member(name, world.now)
    world.pump(world.hosts["n1"])
    world.run_until(40.0)
    assert describe(world, "shop/a") == (False, False)


def test_a_session_is_named_after_a_prefix_of_both_its_client_and_its_site():
    keys = play(SITES, 15.0).hosts["n2"].engine.conditions.keys
    assert keys.list_homes(["office/", "shop/db/", "sh"]) == ["shop/db/", "shop/"]


def test_a_node_whose_disk_fails_reads_through_the_other_voters():
    for node in ("n1", "n3"):
        calls = (
            f"at 1s update n2 list; at 2s disk {node} failing; at 2s {node} put other 1; at 4s read-many {node} list"
        )
        assert play(f"{SITE}; {calls}", 12.0).conditions.outcomes == [ACKNOWLEDGED] * 2


def test_renewals_releases_and_reads_need_no_disk_at_the_called_node():
    locks = [Change([], [], [], locks=(LockRequest("a", action, Hold(1)),)) for action in LockAction]
    steps = [Change([], [], [], steps=(KeyStep(verb, "a"),)) for verb in ("get", "set")]
    assert [change.needs_no_disk for change in (*locks, *steps)] == [False, True, True, True, True, True, False]
