"""A cluster stays in sync while its machines are replaced, and no returning node or worker costs it its majority."""

import pytest

from gossip_grpc.core.liveness.cluster_size import ClusterSize
from gossip_grpc.core.liveness.voter_guard import VoterGuard
from gossip_grpc.core.messages import ProbeRequest
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.model.voters import VoterSet
from gossip_grpc.lab.sim.check import run
from tests.core.test_outages import cut
from tests.core.test_quorum import list_majority
from tests.core.test_sync_state import Cluster


def each(at, action, *numbers):
    return "\n".join(f"at {at}s {action.format(f'n{number}')}" for number in numbers)


def list_voters(cluster, name):
    return sorted(cluster.engine(name).quorum.committed)


SPOT_LOSS = each(1, "crash {}", 2, 3), each(2, "join {} via n1", 4, 5)
OLD_DISK = (
    "cluster 3 reap=6s",
    *(f"at {number - 3}s join n{number}" for number in (4, 5, 6)),
    each(5, "leave {} disk", 4),
    each(6, "crash {}", 1, 2, 3, 5, 6),
    each(7, "join {} via n7", 7, 8, 9),
)


def test_replacements_keep_a_cluster_in_sync_after_it_has_lost_its_majority():
    later = [f"at {at}s crash n{old}\nat {at + 1}s join n{new} via n4" for at, old, new in ((30, 1, 6), (55, 5, 7))]
    cluster = Cluster("cluster 3", *SPOT_LOSS, *later)
    cluster.run_until(29)
    cluster.seen.clear()
    assert cluster.statuses_at(80) == ["IN_SYNC"] * 3
    assert (cluster.seen["n4"], cluster.state("n7").members) == (["IN_SYNC"], 3)
    assert list_majority(cluster, 80) == []
    assert cluster.engine("n7").list_absent_members() == ["n1", "n2", "n3"]


def test_a_cluster_that_was_replaced_at_once_is_in_sync_after_reaping():
    cluster = Cluster("cluster 3 reap=20s", *SPOT_LOSS, "at 4s crash n1")
    assert cluster.statuses_at(18) == ["MINORITY"] * 2
    assert cluster.statuses_at(40) == ["IN_SYNC"] * 2
    for name in cluster.engine("n4").list_absent_members():
        cluster.engine("n4").forget_member(name, cluster.now)
    assert list_majority(cluster, 65) == ["n4", "n5"]


def test_new_members_that_change_their_tags_count_after_reaping():
    cluster = Cluster("cluster 3 reap=10s", *SPOT_LOSS)
    cluster.run_until(4)
    for name in ("n4", "n5"):
        cluster.engine(name).set_tags({"state": "warm"}, cluster.now)
    assert cluster.statuses_at(25) == ["IN_SYNC"] * 3


def test_a_recovered_cluster_still_reports_a_partition_after_reaping():
    cluster = Cluster("cluster 3 reap=6s", *SPOT_LOSS, cut(5, 5, at=30))
    assert cluster.statuses_at(70) == ["IN_SYNC", "IN_SYNC", "ISOLATED"]


@pytest.mark.parametrize("stop", ["", "at 10.005s crash n4"])
def test_an_old_disk_never_takes_the_majority(stop):
    """The new cluster refuses the disk's calls, so the two meet only because the disk's node is one of its seeds."""
    cluster = Cluster(*OLD_DISK, "at 10s restart n4 via n7", "at 10s resolve n7 n4", stop)
    for tenth in range(100, 300):
        assert {"n7", "n8", "n9"} <= set(list_majority(cluster, tenth / 10))
    assert list_majority(cluster, 30) == [host.name for host in cluster.live_hosts()]


def test_a_proposal_from_an_old_disk_is_outbid_even_if_it_has_the_same_names():
    cluster = Cluster("cluster 3")
    engine, old = cluster.engine("n1"), VoterSet(9, tuple(Origin(f"n{number}", 1) for number in range(1, 8)))
    request = ProbeRequest(engine.store.origin, voters=(*engine.quorum.voters, old))
    assert not engine.on_probe(old.origins[-1], "x:1", request, 0).reached
    assert list_majority(cluster, 10) == ["n1", "n2", "n3"]
    assert [one.ballot for one in engine.quorum.voters] == [10]


def test_an_old_disk_drops_reaped_members_even_if_its_own_node_is_still_listed():
    lines = cut(5, 3, at=1), "at 1s leave n4", "at 1.5s crash n3 disk", "at 12s heal", "at 12.5s restart n3"
    cluster = Cluster("cluster 5 reap=10s", *lines)
    cluster.run_until(12.4)
    assert sorted(cluster.hosts["n1"].store.members()) == ["n1", "n2", "n3", "n5"]
    cluster.run_until(12.6)
    assert "n4" not in cluster.hosts["n3"].store.members()


def test_a_node_that_has_not_noticed_its_isolation_does_not_outbid_newer_voters():
    cluster = Cluster("cluster 3 pause=1m", each(1, "pause {}", 2, 3))
    cluster.run_until(2)
    engine, foreign = cluster.engine("n1"), Origin("x", 1)
    before, request = engine.quorum.voters, ProbeRequest(engine.store.origin, voters=(VoterSet(9, (foreign,)),))
    assert not engine.on_probe(foreign, "x:1", request, 2).reached
    cluster.run_until(20)
    assert engine.quorum.voters == before
    replies = [engine.on_probe(cluster.hosts[name].store.origin, "x:1", request, 20) for name in ("n2", "n3")]
    assert [reply.reached for reply in replies] == [False, True]
    assert not cluster.state("n1").has_majority


def test_the_last_of_the_former_voters_yields_to_their_successors():
    lines = cut(6, 1, at=1), each(2, "join {} via n2", 4, 5, 6), each(20, "leave {}", 2, 3), "at 30s heal"
    cluster = Cluster("cluster 3", *lines)
    cluster.run_until(30)
    cluster.engine("n1").set_seeds([cluster.hosts["n4"].address], 30)
    for step in range(6_000, 9_000):
        cluster.run_until(step / 200)
        assert "n5" in list_voters(cluster, "n4")
    assert "n1" in list_voters(cluster, "n4")


def test_two_working_clusters_that_meet_agree_on_their_voters():
    cluster = Cluster("cluster 3", "at 1s join n4", each(1, "join {} via n5", 5, 6, 7))
    assert len(list_majority(cluster, 5)) == 7
    cluster.engine("n5").set_seeds([cluster.hosts["n1"].address], 5)
    assert len(list_majority(cluster, 25)) == 7
    assert [len(list_voters(cluster, name)) for name in cluster.hosts] == [7] * 7


WORKERS = each(1, "join {} non-voter", 4, 5, 6, 7)


@pytest.mark.parametrize("fault", [each(5, "crash {}", 4, 5, 6, 7), cut(7, 1, 2, at=5)], ids=["crash", "partition"])
def test_non_voters_neither_cost_nor_make_a_majority(fault):
    cluster = Cluster("cluster 3", WORKERS, fault, "at 5s crash n3")
    assert len(list_majority(cluster, 4)) == 7
    assert list_majority(cluster, 30) == ["n1", "n2"]
    assert "IN_SYNC" not in cluster.statuses_at(30)[2:]


def test_non_voters_alone_are_in_sync_and_have_a_majority_once_a_voter_joins():
    workers = each(2, "join {} via n2 non-voter", 2, 3)
    cluster = Cluster("cluster 1 reap=6s", "at 1s leave n1", workers, "at 6s join n4 via n2", "at 15s leave n4")
    for time, majority in [(5, []), (14, ["n2", "n3", "n4"]), (30, [])]:
        assert list_majority(cluster, time) == majority
        assert set(cluster.statuses_at(time)) == {"IN_SYNC"}


def test_a_voter_that_restarts_as_a_non_voter_loses_its_vote():
    cluster = Cluster("cluster 4", "at 1s crash n4 disk", "at 2s restart n4")
    cluster.hosts["n4"].is_voter = False
    assert len(list_majority(cluster, 8)) == 4
    assert len(list_voters(cluster, "n1")) == 3


@pytest.mark.no_cover
@pytest.mark.parametrize(
    ("lines", "fault"),
    [
        ((*OLD_DISK, "at 80s restart n4 via n7", "at 80s resolve n7 n4"), (VoterGuard, "_is_harmless")),
        (("cluster 3 reap=6s", *SPOT_LOSS, "at 80s crash n1"), (ClusterSize, "_move_baseline")),
    ],
    ids=["majority", "sync status"],
)
def test_the_simulator_finds_a_cluster_that_stays_stuck(lines, fault, monkeypatch):
    monkeypatch.setattr(*fault, lambda *_: True)
    assert run("\n".join([*lines, "at 147s check", "end 147s"]), 1).kinds == {"resilience"}
