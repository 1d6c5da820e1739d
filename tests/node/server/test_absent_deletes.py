"""A delete removes an earlier value that has not reached its node yet."""

import time

import pytest

from gossip_grpc import AsyncClient
from gossip_grpc.client.operations.kv import delete_entries
from gossip_grpc.core.model.lamport import TICKS_PER_SECOND
from gossip_grpc.core.model.records import Kind, Record
from tests.support.nodes import agree, cluster
from tests.support.samples import B


async def delete_many(node, keys):
    async with AsyncClient(node.client_address) as client:
        await client.run(delete_entries(keys))


DELETES = {
    "delete": lambda node: node.kv.delete("key"),
    "delete_many": lambda node: delete_many(node, ["key"]),
    "apply": lambda node: node.kv.apply(delete=["key"]),
}


@pytest.mark.parametrize("was_deleted", [False, True])
@pytest.mark.parametrize("call", DELETES)
async def test_a_put_that_arrives_after_a_later_delete_loses(node, call, was_deleted):
    if was_deleted:
        await node.kv.put("key", "first")
        await node.kv.delete("key")
    clock = max(node.engine.store.clock.time + 1, int(time.time() * TICKS_PER_SECOND))
    node.engine.store.clock.witness(clock)
    await DELETES[call](node)
    late = Record(Kind.REGISTER, "key", B, 1, clock, "late")
    node.driver.write(lambda now: node.engine.writes.publish_records([late], now))
    assert await node.kv.get("key", default=None) is None


async def test_the_result_still_says_that_the_key_had_no_value(node):
    await node.kv.put("present", "v")
    assert not await node.kv.delete("absent")
    assert set((await node.kv.apply(delete=["absent", "new", "present"])).dots) == {"present"}


async def test_deletes_of_ever_new_keys_leave_room_for_data():
    async with cluster(2, max_data_bytes=8 << 20) as nodes:
        for batch in range(24):
            await delete_many(nodes[0], [f"{batch}/{number}" for number in range(1_000)])
            await agree(*nodes)
            for node in nodes:
                await node.kv.put(f"{batch}/{node.config.node_id}", "v")
