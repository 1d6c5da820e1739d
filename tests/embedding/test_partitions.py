"""`gossip_grpc.testing.partition`, as the tests of an application use it."""

import pytest

from gossip_grpc.testing import cluster, partition


@pytest.mark.long
@pytest.mark.parametrize("sites", [(), ("office", "office", "branch")])
def test_each_side_decides_for_itself_and_the_later_write_wins(sites):
    with cluster(3, sites=sites) as (first, second, third):
        with partition([first, second], [third]):
            second.kv.create("login", "ann")
            third.kv.create("login", "bob")
            assert first.kv.get("login").value == "ann"
            assert third.status().only_at_node.count == 1
        assert {node.kv.get("login").value for node in (first, second, third)} == {"bob"}


def test_the_sides_must_name_every_node():
    with cluster(3) as (first, second, _), pytest.raises(ValueError, match="each running node"):
        partition([first], [second]).__enter__()
