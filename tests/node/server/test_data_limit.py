"""A node rejects more data before its memory runs out."""

import subprocess
import sys

import pytest

from gossip_grpc import Node, ResourceExhaustedError
from gossip_grpc.common.platforms.process_data import MemoryLimits, read_cgroup_limits
from gossip_grpc.core.replica.capacity import ProcessMemory
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import UnavailableError
from gossip_grpc.node.bare_node import BareNode
from gossip_grpc.node.memory_budget import NODE_BYTES
from tests.support.nodes import config, settle, until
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


@pytest.mark.parametrize("kind", ["values", "long keys", "keys outside ASCII", "sets", "counters", "windows", "IDs"])
async def test_every_kind_of_data_stops_at_the_limit(kind):
    async with Node(config(max_data_bytes=LIMIT)) as node:
        writes = {
            "values": lambda key: node.kv.put(key, bytes(50_000)),
            "long keys": lambda key: node.kv.put(key.zfill(500), "", ttl=3600),
            "keys outside ASCII": lambda key: node.kv.put("\N{ROCKET}" + key.zfill(300), ""),
            "IDs": lambda key: node.counter.add("c" * 500, 1, request_id=key.zfill(128)),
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


async def test_a_small_member_stops_no_write_of_the_others():
    async with Node(config("large")) as large, Node(config("small", large, max_data_bytes=LIMIT)) as small:
        await settle(large, small)
        await large.kv.put_many({f"k{number}": bytes(LIMIT // 2) for number in range(4)})
        await settle(large, small)
        await large.kv.put("more", "v")
        assert (await large.status()).limits["max_data_bytes"].limit > LIMIT
        with pytest.raises(ResourceExhaustedError, match=r"max_data_bytes is 1\.0 MiB"):
            await small.kv.put("own", "v")


async def test_a_node_below_the_clusters_data_refuses_to_join_and_says_why():
    async with Node(config("large")) as large:
        await large.kv.put_many({f"k{number}": bytes(LIMIT // 2) for number in range(20)})
        async with BareNode(config("small", large, max_data_bytes=LIMIT)) as small:
            with pytest.raises(UnavailableError, match=r"too small for the cluster's data.* is 1\.0 MiB"):
                await small.wait_ready()
        assert small.engine.store.usage.memory_bytes < 4 * LIMIT
        await large.kv.put("more", "v")
        await until(lambda: large.engine.view.membership.count_peers()[0] == 0)


async def test_a_member_whose_data_was_replaced_starts_with_room_for_one_copy(tmp_path, monkeypatch):
    settings, value, sizes = {"max_data_bytes": 8 * LIMIT, "tombstone_retention": 1}, bytes(100_000), []
    async with Node(config("a", **settings)) as a:
        away = config("b", a, data_dir=str(tmp_path), **settings)
        async with Node(away) as b:
            await a.kv.put_many({f"old/{number}": value for number in range(75)})
            await settle(a, b)
        await a.kv.apply(delete=[f"old/{number}" for number in range(75)])
        await a.kv.put_many({f"new/{number}": value for number in range(75)})
        await until(lambda: not a.engine.store.tombstone_count)
        merge = Store.merge

        def merge_and_measure(store, *arguments, **options):
            sizes.append(store.usage.memory_bytes)
            return merge(store, *arguments, **options)

        monkeypatch.setattr(Store, "merge", merge_and_measure)
        async with Node(away) as b:
            await b.wait_ready()
            await settle(a, b)
    assert 8 * LIMIT < max(sizes) < 10 * LIMIT


async def test_a_node_follows_its_resized_container(monkeypatch):
    limit = 1 << 40
    monkeypatch.setattr(MemoryLimits, "measure_tightest", lambda limits: (0, limits.smallest))
    monkeypatch.setattr(MemoryLimits, "smallest", property(lambda _: limit))
    async with Node(config()) as node:
        for limit in 256 << 20, 1 << 30:
            await until(lambda limit=limit: node.running.budget.capacity == limit // 2 - NODE_BYTES)
            assert (await node.status()).limits["max_data_bytes"].limit == limit // 2


async def test_a_full_node_passes_a_lock_on():
    async with Node(config(max_data_bytes=LIMIT)) as node:
        await fill(lambda key: node.kv.put(key, "v" * 500))
        for _ in range(2):
            async with node.lock("leader", wait=10):
                assert (await node.status()).usage["locks"].records


async def test_status_says_that_the_process_is_short_of_memory():
    async with Node(config()) as node:
        node.engine.writes.capacity.watch_process(lambda: ProcessMemory(990 << 20, 1000 << 20))
        with pytest.raises(ResourceExhaustedError, match="its process uses 990 of the 1,000 MiB"):
            await node.kv.put("key", "value")
        assert any("uses 99% of its memory limit" in problem for problem in (await node.status()).problems)


@pytest.mark.real
@pytest.mark.parametrize("limit", ["RLIMIT_DATA", "RLIMIT_AS"])
def test_each_limit_is_compared_with_the_memory_that_it_counts(limit):
    """Untouched pages are not resident, and yet count towards these limits."""
    program = (
        "import mmap, resource; from gossip_grpc.common.platforms.process_data import MemoryLimits; "
        f"resource.setrlimit(resource.{limit}, (8 << 30, -1)); pages = mmap.mmap(-1, 2 << 30, mmap.MAP_PRIVATE); "
        "print(*[size >> 30 for size in MemoryLimits().measure_tightest()])"
    )
    assert subprocess.check_output([sys.executable, "-c", program], timeout=DEADLINE).split() == [b"2", b"8"]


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
        "sys/fs/cgroup/slice/unit/memory.high": "150\n",
        "sys/fs/cgroup/slice/memory.max": "200\n",
    }
    assert read_cgroup_limits(tmp_path) == []
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert read_cgroup_limits(tmp_path) == [100, 150, 200]
