"""Metrics need no token, so they reveal no data of a secured node."""

import pytest

from gossip_grpc import Node
from gossip_grpc.process.security import cluster_key
from tests.node.discovery.test_consumers import ask_http
from tests.support.nodes import config


@pytest.mark.parametrize("protection", [None, "access_file", "cluster_key_file"])
@pytest.mark.real
async def test_only_an_open_node_names_its_locks(protection, tmp_path):
    (file := tmp_path / "file").touch(0o600)
    file.write_text(cluster_key.new_key() if protection == "cluster_key_file" else "")
    settings = {protection: str(file), "insecure": "on"} if protection else {}
    async with Node(config(http_listen="127.0.0.1:0", **settings)) as node:
        await node.wait_ready()
        async with node.lock("users/ann"), node.lock("users/bob"):
            text = (await ask_http(node.http_address, "/metrics")).text
    series = [line.partition("name=")[2] for line in text.splitlines() if line.startswith("gossip_lock_held{")]
    assert series == (['""} 2.0'] if protection else ['"users/ann"} 1.0', '"users/bob"} 1.0'])


@pytest.mark.parametrize("protection", [None, "access_file", "cluster_key_file"])
@pytest.mark.real
async def test_only_an_open_node_gives_the_reason_of_a_maintenance(protection, tmp_path):
    (file := tmp_path / "file").touch(0o600)
    file.write_text(cluster_key.new_key() if protection == "cluster_key_file" else "")
    settings = {protection: str(file), "insecure": "on"} if protection else {}
    async with Node(config(http_listen="127.0.0.1:0", **settings)) as node:
        await node.wait_ready()
        await node.start_maintenance("web", 1, address="192.0.2.7", reason="leaked key")
        text = (await ask_http(node.http_address, "/metrics")).text
    [series] = [line for line in text.splitlines() if line.startswith("gossip_maintenance_age_seconds{")]
    assert f'reason="{"" if protection else "leaked key"}",service="web"' in series
