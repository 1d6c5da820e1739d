"""The transactions of Consul's API at the deciding member."""

import pytest

from gossip_grpc.core.conditions import steps
from gossip_grpc.core.conditions.changes import Change, Outcome, find_seen_writes
from gossip_grpc.core.conditions.steps import KeyStep
from gossip_grpc.core.model.records import Kind
from gossip_grpc.errors import Reason
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from tests.core.conditions.scenarios import SITE, act, finish, play
from tests.core.conditions.sessions import create, list_holders, lock, read, run


@pytest.fixture
def world():
    return play(SITE, 1.0)


def fill(world, count, value="v"):
    engine = world.hosts["n1"].engine
    for number in range(count):
        engine.writes.put(f"tree/{number:04}", value, world.now)
    world.pump(world.hosts["n1"])


def test_a_step_sees_the_earlier_ones_and_its_result_has_the_written_index(world):
    written, found = run(world, KeyStep("set", "a", "1", flags=7), KeyStep("get", "a")).results
    assert (written.value, found.value, found.flags) == (None, "1", 7)
    assert written.modify_index == found.modify_index == read(world, "a").modify_index


def test_every_failed_step_is_reported_and_nothing_is_written(world):
    [state] = run(world, KeyStep("set", "a", "1")).results
    failing = [
        KeyStep("get", "absent"),
        KeyStep("check-not-exists", "a"),
        KeyStep("check-index", "a", modify_index=state.modify_index + 2),
        KeyStep("delete-cas", "a"),
        KeyStep("cas", "a", "2"),
        KeyStep("cas", "absent", "2", modify_index=state.modify_index),
        KeyStep("check-session", "a", owner="me"),
        KeyStep("unlock", "a", owner="me"),
        KeyStep("lock", "a", owner="me"),
    ]
    decision = run(world, KeyStep("set", "b", "1"), *failing)
    assert (list(decision.problems), decision.results, decision.records) == (list(range(1, 10)), [], [])
    assert decision.is_conflict
    assert decision.problems[9] == steps.INVALID_OWNER


def test_a_condition_on_the_current_index_holds(world):
    [state] = run(world, KeyStep("cas", "a", "1")).results
    decision = run(
        world, KeyStep("check-index", "a", modify_index=state.modify_index), KeyStep("check-not-exists", "b")
    )
    assert not decision.is_conflict
    assert run(world, KeyStep("delete-cas", "a", modify_index=state.modify_index)).records[0].is_tombstone


@pytest.mark.parametrize("value", ["same", b"same"])
def test_an_equal_value_keeps_the_index(world, value):
    [first] = run(world, KeyStep("set", "a", "same")).results
    again = run(world, KeyStep("cas", "a", value, modify_index=first.modify_index))
    assert (again.results[0].modify_index, again.records) == (first.modify_index, [])
    assert [record.clock for record in again.last_writes] == [first.version]
    assert run(world, KeyStep("set", "a", value, flags=1)).results[0].modify_index > first.modify_index


def test_an_equal_value_still_ends_a_ttl(world):
    act(world, "n1 put a same ttl=3s")
    run(world, KeyStep("set", "a", "same"))
    world.run_until(6.0)
    assert read(world, "a").value == "same"


def test_a_delete_outranks_a_put_that_is_still_on_its_way(world):
    act(world, "cut n3 | n1 n2; n3 put token valid")
    world.run_until(world.now + 0.1)
    assert run(world, KeyStep("delete-cas", "token", modify_index=2)).records == []
    run(world, KeyStep("delete", "token"))
    act(world, "heal")
    world.run_until(15.0)
    assert all(host.store.get(Kind.REGISTER, "token").is_tombstone for host in world.live_hosts())


def test_a_call_waits_for_an_earlier_write_of_its_group(world):
    run(world, KeyStep("set", "other", "1"), settles=False)
    first, second = (run(world, KeyStep("cas", "tree/a", value), settles=False) for value in "12")
    tree = run(world, KeyStep("get-tree", "tree/"))
    assert (first.is_conflict, second.is_conflict) == (False, True)
    assert [state.value for state in tree.results] == ["1"]


def test_a_tree_has_the_changes_of_earlier_steps(world):
    fill(world, 2)
    changes = KeyStep("delete", "tree/0000"), KeyStep("set", "tree/new", "v"), KeyStep("set", "trees", "v")
    assert [one.key for one in run(world, *changes, KeyStep("get-tree", "tree/")).results[2:]] == [
        "tree/0001",
        "tree/new",
    ]
    assert run(world, KeyStep("delete-tree", ""), KeyStep("get-tree", "")).results == []


def test_a_large_tree_is_deleted_in_batches_that_also_free_its_keys(world):
    fill(world, 150)
    create(world)
    lock(world, "tree/0000")
    assert run(world, KeyStep("delete-tree", "tree/")).rejection.reason is Reason.MESSAGE_LIMIT
    first, last = (run(world, KeyStep("delete-some", "tree/")) for _ in range(2))
    assert (len(first.records), [one.key for one in first.results]) == (100, ["tree/0099"])
    assert (len(last.records), last.results, list_holders(world, "tree/0000")) == (51, [], [])


def test_the_deciding_member_must_have_the_keys_of_a_tree_that_the_called_node_has(world):
    fill(world, 2)
    change = Change([], [], [], steps=(KeyStep("delete-some", "tree/"),))
    assert [record.slot for record in find_seen_writes(world.hosts["n1"].store, change)] == ["tree/0000", "tree/0001"]


@pytest.mark.parametrize(("limit", "words"), [("MAX_RESULTS", "over 3 keys"), ("MAX_RESULT_BYTES", "over 3 bytes")])
def test_results_are_bounded(world, monkeypatch, limit, words):
    fill(world, 4)
    monkeypatch.setattr(steps, limit, 3)
    assert words in str(run(world, KeyStep("get-tree", "tree/")).rejection)


def test_writes_that_would_not_replicate_together_are_rejected(world):
    large = [KeyStep("set", key, bytes(200_000)) for key in "ab"]
    assert run(world, *large).rejection.reason is Reason.MESSAGE_LIMIT
    assert run(world, large[0]._replace(value=bytes(500_000))).outcome is Outcome.CONFIRMED


@pytest.mark.parametrize(
    ("given", "may_be_repeated"),
    [
        ([KeyStep("get", "a")], True),
        ([KeyStep("cas", "a", modify_index=2)], True),
        ([KeyStep("delete-cas", "a", modify_index=2)], True),
        ([KeyStep("cas", "a")], False),
        ([KeyStep("lock", "a", owner="me")], False),
        ([KeyStep("cas", "a", modify_index=2), KeyStep("set", "b")], False),
    ],
)
def test_only_steps_that_cannot_take_effect_twice_go_to_a_second_member(given, may_be_repeated):
    assert Change([], [], [], steps=tuple(given)).may_be_repeated is may_be_repeated


def test_forwarded_writes_of_one_root_are_ordered_and_name_the_called_node():
    world = play(f"{SITE}; at 1s update n2 list; at 2s update n3 list; at 3s update n2 list", 1.0)
    assert finish(world, 6.0) == [ACKNOWLEDGED] * 3
    assert {host.store.registers.get("list").lineage.writer for host in world.live_hosts()} == {"n2"}
