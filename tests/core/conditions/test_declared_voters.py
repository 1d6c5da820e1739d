"""How a site begins, what counts as a voter, and how it continues after the loss of most disks."""

import pytest

from gossip_grpc.core.conditions.proposer import LOST_MAJORITY_EVENT
from gossip_grpc.core.node.lifecycle import MAX_RECENT_GENERATIONS
from gossip_grpc.errors import Reason
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from gossip_grpc.version import __version__
from tests.core.conditions.scenarios import (
    DISKS,
    act,
    describe_advice,
    describe_problems,
    finish,
    list_voters,
    list_warnings,
    play,
    reject,
    update_now,
)

pytestmark = pytest.mark.usefixtures("without_locks")

DECLARED = f"cluster 3 declared=on bootstrap=2s; {DISKS}; at 1s update n1 list"
NAMES = ("n1", "n2", "n3")


def wipe(time, *names):
    return "; ".join(f"at {time}s crash {name}; at {time + 1}s restart {name}" for name in names)


# The beginning


def test_a_site_begins_only_with_all_listed_nodes():
    world = play("cluster 3 declared=on start=cold bootstrap=2s; at 0s crash n3; at 30s update n1 list", 10.0)
    for name in ("n1", "n2"):
        error = reject(world, name)
        assert error.reason == Reason.NO_MAJORITY
        assert "1 of 3 voters is down: n3" in str(error)
        assert "members forget --absent" in describe_problems(world, name)
    act(world, "restart n3")
    assert finish(world, 40.0) == [ACKNOWLEDGED]
    assert list_voters(world) == list(NAMES)


def test_a_site_does_not_begin_while_the_lists_differ():
    other = "at 0s crash n3; at 0s declare n1 n3; at 0s restart n3; at 0s declare n1 n2 n3"
    world = play(f"cluster 3 declared=on start=cold bootstrap=2s; {other}; at 10s update n2 list", 20.0)
    assert world.conditions.outcomes != [ACKNOWLEDGED]
    assert {host.store.promise.voters.clock for host in world.live_hosts()} == {0}
    assert "initial_voters differs at n3" in describe_problems(world, "n1")
    act(world, "crash n3; restart n3")
    world.run_until(30.0)
    assert update_now(world, "n2") == ACKNOWLEDGED


def test_the_last_node_of_a_site_gives_its_voters_to_no_other_site_while_it_leaves():
    moves = (
        f"at {t}s move {n} office; at {t}s leave {n} disk; at {t + 4}s restart {n}"
        for n, t in (("n2", 3), ("n1", 8), ("n3", 20))
    )
    world = play(f"{DECLARED}; {'; '.join(moves)}; at 50s update n1 list", 19.0)
    assert reject(world, "n1").reason == Reason.NO_MAJORITY
    assert "members of another site: n3" in describe_problems(world, "n1")
    assert finish(world, 60.0) == [ACKNOWLEDGED] * 2


# Disks


def test_new_disks_are_no_quorum_even_with_all_names():
    world = play(f"{DECLARED}; {wipe(3, 'n2', 'n3')}", 20.0)
    for name in NAMES:
        assert update_now(world, name) == Reason.NO_MAJORITY
        assert "2 of 3 voters have lost their disks: n2, n3" in describe_problems(world, name)


@pytest.mark.parametrize(
    "stops",
    ["at 3s leave n2 disk; at 3s leave n3 disk", "at 3s crash n2 disk; at 3s crash n3 disk", "at 3s cut n1 | n2 n3"],
)
def test_no_error_advises_forgetting_voters_that_may_only_be_restarting(stops):
    world = play(f"{DECLARED}; {stops}", 20.0)
    error = reject(world, "n1")
    assert error.reason == Reason.NO_MAJORITY
    assert "may only be restarting" in str(error)
    assert "forget" not in str(error)
    for text in (str(error), describe_problems(world, "n1")):
        assert "2 of 3 voters are down: n2, n3" in text
        assert "disk" not in text


def test_the_advice_is_to_start_a_stopped_voter_before_forgetting_a_lost_one():
    world = play(f"{DECLARED}; at 3s crash n2 disk; {wipe(3, 'n3')}", 20.0)
    problems = describe_problems(world, "n1")
    assert "1 of 3 voters is down: n2, and 1 of 3 voters has lost its disk: n3" in problems
    assert "Start each node that still has its disk, which may be enough" in problems
    act(world, "restart n2")
    world.run_until(world.now + 10.0)
    assert update_now(world, "n1") == ACKNOWLEDGED


@pytest.mark.parametrize("end", ["crash n2", "leave n1 disk; at 12s leave n2; at 16s restart n1"])
def test_an_unlisted_job_without_a_disk_never_votes_and_so_cannot_stop_its_site(end):
    site = "cluster 1 declared=on bootstrap=2s; at 0s disk n1 2ms; at 2s join n2; at 6s update n2 list"
    world = play(f"{site}; at 10s {end}; at 40s update n1 list", 9.0)
    assert list_voters(world) == ["n1"]
    assert finish(world, 50.0) == [ACKNOWLEDGED] * 2


def test_a_retiring_voter_stays_until_a_slow_disk_has_the_change():
    retirements = "at 3s retire n3 30s; at 10s disk n1 1s; at 11s retire n2 60s; at 40s disk n1 2ms"
    world = play(f"{DECLARED}; {retirements}; at 50s update n1 list", 50.0)
    assert finish(world, 60.0) == [ACKNOWLEDGED] * 2
    assert list_voters(world) == ["n1"]


@pytest.mark.parametrize("second", ["at 10s retire n2 5s", "at 14s retire n2 5s"], ids=["together", "in turn"])
def test_the_last_voter_retires_only_after_other_members_have_taken_over(second):
    site = f"{DECLARED}; at 0s disk n4 2ms; at 2s join n4; at 6s retire n3 5s; at 10s retire n1 5s; {second}"
    world = play(f"{site}; at 25s update n4 list", 20.0)
    assert world.copies.outcomes[("retire", Reason.MEMBER_UNREACHABLE)] == 1
    assert finish(world, 27.0) == [ACKNOWLEDGED] * 2
    (last,) = list_voters(world)
    for step in ("declare n4", f"reload {last} n4"):
        act(world, step)
    world.run_until(world.now + 5.0)
    act(world, f"retire {last} 5s")
    world.run_until(world.now + 5.0)
    assert [host.name for host in world.live_hosts()] == ["n4"]
    assert update_now(world, "n4") == ACKNOWLEDGED


def test_a_retirement_without_a_quorum_fails_at_once_and_the_voter_stays():
    site = f"{DECLARED.replace('cluster 3', 'cluster 4')}; at 0s disk n4 2ms"
    world = play(f"{site}; at 6s crash n1 disk; at 6s crash n2 disk; at 20s retire n3 30s", 26.0)
    assert world.copies.outcomes == {("retire", Reason.MEMBER_UNREACHABLE): 1}
    assert [host.name for host in world.live_hosts()] == ["n3", "n4"]


# New addresses


def test_a_vote_survives_many_new_addresses():
    world = play(DECLARED, 3.0)
    act(world, "crash n1 disk; crash n2 disk; crash n3 disk; cut n1 | n2")
    for _ in range(MAX_RECENT_GENERATIONS + 3):
        act(world, "crash n1 disk; readdress n1; restart n1")
        while not world.hosts["n1"].engine.ready:
            world.run_until(world.now + 1.0)
        world.run_until(world.now + 1.0)
    member = world.hosts["n1"].engine.lifecycle.member
    assert (len(member.earlier_generations), member.version) == (MAX_RECENT_GENERATIONS + 1, __version__)
    act(world, "heal; readdress n2; resolve n2 n1; restart n2")
    world.run_until(world.now + 30.0)
    assert update_now(world, "n2") == ACKNOWLEDGED
    assert LOST_MAJORITY_EVENT not in list_warnings(world)


def test_a_vote_survives_a_crash_after_each_commit_at_a_new_address():
    def crash_after(commits):
        world = play(f"{DECLARED}; " + "; ".join(f"at 3s crash {name} disk" for name in NAMES), 3.0)
        act(world, "readdress n1; readdress n2; resolve n1 n2; resolve n2 n1; restart n1; restart n2")
        if not run_commits(world, "n1", commits, until=30.0):
            return False
        act(world, "crash n1 disk; restart n1")
        world.run_until(55.0)
        assert (update_now(world, "n1"), finish(world, 62.0)[0]) == (ACKNOWLEDGED, ACKNOWLEDGED)
        return True

    assert count_steps(crash_after) > 3


def test_a_restored_backup_has_no_vote():
    world = play(f"{DECLARED}; at 2s snapshot n1; at 3s crash n1; at 3s crash n2 disk; at 4s restore n1", 20.0)
    assert update_now(world, "n3") == Reason.NO_MAJORITY
    assert "1 of 3 voters has lost its disk: n1" in describe_problems(world, "n1")


# Forgetting


@pytest.mark.parametrize("called", ["n1", "n2"])
def test_forgetting_the_missing_voters_lets_the_survivor_continue(called):
    world = play(
        f"{DECLARED}; at 3s crash n3; {wipe(3, 'n2')}; at 20s forget-absent {called}; at 21s update n2 list", 20.0
    )
    voters = world.hosts[called].store.promise.voters
    assert [name for name, _ in voters.former or voters.current] == ["n1"], "new disks may lack the survivor's writes"
    assert finish(world, 30.0) == [ACKNOWLEDGED] * 2
    assert list_voters(world) == ["n1"], "the list names n3, so it cannot give the new disk a vote yet"
    assert list_warnings(world).count(LOST_MAJORITY_EVENT) == 1


def test_forgetting_one_of_the_missing_voters_is_no_standing_excuse():
    world = play(f"{DECLARED}; at 3s crash n2 disk; at 3s crash n3 disk", 15.0)
    world.hosts["n1"].engine.forget_member("n2", world.now)
    assert update_now(world, "n1") == Reason.NO_MAJORITY
    act(world, "restart n2; restart n3")
    world.run_until(40.0)
    act(world, "crash n2 disk; crash n3 disk")
    world.run_until(55.0)
    world.hosts["n1"].engine.forget_member("n3", world.now)
    assert update_now(world, "n1") == Reason.NO_MAJORITY


def test_a_listed_node_that_has_never_come_can_be_forgotten():
    start = "cluster 3 declared=on start=cold bootstrap=2s; at 0s crash n3"
    world = play(f"{start}; at 10s forget-absent n2; at 11s update n1 list", 10.0)
    assert finish(world, 20.0) == [ACKNOWLEDGED]
    assert list_voters(world) == ["n1", "n2"]
    assert "once these run with the same list: n3" in describe_advice(world, "n1")


@pytest.mark.parametrize("victim", ["n1", "n2"])
def test_forgetting_can_be_repeated_after_a_crash_at_each_commit(victim):
    def crash_after(commits):
        world = play(f"{DECLARED}; {wipe(3, 'n2', 'n3')}; at 12s forget-absent n2", 12.0)
        if not run_commits(world, victim, commits, until=13.0):
            return False
        act(world, f"crash {victim} disk; restart {victim}")
        world.run_until(20.0)
        act(world, "forget-absent n2")
        assert (update_now(world, "n3"), finish(world, 30.0)[0]) == (ACKNOWLEDGED, ACKNOWLEDGED)
        return True

    assert count_steps(crash_after) > 3


def test_a_survivor_that_was_forgotten_in_a_partition_cannot_write_and_returns():
    disks = "at 0s disk n4 2ms; at 0s disk n5 2ms"
    lost = "at 3s crash n3; at 3s crash n4; at 3s crash n5; at 3s cut n1 | n2; at 20s forget-absent n1"
    world = play(f"{DECLARED.replace('cluster 3', 'cluster 5')}; {disks}; {lost}", 21.0)
    assert [update_now(world, name) for name in ("n1", "n2")] == [ACKNOWLEDGED, Reason.NO_MAJORITY]
    act(world, "heal")
    world.run_until(70.0)
    assert (update_now(world, "n2"), finish(world, 80.0)[0]) == (ACKNOWLEDGED, ACKNOWLEDGED)


def run_commits(world, name, count, until):
    """Run until a node has made this many commits. Returns whether it has."""
    disk, commits = world.hosts[name].disk, []
    write = disk.write
    disk.write = lambda *args: commits.append(write(*args))
    while len(commits) < count and world.now < until:
        world.run_until(world.now + 0.001)
    return len(commits) >= count


def count_steps(crash_after):
    return next(commits for commits in range(100) if not crash_after(commits))
