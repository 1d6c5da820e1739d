"""Three nodes respond to random sequences as real Consul does. `--seeds A..B` chooses the sequences."""

from collections.abc import Iterator

import pytest

from tests.consul.agents import Cluster, plan_nodes
from tests.consul.sequences.playing import Player
from tests.consul.sequences.targets import Targets


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with plan_nodes(tmp_path_factory.mktemp("nodes")).run() as cluster:
        yield cluster


def test_nodes_respond_to_a_sequence_as_consul_does(consul: Cluster, nodes: Cluster, targets: Targets, seed: int):
    if report := Player(consul, nodes, targets).check(seed):
        pytest.fail(report, pytrace=False)
