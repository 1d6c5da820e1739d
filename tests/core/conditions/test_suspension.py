"""A site that may have forgotten sessions hands out no key until an operator agrees."""

import pytest

from gossip_grpc.core.conditions.locks import Hold, LockAction, list_holds
from gossip_grpc.core.conditions.steps import KeyStep
from gossip_grpc.core.conditions.suspension import FORGOTTEN_VOTERS, RESTORED_BACKUP, SUSPENSION_NAME
from tests.core.conditions.scenarios import DISKS, acquire, act, deciding_members, play, request_lock
from tests.core.conditions.sessions import call_owner, create, list_holders, lock, run

SITE = f"cluster 3 declared=on bootstrap=2s; {DISKS}"
CRASH = "crash n1; crash n2; crash n3"


def wait(world, seconds):
    world.run_until(world.now + seconds)


def list_suspensions(world, node):
    return list_holds(world.hosts[node].store, SUSPENSION_NAME, world.now)


def check_suspended_until_released(world, cause):
    [node] = deciding_members(world)
    call_owner(world, LockAction.ACQUIRE, "rival", node=node)
    calls = (
        lock(world, owner="rival", node=node),
        run(world, KeyStep("check-session", "key", owner="rival"), node=node),
        call_owner(world, LockAction.RENEW, "rival", node=node),
    )
    assert all(f"suspended, because {cause}" in str(call.rejection) for call in calls)
    assert acquire(world, "native", node=node).hold
    [hold] = list_suspensions(world, node)
    request_lock(world, LockAction.RELEASE, Hold(hold.token), name=SUSPENSION_NAME, node=node)
    assert lock(world, owner="rival", node=node).records


def test_forgetting_a_majority_suspends_the_sessions():
    world = play(SITE, 1.0)
    act(world, "cut n3 | n1 n2")
    create(world, ttl=3_600_000), lock(world)
    act(world, "crash n1; crash n2")
    wait(world, 80)
    act(world, "forget-absent n3")
    wait(world, 5)
    assert list_holders(world, "key", "n3") == []
    check_suspended_until_released(world, FORGOTTEN_VOTERS)


def test_forgetting_half_of_the_voters_suspends_nothing():
    world = play(f"cluster 4 declared=on; {DISKS}; at 2s crash n3; at 2s crash n4; at 20s forget-absent n1", 25.0)
    assert len(world.hosts["n1"].store.promise.voters.current) == 2
    assert list_suspensions(world, "n1") == []


@pytest.mark.parametrize("restarts", [False, True])
def test_a_site_that_begins_again_from_a_backup_suspends_the_sessions(restarts):
    world = play(f"{SITE}; at 1s snapshot n2", 2.0)
    create(world, ttl=3_600_000), lock(world)
    act(world, f"{CRASH}; restore n2; restart n1")
    wait(world, 20)
    if restarts:
        act(world, "crash n2 disk; restart n2")
    act(world, "restart n3")
    wait(world, 20)
    check_suspended_until_released(world, RESTORED_BACKUP)


@pytest.mark.parametrize("node", ["n1", "n3"])
@pytest.mark.parametrize("is_cut", [False, True])
def test_a_restored_node_that_finds_its_voters_suspends_nothing(node, is_cut):
    world = play(f"{SITE}; at 1s snapshot {node}; at 2s crash {node}", 2.5)
    act(world, f"cut n1 n3 | n2; cut n1 | n3; restore {node}" if is_cut else f"restore {node}")
    wait(world, 10)
    act(world, "heal")
    wait(world, 20)
    assert world.hosts[node].engine.conditions.rules.has_vote()
    assert list_suspensions(world, "n2") == []


def test_a_lock_with_the_name_of_the_suspension_suspends_nothing():
    world = play(SITE, 1.0)
    acquire(world, "native", name=SUSPENSION_NAME), create(world)
    assert lock(world).records
