"""A reader can follow the reserved keys and the members, which together say which services exist."""

from gossip_grpc.core.model.limits import LOCK_PREFIX, RESERVED_PREFIX
from gossip_grpc.core.model.records import Kind, Lease
from gossip_grpc.core.replica.store import Store
from tests.support.samples import A, B, member, register

KEY = f"{LOCK_PREFIX}primary"


def test_only_the_changes_of_reserved_keys_are_reported():
    store, seen = Store(A), []
    store.registers.on_reserved_change = seen.append
    store.merge([register("plain", "value", B, 1), register("plain", None, B, 2), register(KEY, None, B, 3)], 0.0)
    assert seen == [KEY]


def test_a_write_and_an_overwrite_are_both_reported():
    store, seen = Store(A), []
    store.registers.on_reserved_change = seen.append
    for sequence, key in enumerate((KEY, KEY, "plain", "plain"), 1):
        store.merge([register(key, f"value {sequence}", B, sequence)], 0.0)
    assert seen == [KEY, KEY]


def test_a_member_that_goes_down_is_reported_and_its_values_stay_stored():
    owner, store, seen, key = Store(B), Store(A), [], f"{RESERVED_PREFIX}web"
    store.leases.on_member_change = lambda *change: seen.append(change)
    owner.merge([member(B)], 0.0)
    store.merge([member(B), owner.write(Kind.REGISTER, key, Lease("v", 0, True), 0.0)], 1.0)
    store.leases.set_down("b", 2.0, down=True, lately=True)
    assert (store.registers.get(key), store.registers.list_stored(RESERVED_PREFIX)) == (None, [key])
    store.leases.set_down("b", 3.0, down=False)
    assert seen == [("b", 1.0, False), ("b", 2.0, True), ("b", 3.0, False)]


def test_reserved_keys_that_are_merged_in_bulk_are_reported():
    store, seen, keys = Store(A), [], [f"{RESERVED_PREFIX}external/{number:03}" for number in range(100)]
    store.registers.on_reserved_change = seen.append
    store.merge([register(key, "value", B, sequence) for sequence, key in enumerate([*keys, "plain"], 1)], 0.0)
    assert seen == keys
