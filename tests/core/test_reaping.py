"""Accusations of a reaped member eventually stop."""

import pytest

from tests.core.test_sync_state import Cluster


@pytest.mark.parametrize("seed", range(3))
def test_nodes_stop_repeating_the_accusations_of_a_reaped_member(seed: int) -> None:
    away = ("at 1s crash n1 disk", "at 1s crash n2 disk", "at 2s crash n5", "at 40s restart n1", "at 43s restart n2")
    cluster = Cluster("cluster 5 reap=6s links=off", "at 0s cut n1 n2 | n3 n4 n5", *away, "at 44s heal", seed=seed)
    cluster.run_until(120)
    written = [host.store.next_sequence for host in cluster.live_hosts()]
    cluster.run_until(150)
    assert [host.store.next_sequence for host in cluster.live_hosts()] == written
