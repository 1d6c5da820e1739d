"""How soon each kind of failure is detected, and which faults are tolerated, in virtual time."""

import pytest

from gossip_grpc.core.liveness import probing
from gossip_grpc.core.messages import ProbeRequest
from tests.core.members.test_membership import A, B, C, D, accusation, make, member
from tests.core.test_failure_detection import ALIVE, DEAD, SUSPECT, Watched, run


def silence(victims: int, nodes: int) -> str:
    """A cluster whose first hosts are each isolated at 6 s."""
    return "\n".join([f"cluster {nodes}", *(f"at 6s link n{number} loss=100%" for number in range(1, victims + 1))])


def dead_at_survivors(world: Watched, victims: int) -> set[int]:
    """How many members each survivor reports dead."""
    survivors = list(world.hosts)[victims:]
    return {sum(world.of(at).membership.status(name) is DEAD for name in world.hosts) for at in survivors}


@pytest.mark.parametrize(("victims", "nodes", "seconds"), [(1, 3, 3.2), (1, 12, 3.2), (9, 18, 5.0)])
def test_silent_hosts_are_dead_without_waiting_for_each_other(victims: int, nodes: int, seconds: float) -> None:
    assert dead_at_survivors(run(silence(victims, nodes), 6 + seconds), victims) == {victims}


def test_a_group_is_detected_with_few_inquiries_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probing, "MAX_INQUIRIES", 0)
    world = run(silence(5, 10), 8.0)
    for name in world.hosts:
        detection = world.of(name).failure_detection
        assert detection.prober.inquiries.keys() <= detection.detector.peers.keys()
    detection.on_repeated_failures(next(name for name in world.hosts if name not in detection.detector.peers), 8.0)
    assert detection.prober.inquiries.keys() <= detection.detector.peers.keys()
    world.run_until(20.0)
    assert dead_at_survivors(world, 5) == {5}


@pytest.mark.parametrize("start", range(6000, 7000, 250))
def test_a_stall_is_tolerated_for_the_acceptable_pause_and_little_longer(start: int) -> None:
    text = f"cluster 5\nat {start}ms pause n1"
    assert not run(f"{text}\nat {start + 4000}ms resume n1", 14.0).accusers()
    assert run(text, start / 1000 + 5.6).views("n1") == {DEAD}


@pytest.mark.parametrize("seed", range(4))
def test_a_short_network_outage_causes_no_accusation(seed: int) -> None:
    assert not run(f"{silence(2, 6)}\nat 7500ms heal", 14.0, seed).accusers()


OUTAGES = [
    ("crash n1 disk", "restart n1"),
    ("pause n1", "resume n1"),
    ("link n1 loss=100%", "heal"),
    ("cut n1 n2 n3 | n4 n5 n6 n7 n8", "heal"),
]


@pytest.mark.parametrize(("fault", "recovery"), OUTAGES)
def test_an_acceptable_outage_is_tolerated_and_a_longer_one_is_a_death(fault: str, recovery: str) -> None:
    text = f"cluster 8 outage=8s\nat 6s {fault}"
    assert not run(f"{text}\nat 14s {recovery}", 22.0).accusers()
    assert run(text, 20.0).of("n8").membership.status("n1") is DEAD


@pytest.mark.parametrize("seconds", [3, 5, 8, 20])
@pytest.mark.parametrize("groups", ["n1 | n2 n3", "n1 n2 | n3"])
def test_returning_nodes_make_no_healthy_member_suspect(groups: str, seconds: int) -> None:
    world = run(f"cluster 7\nat 6s cut {groups} n4 n5 n6 n7\nat {6 + seconds}s heal", 16.0 + seconds)
    assert not [one for one in world.seen if one.after in (SUSPECT, DEAD) and not {one.at, one.member} & {"n1", "n2"}]
    assert world.all_alive()


def test_a_growing_cluster_expects_heartbeats_at_their_new_interval() -> None:
    world = run("cluster 2\nat 9s join n3\nat 9s join n4", 16.0)
    world.run_until(40.0)
    assert [peer.intervals.mean for peer in world.of("n1").failure_detection.detector.peers.values()] == pytest.approx(
        [3] * 3, abs=0.1
    )


def test_nodes_fall_behind_when_writes_exceed_their_cpu_budget() -> None:
    writes = "every 20ms from 2s to 4s n1 put k v"
    assert run(f"cluster 4 cpu=50%\n{writes}", 4.5).has_converged()
    world = run(f"cluster 4 cpu=0.1%\n{writes}", 4.5)
    assert not world.has_converged()


def test_a_leaving_node_relays_a_probe_but_starts_no_inquiry():
    world = run("cluster 3", 5.0)
    asker, helper, target = (world.of(name) for name in world.hosts)
    now = helper.store.now
    helper.leave(now)
    request = ProbeRequest(target.store.origin, relay=True)
    assert (
        helper.on_probe(asker.store.origin, asker.membership.directory.own_address, request, now).peer.node_id == "n3"
    )
    assert not helper.failure_detection.prober.inquiries


@pytest.mark.parametrize(("is_behind", "status"), [(True, ALIVE), (False, SUSPECT)])
def test_a_node_that_is_behind_waits_for_refutations_after_an_accuser_has_returned(is_behind, status):
    membership = make(member(A), member(B), member(C), member(D), accusation(C, A))
    membership.refresh(0.0)
    membership.store.merge([accusation(B, C), member(C, 3, incarnation=2)], 1.0)
    for now in range(1, 59):
        membership.refresh(now, is_behind=is_behind)
    assert (membership.status("b"), membership.status("c")) == (status, ALIVE)
    membership.refresh(65.0, is_behind=is_behind)
    assert membership.status("b") is SUSPECT


def test_a_returning_node_drops_the_inquiries_that_began_while_it_was_away():
    world = run("cluster 12\nat 6s link n1 loss=100%", 10.0)
    engine = world.of("n1")
    begun = set(engine.failure_detection.prober.inquiries.values())
    assert begun
    accuser = world.of("n2")
    engine.on_push(accuser.store.origin, "n2:1", list(accuser.membership.accusations("n1").values()), None, 10.0)
    assert begun.isdisjoint(engine.failure_detection.prober.inquiries.values())
