"""The store's estimate of its memory follows what each data type allocates."""

import gc
import tracemalloc
from collections.abc import Callable

import pytest

from gossip_grpc.core.engine import Engine
from gossip_grpc.core.members.rings import ring_key
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Kind, Lease, Window
from gossip_grpc.core.replica.usage import DataType, estimate_key_bytes
from tests.core.test_short_lived import DAY, UNIX, run_until, start, sync
from tests.support.samples import B

COUNT = 1_000
DAY_MS = int(DAY * 1000)

WRITES: dict[str, Callable[[Engine, str], object]] = {
    "keys": lambda engine, key: engine.writes.put(key, key * 4, 0.0),
    "long keys": lambda engine, key: engine.writes.put(key * 10, "", 0.0),
    "keys with a TTL": lambda engine, key: engine.writes.put(key, key, 0.0, ttl=DAY_MS),
    "node-bound keys": lambda engine, key: engine.writes.put(key, key, 0.0, node_bound=True),
    "deleted keys": lambda engine, key: (engine.writes.put(key, "", 0.0), engine.writes.delete(key, 0.0)),
    "small sets": lambda engine, key: engine.writes.set_add(key, [key], 0.0),
    "sets with a TTL": lambda engine, key: engine.writes.set_add(key, [key], 0.0, ttl=DAY_MS),
    "counters": lambda engine, key: engine.writes.add(key, 1, 0.0),
    "keys outside ASCII": lambda engine, key: engine.writes.put(f"\N{ROCKET}{key * 5}", "", 0.0),
    "touched keys": lambda engine, key: (
        engine.writes.put(key, key, 0.0, ttl=DAY_MS),
        engine.writes.touch(key, 2 * DAY_MS, 0.0),
    ),
    "events": lambda engine, key: engine.writes.publish(key * 2, key, key * 2, 0.0, request_id=key),
    "request IDs": lambda engine, key: engine.writes.add("hits", 1, 0.0, request_id=key),
}


def estimate(engine: Engine, *types: DataType) -> int:
    usage = engine.store.usage.by_type()
    return sum(usage[data_type].memory_bytes for data_type in types or set(DataType) - {DataType.MEMBERS})


@pytest.mark.no_cover
@pytest.mark.parametrize("shape", WRITES)
def test_the_estimate_covers_what_a_replica_allocates(shape: str) -> None:
    writer, replica = start(), start(B)
    for number in range(COUNT):
        WRITES[shape](writer, f"{number:044}")
    ring_key.cache_clear()  # earlier tests may have filled it to the point where the sync makes it grow
    gc.collect()
    tracemalloc.start()
    try:
        sync(replica.store, writer.store, 0.0)
        replica.tick(0.0)
        replica.effects()
        gc.collect()
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # The estimate is of resident memory, which also has the allocator's padding and the gaps left by a sync.
    assert allocated <= estimate(replica) <= 1.7 * allocated


def test_what_discovery_keeps_besides_its_records_counts_as_services() -> None:
    engine = start()
    engine.store.write(Kind.REGISTER, f"{RESERVED_PREFIX}web", Lease("v", 0, True), 0.0)
    of_record = estimate(engine, DataType.SERVICES)
    engine.store.usage.count_service_state(5_000)
    assert estimate(engine, DataType.SERVICES) == of_record + 5_000 > 5_000


def test_the_estimate_returns_to_zero_when_the_data_has_expired() -> None:
    engine = start()
    engine.writes.put("key", "v", 0.0, ttl=1_000)
    engine.writes.set_add("set", ["element"], 0.0, ttl=1_000)
    engine.writes.add(Window("hits", 1_000, int(UNIX)), 1, 0.0, request_id="first")
    assert estimate(engine, DataType.RECEIPTS) > 1_500
    run_until(engine, 120.0)
    assert estimate(engine) == 0


@pytest.mark.parametrize("ttl", [0, DAY_MS])
def test_the_memory_of_a_key_can_be_predicted(ttl: int) -> None:
    engine = start()
    engine.writes.put("some/key", "", 0.0, ttl=ttl)
    assert estimate(engine, DataType.KEYS) == estimate_key_bytes("some/key", has_ttl=bool(ttl))
