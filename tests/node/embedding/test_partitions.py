"""`gossip_grpc.testing.partition`, as the tests of an application use it."""

import time

import pytest

from gossip_grpc import UnavailableError
from gossip_grpc.testing import cluster, partition


@pytest.mark.long
def test_only_the_majority_decides_and_the_later_put_wins():
    with cluster(3) as (first, second, third):
        with partition([first, second], [third]):
            second.kv.create("login", "ann")
            with pytest.raises(UnavailableError, match="nothing was changed"):
                third.kv.create("login", "bob")
            second.kv.put("phone", "ann's")
            third.kv.put("phone", "bob's")
            assert third.status().only_at_node.count == 1
        for node in first, second, third:
            assert (node.kv.get("login").value, node.kv.get("phone").value) == ("ann", "bob's")


@pytest.mark.long
def test_each_site_decides_its_own_keys_while_it_is_offline():
    with cluster(3, sites=("office", "office", "branch")) as (first, second, third):
        with partition([first, second], [third]):
            second.kv.create("office/login", "ann")
            third.kv.create("branch/login", "bob")
        assert [entry.value for entry in first.kv.list()] == ["bob", "ann"]


def test_the_sides_must_name_every_node():
    with cluster(3) as (first, second, _), pytest.raises(ValueError, match="each running node"):
        partition([first], [second]).__enter__()


@pytest.mark.parametrize("step", [0.0, 0.25])
def test_a_write_carries_the_wall_time_of_its_call(monkeypatch, step):
    # Nodes on one machine have no skew, so even writes within one tick of the event loop's clock must keep their order.
    with cluster(1) as (node,):
        monkeypatch.setattr(time, "time", lambda real=time.time: real() + step)
        for writes in range(1, 21):
            before = time.time() * 1e6
            node.kv.put("key", "value")
            after = time.time() * 1e6
            # Where the wall clock is coarse, as on Windows, the Lamport clock counts the writes in between.
            assert before - 2 <= node.kv.get("key").clock <= after + 2 * writes
