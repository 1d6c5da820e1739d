"""A node that restarts while its site is offline adds to mirrors and templates, and takes nothing from them."""

import asyncio

import pytest

from gossip_grpc import AsyncClient, Node
from tests.cli.test_template import running, until_written
from tests.support.nodes import config, until
from tests.support.ports import closed_port, free_ports

TEMPLATE = "{{ keys() | tojson }} {{ service('web') | map(attribute='port') | list }} {{ members()[0].node_id }}"


def offline(address, **settings):
    return Node(
        config(
            "b", client_listen=address, join=(closed_port(),), bootstrap_window=0.1, bootstrap_alone="on", **settings
        )
    )


@pytest.mark.real
async def test_new_writes_arrive_and_an_old_disk_rolls_nothing_back(tmp_path):
    [address], disk, out, changes = free_ports(1), str(tmp_path / "disk"), tmp_path / "out", []
    async with Node(config("b", data_dir=disk)) as old:
        await old.kv.put_many({"kept": "old", "removed": "old"})
    async with Node(config(client_listen=address)) as node, AsyncClient(address, sessions=False) as client:
        await node.kv.put_many({"kept": "1", "changed": "1", "deleted": "1"})
        await node.renew("web", 1)
        mirror = client.kv.mirror(on_change=lambda *change: changes.append(change))
        async with mirror, running(node, TEMPLATE, out):
            await until_written(out, lambda text: text.endswith("[1] a"))
            await node.stop()
            async with offline(address, data_dir=disk) as restarted:
                await restarted.wait_ready()
                await restarted.kv.put_many({"changed": "2", "deleted": "2"})
                await restarted.renew("web", 2, ttl=3600)
                await asyncio.gather(until(lambda: mirror["deleted"] == "2"), until_written(out, lambda t: '"2"' in t))
                await restarted.kv.delete("deleted")
                await until(lambda: changes[-1] == ("deleted", None))
                assert (dict(mirror), mirror.problem is None) == ({"kept": "1", "changed": "2"}, False)
                await until_written(out, lambda text: text == '{"changed": "2", "kept": "1"} [1, 2] a')


@pytest.mark.real
async def test_consumers_that_start_offline_follow_later_writes(tmp_path):
    [address], cache, out = free_ports(1), tmp_path / "cache", tmp_path / "out"
    async with Node(config()) as node:
        await node.kv.put("flag", "cached")
        async with node.kv.mirror(cache_file=cache):
            await until(cache.exists)
    out.write_text("of unknown age")
    async with offline(address) as node:
        await node.wait_ready()
        await node.kv.put("flag", "of unknown age")
        async with (
            node.kv.mirror(cache_file=cache, wait=60) as mirror,
            running(node, "{{ key('flag') }}", out) as process,
        ):
            assert mirror["flag"] == "cached"
            await node.kv.put("other", "live")
            await until(lambda: dict(mirror) == {"flag": "cached", "other": "live"})
            assert b"started alone" in await process.stderr.readline()
            await node.kv.put("flag", "live")
            await until_written(out, lambda text: text == "live")
