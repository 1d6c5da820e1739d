"""Who gets a lock next: the order of waiters, semaphores, and the bounds of the queues."""

import pytest

from gossip_grpc.core.conditions import groups, lock_decider
from gossip_grpc.core.conditions.changes import Outcome
from gossip_grpc.core.conditions.locks import Hold, LockAction, is_held, list_holds
from gossip_grpc.errors import LimitError, Reason
from tests.core.conditions.scenarios import SITE, acquire, act, finish, play, release, request_lock


@pytest.fixture
def world():
    return play(SITE, 1.0)


def conditions(world):
    return world.hosts["n1"].engine.conditions


def test_a_release_and_the_next_grant_are_one_record_and_waiters_are_served_by_age(world):
    first = acquire(world, "first")
    new, old = acquire(world, "new", wait=3), acquire(world, "old", wait=3, age=5)
    assert conditions(world).count_waiters(["job", "other"]) == {"job": 2, "other": 0}
    assert world.hosts["n2"].engine.conditions.count_waiters(["job"]) == {}
    released = release(world, first)
    assert (old.outcome, old.records, new.outcome) == (Outcome.CONFIRMED, released.records, Outcome.UNDECIDED)
    assert old.waited == pytest.approx(0.1, abs=0.02)


def test_joining_a_queue_changes_no_disk(world):
    acquire(world, "first", ttl=60_000)
    world.run_until(40.0)
    promises = [host.store.promise for host in world.live_hosts()]
    acquire(world, "waiter", wait=3)
    assert [host.store.promise for host in world.live_hosts()] == promises


def test_the_strictest_limit_applies_and_a_free_place_is_used_again(world):
    holds = [acquire(world, holder, limit=limit) for holder, limit in (("a", 9), ("b", 3), ("c", 9))]
    assert [call.hold.place for call in holds] == [0, 1, 2]
    assert acquire(world, "d", limit=9).conflict.hold == holds[2].hold
    release(world, holds[1])
    assert acquire(world, "e", limit=2).is_conflict
    last = acquire(world, "f", limit=9).hold
    assert (last.place, last.token > holds[2].hold.token) == (1, True)
    world.run_until(world.now + 1)
    store = world.hosts["n3"].store
    assert list_holds(store, "job", world.now) == [holds[0].hold, last, holds[2].hold]
    assert [is_held(store, "job", call.hold.token, world.now) for call in holds] == [True, False, True]


def test_a_name_that_resembles_the_key_of_a_place_is_another_lock(world):
    names = ("job\0a", "job\0a", "job\0001x", "job")
    assert [acquire(world, f"h{at}", name=name, limit=2).hold.place for at, name in enumerate(names)] == [0, 1, 0, 0]
    assert len(list_holds(world.hosts["n1"].store, "job", world.now)) == 1


def test_both_calls_of_a_holder_that_has_failed_over_get_one_hold(world):
    first = acquire(world, "first")
    calls = [acquire(world, "me", wait=3) for _ in range(3)]
    conditions(world).remove_call(calls.pop(0))
    assert conditions(world).count_waiters(["job"]) == {"job": 1}
    release(world, first)
    assert calls[0].hold == calls[1].hold is not None


def test_a_holder_that_repeats_its_request_does_not_wait_behind_the_queue(world):
    first = acquire(world, "first")
    acquire(world, "waiter", wait=3, age=5)
    assert acquire(world, "first", wait=3).hold == first.hold


def test_a_repeated_request_and_an_expiry_in_one_semaphore_share_a_group(world):
    first = acquire(world, "first", limit=2)
    acquire(world, "dead", limit=2, ttl=1_000)
    world.run_until(world.now + 0.89)
    acquire(world, "busy", name="other", settles=False)
    again = acquire(world, "first", limit=2, settles=False)
    [_, dead] = conditions(world).groups.locks.table.read_holds("job", world.now).values()
    dead.end = world.now
    world.run_until(world.now + 1)
    assert (again.hold, list_holds(world.hosts["n2"].store, "job", world.now)) == (first.hold, [first.hold])


def test_an_error_while_a_group_is_built_confirms_none_of_its_calls(world, monkeypatch):
    def fail_after_the_grant(now, *, leave_room):
        decide_due(now, leave_room=leave_room)
        monkeypatch.undo()
        raise ZeroDivisionError

    locks = conditions(world).groups.locks
    decide_due = locks.decide_due
    monkeypatch.setattr(locks, "decide_due", fail_after_the_grant)
    with pytest.raises(ZeroDivisionError):
        acquire(world, "first", wait=3)
    world.run_until(world.now + 1)
    second = acquire(world, "second")
    assert second.hold is not None
    assert list_holds(world.hosts["n1"].store, "job", world.now) == [second.hold]


def test_a_waiter_gets_no_lock_that_the_site_has_stopped_deciding(world):
    acquire(world, "first")
    waiter, locks = acquire(world, "waiter", wait=3), conditions(world).groups.locks
    locks.table.is_decided = lambda name: name != "job"
    locks.load()
    acquire(world, "other", name="other")
    assert waiter.hold is None


def test_a_release_by_holder_ends_its_wait(world):
    acquire(world, "first")
    waiter = acquire(world, "me", wait=3)
    request_lock(world, LockAction.RELEASE, Hold(0, holder="me"))
    assert (waiter.rejection.field, conditions(world).count_waiters(["job"])) == ("holder", {"job": 0})


@pytest.mark.parametrize("keeps_place", [False, True])
def test_only_a_waiter_that_will_call_again_keeps_its_place_and_only_briefly(world, keeps_place):
    first = acquire(world, "first")
    leaving = acquire(world, "leaving", wait=0.15, keeps_place=keeps_place)
    later = acquire(world, "later", wait=3)
    world.hosts["n1"].engine.decide(leaving, world.now)
    assert (leaving.outcome, leaving.conflict.hold) == (Outcome.CONFIRMED, first.hold)
    release(world, first)
    assert (later.hold is None) == keeps_place
    assert acquire(world, "passing").is_conflict
    world.run_until(world.now + 0.4)
    assert later.outcome is Outcome.CONFIRMED


def test_a_cancelled_writer_lets_the_readers_behind_it_in_at_once():
    clients = "at 1s lock n1 job 5s limit 9; at 1200ms lock n2 job 1s cancel; at 1500ms lock n3 job 1s limit 9"
    world = play(f"{SITE}; {clients}", 1.0)
    finish(world, 20.0)
    [_, (node, start, _)] = world.conditions.locks.list_holds()
    assert (node, start) == ("n3", pytest.approx(2.2, abs=0.05))


def test_a_waiter_leaves_a_node_that_has_lost_its_majority():
    world = play(f"{SITE}; at 1s lock n1 job 20s; at 1500ms lock n3 job 1s; at 2s crash n1 disk; at 2s pause n2", 12.0)
    assert len(world.conditions.locks.list_holds()) == 1


def test_a_waiter_for_a_free_lock_is_not_told_that_it_is_held_when_the_voters_are_silent(world):
    act(world, "cut n1 | n2 n3")
    acquire(world, "stuck", name="other")
    waiter = acquire(world, "me", wait=0.05)
    world.hosts["n1"].engine.decide(waiter, world.now)
    assert (waiter.outcome, waiter.conflict) == (Outcome.UNDECIDED, None)


def test_further_waiters_are_rejected_at_once_but_a_free_lock_is_still_granted(world, monkeypatch):
    monkeypatch.setattr(lock_decider, "MAX_WAITERS", 1)
    acquire(world, "first")
    acquire(world, "waiter", wait=3)
    with pytest.raises(LimitError) as raised:
        acquire(world, "further", wait=3)
    assert raised.value.reason is Reason.DECISION_LIMIT
    assert acquire(world, "waiter", wait=3).rejection is None
    assert acquire(world, "elsewhere", name="free", wait=3).hold
    monkeypatch.setattr(lock_decider, "ROOM_FOR_FREE_LOCKS", 0)
    with pytest.raises(LimitError):
        acquire(world, "elsewhere", name="also free", wait=3)


def test_more_readers_than_a_group_takes_are_all_served_and_all_expire(world, monkeypatch):
    monkeypatch.setattr(groups, "MAX_GROUP_ITEMS", 4)
    writer = acquire(world, "writer")
    readers = [acquire(world, f"r{number}", limit=99, wait=4, ttl=2_000) for number in range(9)]
    readers.append(acquire(world, "trying", limit=99, ttl=2_000, settles=False, wait=0.001))
    release(world, writer)
    assert [call.hold.place for call in readers] == list(range(10))
    act(world, "pause n1")
    world.run_until(world.now + 0.3)
    act(world, "resume n1")
    last = acquire(world, "last", wait=4)
    world.run_until(world.now + 2)
    assert list_holds(world.hosts["n1"].store, "job", world.now) == [last.hold]


def test_calls_that_only_try_a_lock_are_not_refused_because_their_group_is_full(world, monkeypatch):
    monkeypatch.setattr(groups, "MAX_GROUP_ITEMS", 3)
    calls = [acquire(world, f"h{number}", limit=99, settles=False) for number in range(9)]
    world.run_until(world.now + 0.3)
    assert [call.hold.place for call in calls] == list(range(9))


def test_a_full_store_rejects_a_grant_and_serves_the_next_waiter(world, monkeypatch):
    def reject_one(puts, *others):
        if "\nunlucky\n" in puts[0].value:
            raise LimitError("full")
        return draft_batch(puts, *others)

    writes = world.hosts["n1"].engine.writes
    draft_batch, first = writes.draft_batch, acquire(world, "first")
    monkeypatch.setattr(writes, "draft_batch", reject_one)
    unlucky, lucky = acquire(world, "unlucky", wait=3), acquire(world, "lucky", wait=3)
    release(world, first)
    assert (str(unlucky.rejection), lucky.hold.holder) == ("full", "lucky")


def test_calls_that_try_a_lock_get_the_room_that_the_queues_leave(world, monkeypatch):
    monkeypatch.setattr(groups, "MAX_GROUP_ITEMS", 12)
    acquire(world, "earlier", name="earlier")
    others = [acquire(world, "other", name=f"other{number}", settles=False) for number in range(4)]
    readers = [acquire(world, holder, limit=2, settles=False) for holder in "ab"]
    world.run_until(world.now + 0.3)
    assert [call.hold.place for call in others + readers] == [0, 0, 0, 0, 0, 1]


def test_more_repeated_requests_than_a_group_takes_all_get_their_holds_again(world, monkeypatch):
    holds = [acquire(world, f"h{number}", limit=99).hold for number in range(9)]
    monkeypatch.setattr(groups, "MAX_GROUP_ITEMS", 3)
    calls = [acquire(world, f"h{number}", limit=99, settles=False) for number in range(9)]
    world.run_until(world.now + 0.3)
    assert [call.hold for call in calls] == holds
