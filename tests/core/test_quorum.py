"""At most one side of a partition has a majority, however the members change."""

import random

import pytest

from gossip_grpc.core.liveness.quorum import Quorum
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.model.voters import MAX_PROPOSALS, VoterSet, merge_voters
from gossip_grpc.errors import RemoteError
from gossip_grpc.lab.sim.majority import MajorityCheck
from gossip_grpc.node.wire.voters import decode_voters, encode_voters
from tests.core.test_outages import cut
from tests.core.test_sync_state import LOST_MAJORITY, Cluster


def list_majority(cluster, time):
    cluster.statuses_at(time)
    return [host.name for host in cluster.live_hosts() if cluster.state(host.name).has_majority]


def generate_churn(seed):
    """Joins, leaves, crashes and restarts around a partition from 20 s to 90 s. n1 and n2 keep running, apart."""
    rng = random.Random(seed)
    size = rng.randint(2, 5)
    lines = [f"cluster {size} reap={rng.choice(['20s', '1h'])}"]
    seeds = {1: 1, 2: 2} | {number: rng.choice((1, 2)) for number in range(3, size + 1)}
    running, stopped = list(range(3, size + 1)), []
    for at in sorted(round(20 + rng.uniform(-1, 1) * rng.choice((0.2, 3, 19)), 3) for _ in range(rng.randint(2, 9))):
        verb = rng.choice(("join", "join", "crash", "leave", "restart"))
        if verb == "restart" and stopped and at > stopped[0][1] + 3:
            running.append(stopped.pop(0)[0])
            lines.append(f"at {at}s restart n{running[-1]}")
        elif verb in ("crash", "leave") and running:
            stopped.append((running.pop(rng.randrange(len(running))), at))
            lines.append(f"at {at}s {verb} n{stopped[-1][0]} {rng.choice(('', 'disk'))}")
        else:
            running.append(len(seeds) + 1)
            seeds[running[-1]] = rng.choice((1, 2))
            lines.append(f"at {at}s join n{running[-1]} via n{seeds[running[-1]]}")
    sides = [frozenset(f"n{number}" for number in seeds if seeds[number] == side) for side in (1, 2)]
    return [*lines, "at 90s heal", *(f"at 91s restart n{number}" for number, _ in stopped)], sides


def run_churn(seed):
    lines, sides = generate_churn(seed)
    cluster = Cluster(*lines, seed=seed)
    MajorityCheck(cluster)
    cluster.at(20, lambda: cluster.network.cut(sides))
    cluster.run_until(89)
    return cluster


MORE_SEEDS = [
    pytest.param(range(first, first + 99), marks=[pytest.mark.long, pytest.mark.soak]) for first in range(10, 1000, 99)
]


@pytest.mark.parametrize("seeds", [range(10), *MORE_SEEDS], ids=lambda seeds: f"{seeds[0]}..{seeds[-1]}")
def test_churn_around_a_partition_leaves_one_majority_at_most_and_all_regain_it(seeds):
    for seed in seeds:
        cluster = run_churn(seed)
        assert not cluster.failures, seed
        assert list_majority(cluster, 150) == [host.name for host in cluster.live_hosts()], seed


def test_the_check_finds_voters_that_change_without_consent(monkeypatch):
    monkeypatch.setattr(Quorum, "_has_majority_without", lambda *_: True)
    assert any("majority:" in failure for seed in range(10) for failure in run_churn(seed).failures)


@pytest.mark.parametrize("at", [6.5, 11, 70])
def test_an_even_split_after_recent_joins_leaves_no_majority(at):
    joins = [f"at {number}s join n{number} via n1" for number in range(3, 7)]
    cluster = Cluster("cluster 2", *joins, cut(6, 1, 3, 5, at=at))
    assert cluster.statuses_at(at + 40) == ["MINORITY"] * 6


def test_a_rebuilt_cluster_has_a_majority_once_the_lost_members_are_removed():
    cluster = Cluster(*LOST_MAJORITY, "at 80s join n6 via n1", "at 80s join n7 via n1")
    assert list_majority(cluster, 90) == []
    assert cluster.statuses_at(90) == ["IN_SYNC"] * 4
    assert cluster.engine("n7").quorum.list_absent_voters() == ["n3", "n4", "n5"]
    for name in ("n3", "n4"):
        cluster.engine("n7").forget_member(name, cluster.hosts["n7"].monotonic_time(cluster.now))
    cluster.pump(cluster.hosts["n7"])
    assert list_majority(cluster, 95) == ["n1", "n2", "n6", "n7"]
    assert cluster.state("n1").members == 4


def test_a_new_cluster_survives_its_first_node_and_replaces_no_member():
    cluster = Cluster("cluster 1", *(f"at {n}s join n{n} via n1" for n in range(2, 6)), "at 5.5s crash n1")
    assert list_majority(cluster, 30) == ["n2", "n3", "n4", "n5"]
    assert cluster.state("n2").members == 5


def test_a_crash_during_a_rolling_restart_costs_the_majority_only_until_the_restart():
    cluster = Cluster("cluster 3", "at 1s leave n1 disk", "at 5s crash n3", "at 20s restart n1")
    assert list_majority(cluster, 19) == []
    assert list_majority(cluster, 25) == ["n1", "n2"]


def test_a_minority_with_disks_gains_no_majority_by_restarting_as_a_whole():
    restarts = (f"at 80s crash n{n} disk\nat 81s restart n{n}" for n in (1, 2))
    cluster = Cluster("cluster 4 reap=20s", "at 1s join n5", cut(5, 1, 2, at=5), *restarts)
    assert list_majority(cluster, 110) == ["n3", "n4", "n5"]


def test_the_next_node_coordinates_if_the_first_one_hangs():
    cluster = Cluster("cluster 3 pause=1m", "at 1s pause n1", "at 2s join n4 via n2")
    cluster.run_until(12)
    assert [len(one.origins) for one in cluster.engine("n3").quorum.voters] == [4]


def voter_set(ballot):
    return VoterSet(ballot, (Origin("a", 1),))


def test_a_commit_supersedes_only_earlier_proposals():
    first, second, third, fourth = map(voter_set, range(4))
    assert merge_voters((first, second, fourth), (third,)) == (third, fourth)


@pytest.mark.parametrize("ballots", [[2, 1], [2**63], range(MAX_PROPOSALS + 2)])
def test_invalid_voters_are_rejected(ballots):
    with pytest.raises(RemoteError, match="voters must be"):
        decode_voters(encode_voters(tuple(map(voter_set, ballots))))


def test_a_node_that_started_alone_has_no_majority_after_losing_the_cluster_that_it_just_met():
    lossy = [f"at 0ms link n{number} loss=40%" for number in (1, 2, 3)]
    start = ["cluster 5 start=cold", "network latency=1ms", *lossy]
    cluster = Cluster(*start, "at 16343ms cut n2 | n5 n4 n3 n1", "at 80s heal", seed=9301022)
    assert "n2" in list_majority(cluster, 16.3)
    assert cluster.hosts["n2"].engine.quorum.committed == {"n2"}, "choose a seed with which n2 starts alone"
    assert "n2" not in list_majority(cluster, 60)
    assert len(list_majority(cluster, 150)) == 5
