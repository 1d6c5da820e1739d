"""A permanent registration without an address has that of its node."""

import sys

import pytest

from gossip_grpc import Node
from tests.node.web.consul.calls import put
from tests.support.nodes import config, until


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS has only one loopback address")
async def test_a_registration_follows_its_node_to_another_address(tmp_path):
    def list_addresses():
        return {one.service: one.address for _, one in node.registry.catalog.iter_instances()}

    async with Node(config(data_dir=str(tmp_path))) as node:
        await node.wait_ready()
        await put(node, "agent/service/register", {"Name": "web", "Port": 80})
        await put(node, "agent/service/register", {"Name": "db", "Port": 80, "Address": "127.0.0.1"})
    async with Node(config(data_dir=str(tmp_path), peer_listen="127.0.0.2:0")) as node:
        await until(lambda: list_addresses() == {"web": "127.0.0.2", "db": "127.0.0.1"})
