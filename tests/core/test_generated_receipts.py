"""The receipt of a generated request ID expires early, unless a duplicate may still arrive."""

import math

import pytest

from gossip_grpc import AsyncClient, Node
from gossip_grpc.common.request_ids import format_request_id, retry_period_of
from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.replica.store import Store
from tests.core.crdt.test_idempotency import add, node
from tests.core.test_sync_state import Cluster
from tests.support.nodes import config

SHORT, OTHER, LONG = (format_request_id(32 * letter, timeout) for letter, timeout in (("a", 5), ("b", 5), ("c", 100)))


def request_ids(store: Store) -> set[str]:
    return {record.slot[1] for record in store.records() if record.kind is Kind.COUNTER_RECEIPT}


def test_only_generated_ids_expire_early_each_after_its_own_timeout() -> None:
    engine, own = node(), {"order-1", "~5~short"}
    for request_id in SHORT, LONG, OTHER, *own:
        add(engine, request_id=request_id)
    held = {}
    for now in range(0, 200, 2):
        engine.tick(now)
        held[now] = request_ids(engine.store)
    assert (held[64], held[70], held[158], held[170]) == ({SHORT, OTHER, LONG, *own}, {LONG, *own}, {LONG, *own}, own)
    assert engine.stats.receipts_evicted == 0


@pytest.mark.parametrize(
    "outage",
    [
        ("at 5s cut n1 | n2 n3", "at 150s heal"),
        ("at 5s cut n1 | n2 n3", "at 5200ms pause n1", "at 150s resume n1", "at 152s heal"),
    ],
)
def test_a_retry_across_a_long_outage_counts_once(outage: tuple[str, ...]) -> None:
    cluster = Cluster("cluster 3", *outage, seed=1)
    cluster.run_until(5.1)
    for name in "n1", "n2":
        engine = cluster.hosts[name].engine
        add(engine, request_id=SHORT, now=engine.store.now)
        cluster.pump(cluster.hosts[name])
    cluster.run_until(260)
    assert [(host.store.counters.value("n"), len(host.store.receipts)) for host in cluster.live_hosts()] == [(5, 0)] * 3


def test_a_joining_node_gets_only_the_receipts_that_can_be_retried() -> None:
    cluster = Cluster("cluster 3", "at 1s crash n3", "at 30s join n4", seed=1)
    cluster.run_until(5)
    engine = cluster.hosts["n1"].engine
    for request_id in SHORT, LONG, "order-1":
        add(engine, request_id=request_id, now=engine.store.now)
    cluster.run_until(35)
    joined = cluster.hosts["n4"].store
    assert (request_ids(joined), joined.counters.value("n")) == ({LONG, "order-1"}, 15)
    assert SHORT in request_ids(engine.store)


def test_an_endless_timeout_still_gives_a_valid_id() -> None:
    assert retry_period_of(format_request_id(32 * "a", math.inf)) > 3600


async def test_a_client_states_the_timeout_of_each_call() -> None:
    async with Node(config()) as server, AsyncClient(server.client_address, timeout=40) as client:
        await client.counter.add("n")
        await client.counter.add("n", timeout=90.5)
        await client.counter.add("n", request_id="mine")
        assert set(map(retry_period_of, request_ids(server.engine.store))) == {40, 91, None}
