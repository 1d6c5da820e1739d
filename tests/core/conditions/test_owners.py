"""Holds that own keys."""

from pathlib import Path

import pytest

from gossip_grpc.core.conditions import lock_table, owners
from gossip_grpc.core.conditions.changes import Outcome, find_last_writes
from gossip_grpc.core.conditions.locks import Hold, LockAction, iter_hold_records
from gossip_grpc.core.conditions.owners import BINDING, DELAY, MAX_OWNED_KEYS, OWNER, Terms
from gossip_grpc.core.conditions.steps import KeyStep
from gossip_grpc.errors import LimitError
from tests.core.conditions.scenarios import SITE, acquire, act, finish, play, request_lock, wait_until
from tests.core.conditions.sessions import call_owner, create, destroy, list_holders, lock, read, run

SCHEDULES = Path(__file__).parents[2] / "lab/sim/schedules"


@pytest.fixture
def world():
    return play(SITE, 1.0)


def take_over_slowly(world, monkeypatch):
    """Return the successor of n1, which reads one hold in two seconds."""
    monkeypatch.setattr(lock_table, "SLICE_SIZE", 1)
    monkeypatch.setattr(lock_table, "SLICE_PAUSE", 2.0)
    advance, due = lock_table.LockTable.advance, {}

    def advance_rarely(self, now):
        if self.is_read or now >= due.get(self, 0):
            due[self] = now + 1.9
            advance(self, now)

    monkeypatch.setattr(lock_table.LockTable, "advance", advance_rarely)
    act(world, "leave n1 disk")
    tables = {name: world.hosts[name].engine.conditions.groups.locks.table for name in ("n2", "n3")}
    wait_until(world, lambda: any(table.is_loaded for table in tables.values()))
    return next((name, table) for name, table in tables.items() if table.is_loaded)


def test_sessions_hand_their_keys_on_across_a_takeover():
    world = play((SCHEDULES / "sessions-across-a-takeover.txt").read_text().partition("\n")[2], 1.0)
    finish(world, 90.0)
    assert len(world.conditions.sessions.list_holds()) == 5
    assert list(iter_hold_records(world.hosts["n1"].store, world.now)) == []


def test_a_key_has_one_owner_and_a_repeated_lock_writes_nothing(world):
    create(world), create(world, "rival")
    [held] = lock(world).results
    assert held.binding == read(world).binding
    assert (lock(world).records, lock(world, owner="rival").problems) == ([], {0: "lock is already held"})
    assert run(world, KeyStep("set", "key", "new")).results[0].binding == held.binding
    run(world, KeyStep("unlock", "key", owner="me"))
    assert lock(world, owner="rival").results[0].binding.token > held.binding.token


def test_a_plain_delete_frees_no_key_but_a_step_does(world):
    create(world), create(world, "rival"), lock(world)
    act(world, "n1 delete key")
    assert lock(world, owner="rival").is_conflict
    run(world, KeyStep("delete", "key"))
    assert not lock(world, owner="rival").is_conflict


@pytest.mark.parametrize("deletes", [False, True])
def test_an_owner_ends_in_one_batch_with_its_keys_whose_indexes_grow(world, deletes):
    create(world, deletes=deletes)
    held = [lock(world, key).results[0] for key in "ab"]
    destroy(world)
    records = [world.hosts["n2"].store.registers.get(key) for key in "ab"]
    assert [record is None for record in records] == [deletes] * 2
    assert [list_holders(world, name) for name in ("me", "a", "b")] == [[]] * 3
    assert deletes or all(read(world, state.key).modify_index > state.modify_index for state in held)


def test_the_lock_delay_lasts_from_the_end_and_keeps_native_waiters_out_too(world):
    create(world, delay=2_000), create(world, "rival"), lock(world), lock(world, "job")
    waiter = acquire(world, "native", wait=10)
    destroy(world)
    world.run_until(world.now + 1.6)
    assert (lock(world, owner="rival").is_conflict, list_holders(world, "key"), waiter.hold) == (True, [DELAY], None)
    world.run_until(world.now + 0.4)
    assert not lock(world, owner="rival").is_conflict
    assert waiter.hold
    assert lock(world, "job", "rival").is_conflict


def test_a_binding_outlasts_its_own_ttl_while_its_owner_is_renewed(world):
    create(world, ttl=2_000), lock(world)
    for _ in range(6):
        world.run_until(world.now + 1)
        assert call_owner(world, LockAction.RENEW).records == []
    assert list_holders(world, "key") == [BINDING]
    world.run_until(world.now + 2.1)
    assert list_holders(world, "key") == list_holders(world, "me") == []


def test_reading_an_owner_does_not_renew_it(world):
    hold = create(world, ttl=2_000).hold
    world.run_until(world.now + 1.5)
    assert call_owner(world, LockAction.READ).hold == hold
    world.run_until(world.now + 0.5)
    assert call_owner(world, LockAction.READ).is_conflict


def test_a_binding_without_its_owner_expires(world):
    create(world, ttl=3_000), lock(world)
    act(world, "leave n1 disk")
    world.hosts["n2"].engine.writes.delete("\0lock/me", world.now)  # as release 0.13.0 ends it
    world.run_until(world.now + 8)
    assert list_holders(world, "key", "n2") == []


@pytest.mark.parametrize("expires", [False, True])
def test_an_owner_whose_key_was_just_written_ends_in_the_next_group(world, expires):
    create(world, ttl=1_000, deletes=True), lock(world)
    locks = world.hosts["n1"].engine.conditions.groups.locks
    run(world, KeyStep("set", "other", "1"), settles=False)  # the next calls form one group
    write = run(world, KeyStep("set", "key", "new"), KeyStep("set", "pair", "new"), settles=False)
    if expires:
        decide_due = locks.decide_due

        def expire_before_the_end_of_the_group(now, *, leave_room):
            if not leave_room and write.records and "" in locks.table.owners:
                locks.table.end_owners("", now)
            decide_due(now, leave_room=leave_room)

        locks.decide_due = expire_before_the_end_of_the_group
    else:
        destroy(world, settles=False)
    world.run_until(world.now + 0.2)
    assert [record.content for record in write.records] == ["new", "new"]
    assert read(world).value is None


def test_an_owner_has_as_many_keys_as_one_batch_can_end(world):
    create(world, deletes=True, delay=1)
    run(world, *(KeyStep("lock", f"key{number}", owner="me") for number in range(MAX_OWNED_KEYS)))
    assert "at most 49 keys" in str(lock(world).rejection)
    end = destroy(world).records[0]
    keys = find_last_writes(world.hosts["n2"].store, (f"key{number}" for number in range(MAX_OWNED_KEYS)))
    assert [(record.is_tombstone, record.clock) for record in keys] == [(True, end.clock)] * MAX_OWNED_KEYS


def test_a_site_has_a_bounded_number_of_owners(world, monkeypatch):
    monkeypatch.setattr(owners, "MAX_OWNERS", 2)
    create(world), create(world, "second", node="n2", ends_with_node=True)
    with pytest.raises(LimitError, match="has 2 sessions"):
        create(world, "third")
    destroy(world)
    assert create(world, "third").hold


def test_an_owner_ends_once_its_node_has_been_down_for_the_grace_period(world):
    for name in ("first", "second"):
        create(world, name, ttl=600_000, node="n3", ends_with_node=True)
    create(world, "unchecked", ttl=600_000, node="n3")
    act(world, "leave n3 disk")
    world.run_until(world.now + 15)
    act(world, "restart n3")
    world.run_until(world.now + 15)
    act(world, "leave n3 disk")
    world.run_until(world.now + 19)
    assert list_holders(world, "first") == [OWNER]
    world.run_until(world.now + 4)
    assert [list_holders(world, name) for name in ("first", "second", "unchecked")] == [[], [], [OWNER]]


def test_a_successor_ends_an_owner_only_once_it_has_read_all_bindings(world, monkeypatch):
    create(world, "a-expires", ttl=1_500), create(world, "b-destroyed"), acquire(world, "dead", name="c", ttl=1_500)
    lock(world, "x", "a-expires"), lock(world, "y", "b-destroyed"), acquire(world, "other", name="z", ttl=60_000)
    node, table = take_over_slowly(world, monkeypatch)
    [token] = table.read_holds("b-destroyed", world.now)
    table.read_holds("c", world.now)
    ended = request_lock(world, LockAction.RELEASE, Hold(token), name="b-destroyed", node=node)
    more = lock(world, "w", "b-destroyed", node=node)
    world.run_until(world.now + 4)
    waiter = acquire(world, "native", name="a-expires", node=node)
    assert not table.is_read
    assert (ended.outcome, more.outcome, waiter.is_conflict) == (Outcome.UNDECIDED, Outcome.UNDECIDED, True)
    assert [list_holders(world, name, node) for name in ("a-expires", "c")] == [[OWNER], []]
    wait_until(world, lambda: table.is_read, 20)
    world.run_until(world.now + 0.2)
    assert [list_holders(world, name, node) for name in ("a-expires", "x", "b-destroyed", "y")] == [[]] * 4


@pytest.mark.parametrize(
    "value",
    ["", "{}", "[" * 3_000, '["a",true,true,1,"",""]', '["a",true,true,-1,"","",[]]', '["a",true,true,1,"","",[1]]'],
)
def test_invalid_terms_are_recognized(value):
    assert not owners.are_valid_terms(value)


def test_terms_are_bounded_and_may_gain_fields():
    terms = Terms("a", ends_with_node=True, title='é "1"\n', checks=("disk",))
    assert owners.are_valid_terms(value := owners.encode_terms(terms))
    assert owners.decode_terms(f"{value[:-1]},7]") == terms
    assert not owners.are_valid_terms(owners.encode_terms(Terms(title="é" * 2_048)))
    assert owners.parse_owner_id("team/consul/sessions/1234") == "1234"


def test_the_index_grows_when_one_transaction_swaps_and_acquires_a_key(world):
    create(world)
    act(world, "n1 put key plain")
    before = read(world)
    run(
        world, KeyStep("cas", "key", "new", modify_index=before.modify_index), KeyStep("lock", "key", "new", owner="me")
    )
    assert read(world).modify_index > before.modify_index
