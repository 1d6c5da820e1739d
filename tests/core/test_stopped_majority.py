"""A member that has stopped counts on both sides of a partition, or on neither."""

import pytest

from tests.core.test_outages import cut
from tests.core.test_quorum import list_majority
from tests.core.test_sync_state import Cluster


def for_each(action, numbers, at):
    return [f"at {at}s {action.format(f'n{number}')}" for number in numbers]


@pytest.mark.parametrize("ending", ["leave", "crash"])
def test_two_of_three_members_take_the_majority_with_them(ending):
    stops, restarts = for_each(ending + " {} disk", (2, 3), 5), for_each("restart {}", (2, 3), 40)
    cluster = Cluster("cluster 3", *stops, cut(3, 1, at=35), *restarts)
    assert cluster.statuses_at(30) == ["ISOLATED"]
    assert (cluster.state("n1").members, cluster.engine("n1").list_absent_members()) == (3, ["n2", "n3"])
    assert list_majority(cluster, 80) == ["n2", "n3"]


def test_younger_members_stop_at_once_and_have_no_majority_until_they_meet_the_others():
    young = range(4, 10)
    stops, restarts = for_each("leave {} disk", young, 5), for_each("restart {}", young, 12)
    cluster = Cluster("cluster 9", *stops, cut(9, 1, 2, 3, at=10), *restarts, "at 80s heal")
    assert list_majority(cluster, 79) == ["n1", "n2", "n3"]
    assert set(cluster.seen["n1"]) <= {"SYNCING", "IN_SYNC"}
    assert len(list_majority(cluster, 140)) == len(cluster.engine("n1").quorum.committed) == 9
    assert not any(record.content.is_returning for record in cluster.engine("n1").store.members().values())


@pytest.mark.parametrize("size", [2, 3, 6])
def test_a_cluster_that_was_stopped_as_a_whole_has_its_majority_again(size):
    everyone = range(1, size + 1)
    cluster = Cluster(f"cluster {size}", *for_each("leave {} disk", everyone, 5), *for_each("restart {}", everyone, 20))
    assert len(list_majority(cluster, 60)) == size


def test_a_returning_member_breaks_a_tie():
    crashes = for_each("crash {}", (1, 2), 6)
    cluster = Cluster("cluster 5", "at 1s leave n5 disk", *crashes, "at 30s restart n5")
    assert list_majority(cluster, 29) == []
    assert list_majority(cluster, 50) == ["n3", "n4", "n5"]


def test_workers_with_disks_come_and_go_beside_a_single_node():
    visits = [
        line for n in (2, 3, 4) for line in (f"at {20 * n}s join n{n} via n1", f"at {20 * n + 10}s leave n{n} disk")
    ]
    cluster = Cluster("cluster 1", *visits)
    assert list_majority(cluster, 120) == ["n1"]
    assert (cluster.engine("n1").quorum.committed, cluster.seen["n1"][-1]) == ({"n1"}, "IN_SYNC")
