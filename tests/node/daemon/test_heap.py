"""The memory of values that a daemon has loaded from its disk serves the values that replace them."""

import sys

import psutil
import pytest

from tests.support.processes import DEADLINE, NodeProcess

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="it tests glibc")]

KEYS, VALUE_BYTES, BATCH = 3_000, 20_000, 20


async def write_keys(node, numbers):
    async with node.client() as client:
        for first in range(0, len(numbers), BATCH):
            batch = {f"key{number}": bytes(VALUE_BYTES) for number in numbers[first : first + BATCH]}
            await client.kv.put_many(batch, timeout=DEADLINE)


async def test_a_restarted_node_needs_no_second_copy_to_overwrite_its_values(tmp_path):
    flags = f"--data-dir={tmp_path}", "--log-format=json"
    node = await NodeProcess.start(*flags)
    try:
        await write_keys(node, range(KEYS))
        node.terminate()
        await node.wait()
        node = await NodeProcess.start(*flags)
        process = psutil.Process(node.process.pid)
        before = process.memory_info().rss
        await write_keys(node, [number for number in range(KEYS) if number % 100 != 99])
        assert process.memory_info().rss - before < KEYS * VALUE_BYTES / 2
    finally:
        await node.close()
