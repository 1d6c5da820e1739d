"""Nodes with equal version vectors find and repair a difference between their leases, and repair nothing else."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.crdt.lease_sums import PERIOD_MILLISECONDS, LeaseSums
from gossip_grpc.core.model.records import Kind, Lease, Record
from gossip_grpc.core.sync.lease_check import CONFIRMATION_DELAY, MAX_REPAIR_PAUSE, LeaseCheck
from gossip_grpc.core.sync.scheduler import LEASES_DIVERGED_EVENT
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from tests.core.sites.worlds import GOOD, OFFICE, SiteWorld
from tests.core.test_short_lived import start
from tests.support.samples import A, B

HOUR = 3_600_000

RACE = """
at 3s cut n1 n4 | n2 n3
at 4s n1 put k first {lease}
at 5s n2 put k second
at 6s n2 delete k
at 12s heal
at 12s cut n1 n3 | n2 | n4
at 35s heal
at 35s cut n1 n3 | n2 n4
at 50s heal
"""
"""The lease loses to the delete at n1 and n3, but reaches n2 only after the delete was purged."""


def simulate(text, until, options=""):
    world = Simulation(parse(f"cluster 4 {options}\n{text}\nend 1h"), 0)
    world.run_until(until)
    assert not world.failures
    return world


def holders(world, key="k"):
    return {host.name for host in world.live_hosts() if host.store.registers.get(key) is not None}


@pytest.mark.parametrize("lease", ["ttl=1h", "node-bound", "ttl=1h node-bound"])
@pytest.mark.parametrize("strategy", ["push-pull", "push", "pull"])
def test_nodes_agree_on_a_lease_whose_rival_only_some_had_purged(lease, strategy):
    world = simulate(RACE.format(lease=lease), 49, f"retention=20s strategy={strategy}")
    assert [host.name for host in world.live_hosts() if host.store.get(Kind.REGISTER, "k")] == ["n2", "n4"]
    world.run_until(80)
    assert len(holders(world)) in (0, 4)
    repairs = world.history.heals
    world.run_until(200)
    assert world.history.heals == repairs > 0


@pytest.mark.parametrize("losers", [("n1", "n2"), ("n3", "n4")])
def test_a_difference_between_sites_is_repaired_although_only_the_branch_can_dial(losers):
    world = SiteWorld(4, OFFICE + f"path b > a {GOOD}\nat 10s n1 put k v ttl=1h")
    world.advance(15)
    for name in losers:
        world.hosts[name].store.forget(Kind.REGISTER, "k")
    world.advance(75)
    assert len(world.holders("k")) == 4


def test_leases_that_end_at_each_node_on_its_own_cause_no_repair():
    workload = """
    every 700ms from 2s to 100s n1 put short{i} v ttl=3s
    every 900ms from 2s to 100s n2 put long{i} v ttl=25s
    at 2s n3 set-add s x ttl=40s
    at 2s n4 put bound v node-bound
    at 30s crash n4
    """
    world = simulate(workload, 160, "retention=10s reap=20s")
    assert not holders(world, "bound")
    assert world.history.heals == 0


def add_lasting_difference(host):
    """Put a lease into a node's checksum that no store holds, so that no repair ends the difference."""
    lease = Lease("v", node_bound=True)
    host.store.leases.sums.count_lease(Record(Kind.REGISTER, "k", A, 1, 1, lease), lease, 1)


def list_repairs(world):
    return [(name, notice.facts["peer"]) for _, name, notice in world.notices if notice.event == LEASES_DIVERGED_EVENT]


def test_a_node_pauses_between_the_repairs_that_it_starts():
    world = simulate("", 10)
    add_lasting_difference(world.hosts["n1"])
    world.run_until(110)
    assert 1 < max(Counter(name for name, _ in list_repairs(world)).values()) <= 5


def test_only_the_dialling_gateway_repairs_across_a_bridge():
    world = SiteWorld(4, OFFICE + f"path b > a {GOOD}")
    world.advance(15)
    for name in ("n1", "n2"):
        add_lasting_difference(world.hosts[name])
    world.advance(75)
    [(name, peer)] = set(list_repairs(world))
    assert name in ("n3", "n4")
    assert peer in world.engine(name).membership.sites.gateway_partners


def test_a_difference_is_forgotten_with_the_link_of_its_neighbour():
    world = simulate("at 14s crash n1", 10)
    add_lasting_difference(world.hosts["n1"])
    later = world.now + HOUR / 1000
    checksum = world.hosts["n1"].store.leases.sums.summarize(world.hosts["n1"].wall_time(later + 60))
    world.run_until(30)
    for host in world.live_hosts():
        now = host.monotonic_time(later)
        assert host.store.leases.sums.find_difference(checksum, host.wall_time(later))
        assert not host.engine.scheduler.lease_check.is_repair_due("n1", checksum, now)


def make_check():
    """Return a node's check, and the checksums of peers that hold one and two further leases."""
    ours, theirs, checksums = start(A).store, start(A).store, []
    for key in "ab":
        theirs.write(Kind.REGISTER, key, Lease("v", node_bound=True), 0.0)
        checksums.append(theirs.leases.sums.summarize(theirs.unix_time + 3600))
    return LeaseCheck(ours), *checksums


def test_a_repair_waits_until_one_neighbour_has_shown_the_same_difference_for_a_while():
    check, one, two = make_check()
    assert not check.is_repair_due("b", one, 0)
    assert not check.is_repair_due("c", one, CONFIRMATION_DELAY)
    assert not check.is_repair_due("b", two, CONFIRMATION_DELAY)
    assert check.is_repair_due("b", two, 2 * CONFIRMATION_DELAY)
    assert not check.is_repair_due("b", None, 2 * CONFIRMATION_DELAY)
    assert not check.is_repair_due("b", two, 3 * CONFIRMATION_DELAY)
    check.forget_neighbour("b")
    assert not check.is_repair_due("b", two, 4 * CONFIRMATION_DELAY)


def test_a_difference_that_no_repair_ends_is_repaired_ever_more_rarely():
    check, one, _ = make_check()
    repairs = []
    for now in range(3600):
        if check.is_repair_due("b", one, now):
            check.record_repair(now)
            repairs.append(now)
    assert repairs[:4] == [5, 10, 20, 40]
    assert repairs[-1] - repairs[-2] == MAX_REPAIR_PAUSE


def test_checksums_are_not_compared_beyond_their_horizon_or_with_other_members():
    ours, theirs = LeaseSums(), LeaseSums()
    lease = Lease("v", HOUR, False, HOUR)
    theirs.count_lease(Record(Kind.REGISTER, "k", A, 1, 1, lease), lease, 1)
    checksum = theirs.summarize(0.0)
    assert ours.find_difference(checksum, 19.0)
    assert not ours.find_difference(checksum, 20.0)
    ours.count_member(B, 1)
    assert not ours.find_difference(checksum, 0.0)


PERIODS = st.integers(1, 12) | st.integers(1, 10**9)


@given(st.lists(st.tuples(st.sampled_from(["add", "remove", "ask"]), PERIODS)))
def test_a_checksum_depends_only_on_the_leases_beyond_its_horizon(steps):
    sums, held = LeaseSums(), []
    for sequence, (verb, period) in enumerate(steps, 1):
        end = period * PERIOD_MILLISECONDS
        if verb == "add":
            held.append(Record(Kind.REGISTER, "k", A, sequence, sequence, Lease("v", end)))
            sums.count_lease(held[-1], held[-1].content, 1)
        elif verb == "remove" and held:
            record = held.pop(period % len(held))
            sums.count_lease(record, record.content, -1)
        else:
            fresh, checksum = LeaseSums(), sums.summarize(end / 1000)
            for record in held:
                if record.content.expires_at >= checksum.horizon * PERIOD_MILLISECONDS:
                    fresh.count_lease(record, record.content._replace(expires_at=0), 1)
            assert checksum == fresh.summarize(end / 1000)
