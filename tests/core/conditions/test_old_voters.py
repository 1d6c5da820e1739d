"""Beside members of release 0.9.0, which know no groups. tests/compatibility/ runs the real release."""

from gossip_grpc.core.conditions.promises import Promises
from gossip_grpc.core.model.promise import Group, VoteRequest
from gossip_grpc.core.replica.compatibility import mark_groups
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from gossip_grpc.server.diagnostics.conditions import has_linearizable_conditions, list_condition_problems
from tests.core.conditions.scenarios import DISKS, STRICT, act, creation, decide, finish, list_voters, play, wait_until


def test_an_old_voter_counts_only_for_writes_that_it_has_stored(monkeypatch):
    world = play(f"{STRICT}; {DISKS}; at 1900ms update n1 list; at 2s crash n3; at 5s join n4", 2.0)
    first, old, vote = world.hosts["n1"].engine, world.hosts["n2"].engine, Promises.vote

    def vote_without_groups(self, sender, request, now):
        if self is not old.conditions._promises:  # noqa: SLF001  only one node is rolled back
            return vote(self, sender, request, now)
        found = vote(self, sender, request._replace(group=None), now)
        return found._replace(promise=found.promise._replace(held=Group()), holds_groups=False)

    monkeypatch.setattr(Promises, "vote", vote_without_groups)
    act(world, "create n1 early")
    world.run_until(2.5)
    assert (world.conditions.outcomes[1], has_linearizable_conditions(first)) == ("pending", True)
    old.lifecycle.announce_member(mark_groups(old.lifecycle.member, is_set=False), world.now)
    world.run_until(4.0)
    act(world, "create n1 late")
    wait_until(world, lambda: world.conditions.outcomes[2] == ACKNOWLEDGED)
    assert world.hosts["n2"].disk.has_record(first.store.registers.get("late").dot)
    assert not has_linearizable_conditions(first)
    assert next(list_condition_problems(first, world.now)).endswith("These run 0.9.0: n2.")
    finish(world, 12.0)
    assert "n4" in list_voters(world)


def test_a_voter_stores_its_held_group_for_an_old_deciding_member():
    world = play(f"{STRICT}; at 1900ms update n1 list", 2.0)
    voter, old = world.hosts["n2"], world.hosts["n3"]
    (record,) = decide(world, "n1", creation("name")).records
    wait_until(world, lambda: voter.store.promise.held.records)
    floor, voters = voter.store.promise.ceiling + 1, voter.store.promise.voters
    voter.engine.on_vote_request(old.store.origin, old.address, [], VoteRequest(floor, floor, voters), world.now)
    assert (voter.store.registers.get("name"), voter.store.promise.held) == (record, Group(floor))


def test_a_stopping_voter_first_stores_the_group_that_a_rollback_would_ignore():
    world = play(f"{STRICT}; {DISKS}; at 1900ms update n1 list; at 2s disk n1 500ms; at 2s disk n3 500ms", 2.0)
    (record,) = decide(world, "n1", creation("name")).records
    wait_until(world, lambda: world.hosts["n2"].store.promise.held.records)
    assert world.hosts["n2"].engine.conditions.holds_up_leave()
    act(world, "leave n2 disk")
    wait_until(world, lambda: not world.hosts["n2"].up)
    assert world.hosts["n2"].disk.has_record(record.dot)


def test_groups_leave_the_next_generation_to_a_rollback(monkeypatch):
    world = play(f"{STRICT}; at 1900ms remove n1 absent", 1.0)
    store = world.hosts["n1"].store
    monkeypatch.setattr(type(store), "unix_milliseconds", lambda *_: store.origin.generation + 1)
    world.run_until(2.0)
    (record,) = decide(world, "n1", creation("name")).records
    assert record.origin.generation > store.origin.generation + 1
