"""Every way to read a key reports the same version, also after a restart."""

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.client import Item
from gossip_grpc.core.model.records import Kind, Lineage, make_record
from gossip_grpc.errors import RemoteError
from gossip_grpc.node.wire.records import decode_records, encode_records
from tests.node.web.consul.calls import get, put
from tests.support.nodes import config, take
from tests.support.samples import A


async def list_versions(node):
    async with AsyncClient(node.client_address) as client:
        [event] = await take(client.kv.watch(""), 1)
        listed = [entry async for entry in client.kv.list()]
        return {
            one.version for one in (await node.kv.get("key"), await client.kv.get("key"), event, event.entry, *listed)
        }


async def test_a_conditional_write_keeps_its_version_through_a_touch_and_a_restart(tmp_path):
    settings = config(data_dir=str(tmp_path))
    async with Node(settings) as node:
        await node.kv.put("key", "first", ttl=600)
        first = await node.kv.get("key")
        assert await list_versions(node) == {first.clock}
        await node.kv.apply(conditions={"key": first}, put=[Item("key", "second", ttl=600)])
        await node.kv.touch("key", 900)
        assert await list_versions(node) == {first.version + 1}
    async with Node(settings) as node:
        assert await list_versions(node) == {first.version + 1}
        assert (await node.kv.get("key")).clock > first.version + 1


def test_a_peer_cannot_send_a_version_outside_the_root_and_the_clock():
    def send(ordinal):
        record = make_record(Kind.REGISTER, "key", A, 1, 9, "v", Lineage(5, A, ordinal=ordinal))
        return decode_records(next(encode_records([record], 1_000)), "delta")[0].lineage.ordinal

    assert send(7) == 7
    with pytest.raises(RemoteError, match="ordinal"):
        send(10)


async def test_consuls_index_rises_when_a_late_plain_write_beats_a_cas(node):
    await node.kv.put("key", "first")
    first = await node.kv.get("key")
    indexes = [(await get(node, "kv/key")).version]
    for value in b"second", b"third":
        assert await put(node, f"kv/key?cas={indexes[-1]}", value) is True
        indexes.append((await get(node, "kv/key")).version)
    late = make_record(Kind.REGISTER, "key", A, 1, first.clock + 16, "late", None)
    assert late.clock < (await node.kv.get("key")).clock
    node.driver.write(lambda now: node.engine.writes.publish_records([late], now))
    reply = await get(node, "kv/key?raw")
    assert (reply.body, [*indexes, reply.version]) == (b"late", sorted({*indexes, reply.version}))
