"""Workers in slots continue as their predecessors."""

from pathlib import Path

import pytest

from gossip_grpc import BlockingNode, Config, ConfigError, worker_slot
from gossip_grpc.testing import cluster


def test_successive_workers_are_one_member_with_one_share(tmp_path: Path) -> None:
    with cluster(1) as (seed,):
        ports = {"peer_listen": "127.0.0.1:0", "client_listen": "127.0.0.1:0"}
        config = Config(cluster=seed.config.cluster, join=(seed.peer_address,), data_dir=str(tmp_path), **ports)
        for count in (1, 2, 3):
            with worker_slot(config) as slot, BlockingNode(slot) as node:
                node.wait_ready()
                assert node.counter.add("jobs", 1) == count
                status = node.status()
        assert (status.origins, status.records) == (2, 1)


def test_concurrent_workers_get_different_slots(tmp_path: Path) -> None:
    config = Config(node_id="w" * 128, join=("127.0.0.1:1",), data_dir=str(tmp_path))
    with worker_slot(config) as first, worker_slot(config) as second:
        assert first.node_id != second.node_id
        assert first.data_dir != second.data_dir


def test_an_unusable_directory_is_a_configuration_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    config = Config(data_dir=str(tmp_path / "file" / "slots"))
    with pytest.raises(ConfigError, match="cannot create a worker slot"), worker_slot(config):
        pass


def test_a_second_worker_needs_a_seed(tmp_path: Path) -> None:
    config = Config(data_dir=str(tmp_path))
    with worker_slot(config), pytest.raises(ConfigError, match="set join"), worker_slot(config):
        pass
