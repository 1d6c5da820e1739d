"""The memory that a node counts for services covers what its catalog and its table take."""

import gc
import tracemalloc

import pytest

from gossip_grpc.core.replica.usage import DataType
from tests.node.web.consul.calls import get, register
from tests.support.ports import closed_port


def count_bytes(node):
    return node.engine.store.usage.by_type()[DataType.SERVICES].memory_bytes


@pytest.mark.no_cover
@pytest.mark.parametrize("tags", [1, 300])
async def test_the_estimate_covers_registrations_and_returns_to_zero(node, tags):
    async def add(numbers):
        for number in numbers:
            checks = [{"TTL": "1h"}, {"TCP": closed, "Interval": "1h"}]
            labels = [f"tag-{number}-{one}" for one in range(tags)]
            await register(node, f"web{number % 5}", number, ID=str(number), Tags=labels, Checks=checks)
        for number in range(5):
            for path in ("health/service", "catalog/service"):
                await get(node, f"{path}/web{number}")
            await node.resolve(f"web{number}")
        gc.collect()

    closed = closed_port()
    await add(range(1, 6))
    before = count_bytes(node)
    tracemalloc.start()
    try:
        await add(range(6, 66))
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # The allocations of protobuf are not traced.
    assert allocated <= count_bytes(node) - before <= 4 * allocated
    for number in range(1, 66):
        assert await node.deregister(f"web{number % 5}", number)
    assert count_bytes(node) < 65 * 2_000  # tombstones
