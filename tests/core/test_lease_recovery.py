"""A running node restores its node-bound values after peers have reaped it and purged them."""

import pytest

from gossip_grpc.core.model.records import Kind
from tests.core.test_failure_detection import Watched

# The values with a TTL are purged on both sides, so each side needs a full sync from the other.
LONG_ISOLATION = """
cluster 3 reap=20s retention=10s
at 1s n1 put k v node-bound
at 1s n1 set-lease online x node-bound
at 1s n3 put own v node-bound
at 5s cut n1 n2 | n3
at 6s n1 put ours v ttl=1s
at 6s n3 put theirs v ttl=1s
at 60s heal
"""


@pytest.fixture
def unnamed_reaped_members(monkeypatch: pytest.MonkeyPatch) -> None:
    """Full deltas name no reaped member, as when there are more than the limit."""
    monkeypatch.setattr("gossip_grpc.core.replica.deltas.MAX_ABANDONED_ORIGINS", 0)


@pytest.mark.usefixtures("unnamed_reaped_members")
@pytest.mark.parametrize("seed", range(3))
def test_full_syncs_after_a_long_isolation_keep_the_values_of_running_nodes(seed: int) -> None:
    world = Watched(LONG_ISOLATION, seed)
    world.run_until(59.9)
    assert world.of("n3").store.get(Kind.REGISTER, "k") is None, "the isolated node has purged the key"
    world.run_until(80.0)
    for host in world.live_hosts():
        assert [key for key in ("k", "own") if host.store.registers.get(key)] == ["k", "own"]
        assert list(host.store.sets.elements("online")) == ["x"]


@pytest.mark.usefixtures("unnamed_reaped_members")
def test_a_value_that_is_deleted_before_it_is_restored_stays_deleted() -> None:
    for seed in range(20):  # the order of the full syncs decides whether n1 drops its values at all
        world = Watched(LONG_ISOLATION, seed)
        world.run_until(59.9)
        while not world.of("n1").store.leases.dropped and world.now < 70.0:
            world.run_until(world.now + 0.001)
        if world.now < 70.0:
            break
    assert world.of("n1").store.leases.dropped
    world.write("n1", "delete", "k")
    world.write("n1", "set-remove", "online", "x")
    world.run_until(80.0)
    assert not any(host.store.registers.get("k") or host.store.sets.elements("online") for host in world.live_hosts())


@pytest.mark.parametrize(("ttl", "is_restored"), [(100, True), (5, False)])
def test_a_dropped_value_is_restored_only_before_it_expires(ttl: int, is_restored: bool) -> None:
    world = Watched(f"cluster 2\nat 1s n1 put k v ttl={ttl}s node-bound\n")
    world.run_until(2.0)
    engine = world.of("n1")
    store, recovery, record = engine.store, engine.lifecycle.lease_recovery, engine.store.registers.get("k")
    store.drop_everywhere([record])
    store.leases.remember_dropped(record, 2.0)
    recovery.on_reaped([], 2.0)
    recovery.rewrite_batch(10.0)
    assert (store.get(Kind.REGISTER, "k") is not None) == is_restored


def test_a_deleted_value_is_not_restored_by_a_node_that_was_not_reaped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.core.node.lease_recovery.RECOVERY_PERIOD", 20.0)
    writes = "at 1s n1 put k v node-bound\nat 2s n1 put later v ttl=1s\nat 6s n2 delete k\n"
    world = Watched(f"cluster 3 retention=10s\n{writes}at 5s cut n1 | n2 n3\nat 30s heal\n")
    world.run_until(45.0)
    assert list(world.of("n1").store.leases.dropped) == ["k"]
    world.run_until(70.0)
    assert not world.of("n1").store.leases.dropped
    assert not any(host.store.registers.get("k") for host in world.live_hosts())


def test_later_full_syncs_do_not_keep_a_dropped_value_forever() -> None:
    world = Watched("cluster 2\nat 1s n1 put old v node-bound\nat 1s n1 put new v node-bound\n")
    world.run_until(2.0)
    engine = world.of("n1")
    for key, dropped_at in (("old", 2.0), ("new", 500.0)):
        engine.store.leases.remember_dropped(engine.store.registers.get(key), dropped_at)
    engine.lifecycle.lease_recovery.rewrite_batch(700.0)
    assert list(engine.store.leases.dropped) == ["new"]


def test_a_peer_that_is_no_longer_a_member_is_asked_only_once() -> None:
    world = Watched("cluster 2\nat 1s n1 put k v node-bound\n")
    world.run_until(2.0)
    recovery = world.of("n1").lifecycle.lease_recovery
    recovery.on_reaped(["gone", "n2"], world.now)
    recovery.record_report("n2", 0, is_final=False)
    assert [recovery.next_peer_to_ask() for _ in range(3)] == ["gone", "n2", "n2"]
    recovery.record_report("n2", 0, is_final=True)
    assert recovery.next_peer_to_ask() is None
