"""A reader can follow the reserved keys, whose records change the meaning of others."""

from gossip_grpc.core.model.limits import LOCK_PREFIX
from gossip_grpc.core.replica.store import Store
from tests.support.samples import A, B, register


def test_only_the_changes_of_reserved_keys_are_reported() -> None:
    store, seen, key = Store(A), [], f"{LOCK_PREFIX}primary"
    store.registers.on_reserved_change = lambda *change: seen.append(change)
    store.merge(
        [register("plain", "value", B, 1), register("plain", None, B, 2), ended := register(key, None, B, 3)], 0.0
    )
    assert seen == [(key, ended)]
