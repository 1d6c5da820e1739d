"""A repair does not undo a delete."""

from tests.core.test_sync_state import Cluster


def test_a_key_stays_deleted_although_its_node_had_lost_it_before_the_delete():
    cluster = Cluster("cluster 3", "at 1s n1 put key value", "at 3s rot n2 key", "at 3001ms n2 delete key")
    cluster.run_until(60)
    assert [host.store.registers.get("key") for host in cluster.live_hosts()] == [None] * 3
    assert cluster.has_converged()
