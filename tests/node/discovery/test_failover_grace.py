"""An instance with a connection or a TTL outlives its node for a grace period, in which its client can fail over."""

import itertools
import math

import pytest

from gossip_grpc.core.model.fence_keys import key_of_fence
from gossip_grpc.core.model.records import Origin, Record
from gossip_grpc.gen.gossip.v1.discovery_pb2 import Instance, StoredFence
from gossip_grpc.node.discovery import instances
from gossip_grpc.node.discovery.catalog import Catalog
from gossip_grpc.node.discovery.failover_grace import FAILOVER_GRACE
from tests.node.discovery.catalogs import catalog_of, engine_of
from tests.support.samples import B, C, lease, member

B2 = Origin("b", B.generation + 1)


def record(service, origin, sequence, port=80, **fields):
    """An instance runs on its node's machine, unless it is named `remote`."""
    stored = Instance(service=service, address="192.0.2.7", port=port, health=instances.HEALTHY, **fields)
    stored.stored_is_local = not service.startswith("remote")
    return lease(
        instances.key_of(stored, origin.node_id), stored.SerializeToString(), origin, sequence, node_bound=True
    )


def listed_at(catalog, now):
    catalog.tick(now)
    return [one.service for _, one in catalog.iter_instances()]


def catalog_with_instances():
    store, catalog = catalog_of(B, C)
    store.merge([record("local", B, 2), record("remote", B, 3)], 0.0)
    catalog.tick(0.0)
    return store, catalog


def test_instances_have_a_grace_period_after_their_node_goes_down():
    store, catalog = catalog_of(B)
    store.merge([record("web", B, 2)], 0.0)
    catalog.tick(0.0)
    store.leases.set_down("b", 1.0, down=True, lately=True)
    catalog.tick(1.0)
    store.merge([record("api", B, 4)], 1.5)
    assert (listed_at(catalog, 0.9 + FAILOVER_GRACE), catalog.deadline()) == (["api", "web"], 1.0 + FAILOVER_GRACE)
    assert (listed_at(catalog, 1.0 + FAILOVER_GRACE), catalog.deadline()) == ([], math.inf)
    for now, is_down in (5.0, False), (6.0, True), (6.5, False):
        store.leases.set_down("b", now, down=is_down, lately=True)
        catalog.tick(now)
    assert listed_at(catalog, 9.0) == ["api", "web"]


def test_instances_have_a_grace_period_after_their_node_changes_generation():
    store, catalog = catalog_of(B)
    store.merge([record("web", B, 2)], 0.0)
    catalog.tick(0.0)
    store.merge([member(B2)], 1.0)
    catalog.tick(1.0)
    store.merge([record("late", B, 4)], 1.5)
    assert (listed_at(catalog, 0.9 + FAILOVER_GRACE), listed_at(catalog, 1.0 + FAILOVER_GRACE)) == (["web"], [])


def test_the_only_instance_of_a_node_has_a_grace_period_even_if_it_arrives_after_the_leave():
    store, catalog = catalog_of(B)
    store.leases.set_down("b", 0.0, down=True, lately=True)
    catalog.tick(0.0)
    store.merge([record("web", B, 2)], 0.5)
    assert (listed_at(catalog, 0.9), listed_at(catalog, FAILOVER_GRACE)) == (["web"], [])


def test_the_grace_period_is_longer_at_an_overloaded_node():
    engine = engine_of(B)
    catalog = Catalog(engine, 30.0, lambda: None)
    engine.store.merge([record("web", B, 2)], 0.0)
    catalog.tick(0.0)
    engine.store.leases.set_down("b", 0.0, down=True, lately=True)
    catalog.tick(0.0)
    for _ in range(2):
        engine.failure_detection.health.lag.record_lag(0.1, 0.0)
    assert (listed_at(catalog, 3.0), catalog.deadline()) == (["web"], pytest.approx(3.4))
    assert listed_at(catalog, catalog.deadline()) == []


def test_the_grace_period_grows_with_the_instances_and_restarts_as_they_fail_over():
    store, catalog = catalog_of(B, C)
    store.merge([record("web", B, 2 + port, port) for port in range(801)], 0.0)
    catalog.tick(0.0)
    store.leases.set_down("b", 0.0, down=True, lately=True)
    catalog.tick(0.0)
    assert catalog.deadline() == 9.0
    for sequence, now in enumerate((8.0, 12.0), 2):  # an instance counts once
        store.merge([record("web", C, sequence, 0)], now)
        catalog.tick(now)
        assert catalog.deadline() == pytest.approx(16.99)
    assert listed_at(catalog, 17.0) == ["web"]


def test_only_an_instance_on_another_machine_gets_the_long_grace_period():
    store, catalog = catalog_with_instances()
    store.leases.set_down("b", 0.0, down=True, lately=True)
    catalog.tick(0.0)
    assert listed_at(catalog, 1.1) == listed_at(catalog, 29.9) == ["remote"]
    assert listed_at(catalog, 30.0) == []
    store.merge([record("remote2", B, 4)], 31.0)
    assert listed_at(catalog, 31.0) == []


@pytest.mark.parametrize("order", list(itertools.permutations(range(2))))
def test_a_fence_hides_an_instance_even_in_its_grace_period_and_leaves_nothing_behind(order):
    store, catalog = catalog_of(B, C)
    store.merge([record("other", B, 3)], 0.0)
    store.leases.set_down("b", 0.0, down=True, lately=True)
    web = record("web", B, 2)
    fence = lease(key_of_fence(web.slot, "c"), StoredFence(deregistered=9).SerializeToString(), C, 2, node_bound=True)
    for index in order:
        store.merge([(web, fence)[index]], 0.0)
        catalog.tick(0.0)
    assert listed_at(catalog, 0.5) == ["other"]
    store.write(fence.kind, fence.slot, None, 0.5)
    assert not catalog.fences.list_fences(web.slot)


def test_an_instance_from_before_a_restart_does_not_return_with_its_node():
    store, catalog = catalog_of(B)
    store.merge([record("old", B, 2, stored_first_incarnation=1), record("new", B, 3, stored_first_incarnation=5)], 0.0)
    store.leases.set_down("b", 0.0, down=True)
    catalog.tick(0.0)
    first = member(B)
    restarted = first.content._replace(incarnation=5, first_incarnation=5)
    store.merge([Record(first.kind, first.slot, B, 4, 4, restarted)], 0.0)
    store.leases.set_down("b", 0.0, down=False)
    assert listed_at(catalog, 0.0) == ["new"]


def test_a_node_in_a_crash_loop_does_not_prolong_the_grace_period():
    store, catalog = catalog_with_instances()
    store.merge([member(B2)], 0.0)
    catalog.tick(0.0)
    store.merge([record("local", B2, 9)], 0.5)
    catalog.tick(0.5)
    store.leases.set_down("b", 20.0, down=True, lately=True)
    catalog.tick(20.0)
    assert (listed_at(catalog, 29.9), listed_at(catalog, 30.0)) == (["remote"], [])


def test_hidden_instances_do_not_reappear_with_a_new_generation():
    store, catalog = catalog_with_instances()
    store.leases.set_down("b", 1.0, down=True)
    catalog.tick(1.0)
    store.merge([member(B2)], 2.0)
    store.leases.set_down("b", 2.0, down=False)
    assert listed_at(catalog, 2.0) == []
