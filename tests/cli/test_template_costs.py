"""A lookup in a template costs what it returns."""

import asyncio

import pytest

from gossip_grpc import Client, Node
from gossip_grpc.cli.template_sources import TemplateSources
from tests.support.nodes import config
from tests.support.work import count_work


@pytest.mark.real
async def test_the_keys_of_a_folder_are_found_without_a_scan_of_its_parent():
    def count(address, parent):
        with Client(address) as client:
            sources = TemplateSources(client)
            sources.keys(parent)
            sources.update_watches()
            sources.keys(parent)
            with count_work() as work:
                assert sources.keys(f"{parent}7/") == {f"{parent}7/host": "v"}
            sources.update_watches()
            sources.update_watches()  # ends the watch, because nothing has used it since
        return work.lines

    async with Node(config()) as node:
        await node.wait_ready()
        await node.kv.put_many((f"{size}/{number}/host", "v") for size in (100, 1000) for number in range(size))
        few, many = [await asyncio.to_thread(count, node.client_address, parent) for parent in ("100/", "1000/")]
    assert many < 2 * few
