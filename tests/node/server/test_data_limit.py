"""A node rejects more data before its memory runs out."""

import subprocess
import sys

import pytest

from gossip_grpc import Node, ResourceExhaustedError
from gossip_grpc.common.platforms.process_data import read_cgroup_limits
from tests.support.nodes import config
from tests.support.processes import DEADLINE

LIMIT = 1 << 20


async def fill(write):
    """Write until the node is full, and return how many writes it has accepted."""
    for number in range(10_000):
        try:
            await write(str(number))
        except ResourceExhaustedError as error:
            assert "max_data_bytes is 1.0 MiB" in str(error)  # noqa: PT017  it may come at any write
            return number
    pytest.fail("the node has no limit")


@pytest.mark.parametrize("kind", ["values", "long keys", "sets", "counters", "windows"])
async def test_every_kind_of_data_stops_at_the_limit(kind):
    async with Node(config(max_data_bytes=LIMIT)) as node:
        writes = {
            "values": lambda key: node.kv.put(key, bytes(50_000)),
            "long keys": lambda key: node.kv.put(key.zfill(500), "", ttl=3600),
            "sets": lambda key: node.set.add("set", key.zfill(5_000)),
            "counters": lambda key: node.counter.add(key.zfill(500), 1),
            "windows": lambda key: node.counter.add(key.zfill(500), 1, window=86_400),
        }
        await fill(writes[kind])
        status = await node.status()
        used = status.limits["max_data_bytes"].used
        assert 0.9 * LIMIT < used == sum(each.memory_bytes for each in status.usage.values()) < 1.1 * LIMIT
        assert any("of max_data_bytes are in use" in problem for problem in status.problems)


async def test_a_full_node_accepts_what_needs_no_room_and_has_room_again_after_a_delete():
    async with Node(config(max_data_bytes=LIMIT)) as node:
        await node.kv.put_many({"large": bytes(LIMIT - 20_000), "small": "v"})
        await fill(lambda key: node.kv.put(key, "v" * 500))
        await fill(lambda key: node.kv.put("small", "v" * (100 * int(key) + 1)))
        await node.kv.put("0", "w" * 500)
        await node.event.publish("topic", "payload")
        await node.kv.delete("large")
        await node.kv.put("new", bytes(LIMIT // 2))


async def test_a_flood_of_windows_leaves_room_for_other_data():
    async with Node(config(max_data_bytes=LIMIT)) as node:
        await fill(lambda key: node.counter.add(key.zfill(500), 1, window=86_400))
        assert 20 <= await fill(lambda key: node.kv.put(key, bytes(10_000))) <= 26


@pytest.mark.real
def test_the_default_is_half_of_the_memory_that_the_process_may_use():
    program = (
        "import resource, gossip_grpc; resource.setrlimit(resource.RLIMIT_DATA, (600 << 20, -1)); "
        "print(gossip_grpc.Config().limits.max_data_bytes >> 20)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], timeout=DEADLINE).strip() == b"300"


def test_the_limits_of_a_control_group_and_its_ancestors_count(tmp_path):
    files = {
        "proc/self/cgroup": "5:cpu:/other\n4:memory:/hidden\n0::/slice/unit\n",
        "sys/fs/cgroup/memory/memory.limit_in_bytes": "100\n",
        "sys/fs/cgroup/slice/unit/memory.max": "max\n",
        "sys/fs/cgroup/slice/memory.max": "200\n",
    }
    assert read_cgroup_limits(tmp_path) == []
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert read_cgroup_limits(tmp_path) == [100, 200]
