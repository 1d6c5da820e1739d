"""Until when a hold lasts: renewals, expiry, takeovers, and several sites."""

import pytest

from gossip_grpc.core.conditions import groups, lock_log, lock_table
from gossip_grpc.core.conditions.changes import Change, Outcome
from gossip_grpc.core.conditions.locks import (
    Hold,
    LockAction,
    find_grant_time,
    list_hold_records,
    list_holds,
)
from gossip_grpc.core.messages import Outbox
from tests.core.conditions.scenarios import (
    SITE,
    acquire,
    act,
    decide,
    finish,
    play,
    release,
    request_lock,
    wait_until,
)


@pytest.fixture
def world():
    return play(SITE, 1.0)


def renew(world, holds, node="n1"):
    """Renew holds, which are given by name."""
    decision = decide(world, node, Change([], [], [], renewals=(list(holds), [one.token for one in holds.values()])))
    world.run_until(world.now + 0.1)
    return decision


def list_records(world, name="job", node="n1"):
    return list_hold_records(world.hosts[node].store, name, world.now)


def test_renewals_change_no_disk(world):
    hold = acquire(world, "me", ttl=60_000).hold
    for until in (2.0, 3.0, 40.0):
        request_lock(world, LockAction.RENEW, Hold(hold.token))
        world.run_until(until)
    promises = [host.store.promise for host in world.live_hosts()]
    for _ in range(3):
        decision = renew(world, {"job": hold, "other": Hold(7)})
        assert (decision.outcome, decision.failed_tokens) == (Outcome.CONFIRMED, [7])
        world.run_until(world.now + 45)
    assert [host.store.promise for host in world.live_hosts()] == promises


def test_a_change_of_the_voters_restarts_no_timer(world):
    acquire(world, "dead", ttl=15_000)
    for at in (4.0, 8.0, 12.0):
        world.run_until(at)
        voters = world.hosts["n1"].store.promise.voters
        act(world, "crash n3 disk; restart n3")
        wait_until(world, lambda voters=voters: world.hosts["n1"].store.promise.voters != voters)
    world.run_until(15.9)
    assert list_records(world)
    world.run_until(16.3)
    assert not list_records(world)


def test_a_member_that_has_not_noticed_a_rival_honours_its_renewals(world, monkeypatch):
    hold = acquire(world, "me", ttl=9_000).hold
    world.run_until(7.0)
    rival = world.hosts["n2"].engine.conditions
    with monkeypatch.context() as patch:
        patch.setattr(rival, "route_call", lambda **_: "n2")
        patch.setattr(rival.order, "select_member", lambda: "n2")
        renewal = renew(world, {"job": hold}, "n2")
        wait_until(world, lambda: renewal.outcome is Outcome.CONFIRMED)
    assert renewal.failed_tokens == []
    act(world, "crash n2 disk")
    world.run_until(15.0)
    assert list_records(world)


def test_a_member_that_reaches_no_quorum_renews_nothing_and_ends_nothing(world):
    hold = acquire(world, "me", ttl=1_000).hold
    act(world, "cut n1 | n2 n3")
    decision = renew(world, {"job": hold})
    world.run_until(5.0)
    assert decision.outcome is not Outcome.CONFIRMED
    assert list_holds(world.hosts["n1"].store, "job", world.now) == [hold]


def test_a_hold_ends_everywhere_one_ttl_after_its_last_renewal(world):
    hold = acquire(world, "me", ttl=2_000).hold
    assert find_grant_time(list_records(world)[0]) == pytest.approx(
        world.hosts["n1"].store.unix_milliseconds(1), abs=20
    )
    world.run_until(2.5)
    renew(world, {"job": hold})
    wait_until(world, lambda: not any(list_records(world, node=node) for node in world.hosts))
    assert world.now == pytest.approx(4.55, abs=0.05)


def test_a_successor_reads_the_holds_in_slices_and_each_lock_at_its_first_use(world, monkeypatch):
    names = [f"job{number}" for number in range(9)]
    holds = {name: acquire(world, "me", name=name, ttl=5_000, limit=2).hold for name in names}
    second = acquire(world, "other", name="job8", ttl=5_000, limit=2).hold
    monkeypatch.setattr(lock_table, "SLICE_SIZE", 2)
    monkeypatch.setattr(lock_table, "SLICE_PAUSE", 0.5)
    read, start_timer = [], lock_table.LockTable.start_timer
    monkeypatch.setattr(
        lock_table.LockTable,
        "start_timer",
        lambda self, name, *rest: read.append(name) or start_timer(self, name, *rest),
    )
    act(world, "leave n1 disk")
    wait_until(world, lambda: read)
    [successor] = [name for name in ("n2", "n3") if world.hosts[name].engine.conditions.groups.locks.table.is_loaded]
    assert read == names[:2]
    assert acquire(world, "third", name="job8", limit=9, node=successor).conflict.hold == second
    world.run_until(world.now + 3)
    assert renew(world, {"job7": holds["job7"]}, successor).failed_tokens == []
    world.run_until(world.now + 4.5)
    assert [name for name in names if list_records(world, name, successor)] == ["job7"]


def test_large_renewals_are_decided_one_after_another(world):
    acquire(world, "me", settles=False)
    change = Change([], [], [], renewals=(["job"] * groups.MAX_GROUP_RENEWALS, [1] * groups.MAX_GROUP_RENEWALS))
    first, second = (decide(world, "n1", change) for _ in range(2))
    wait_until(world, lambda: first.outcome is not Outcome.UNDECIDED)
    assert second.outcome is Outcome.UNDECIDED
    wait_until(world, lambda: second.outcome is Outcome.CONFIRMED, 0.1)


def test_a_wall_clock_that_hides_a_place_does_not_free_it(world):
    first, second = (acquire(world, holder, ttl=60_000, limit=2) for holder in "ab")
    release(world, first)
    act(world, "skew n1 +400000000s")
    world.run_until(world.now + 1)
    store = world.hosts["n1"].store
    assert store.registers.read(second.records[0].slot, world.now) is None
    assert list_holds(store, "job", world.now) == [second.hold]


def test_a_member_that_regains_its_role_during_a_proposal_still_knows_the_holds(world):
    acquire(world, "first")
    acquire(world, "me", name="other", settles=False)
    world.hosts["n1"].engine.conditions.proposer.advance(world.now, is_deciding=False)
    world.run_until(world.now + 0.1)
    waiter = acquire(world, "second", wait=20)
    world.run_until(world.now + 9.2)
    assert waiter.hold


def test_released_holds_leave_no_timers(world, monkeypatch):
    monkeypatch.setattr(lock_table, "SLICE_SIZE", 2)
    acquire(world, "lasting", name="other", ttl=60_000)
    for number in range(20):
        release(world, acquire(world, f"h{number}", ttl=60_000))
    assert len(world.hosts["n1"].engine.conditions.groups.locks.table._ends) < 8  # noqa: SLF001 - only memory shows it


def test_a_site_does_not_end_the_holds_of_another_site():
    sites = "site office n1 n2 n3; site shop n4 n5 n6; path office shop latency=20ms"
    sites += "; at 15s lock n5 shop/job 20s; at 20s leave n1 disk"
    world = play(f"cluster 6 declared=on profile=wan; {sites}; at 25s restart n1", 30.0)
    assert len(list_records(world, "shop/job", "n2")) == 1
    assert world.hosts["n2"].engine.conditions.count_waiters(["shop/job"]) == {}
    finish(world, 70.0)


def test_the_log_names_an_expired_hold_its_successor_and_each_deciding_member(monkeypatch):
    lines = []
    monkeypatch.setattr(Outbox, "notice", lambda _, event, __, **facts: lines.append((event, facts)))
    world = play(SITE, 1.0)
    release(world, acquire(world, "released"))
    expired, successor = acquire(world, "dies", ttl=1_000), acquire(world, "next", wait=3, ttl=60_000)
    world.run_until(4.0)
    act(world, "leave n1 disk")
    world.run_until(8.0)
    assert [line for line in lines if "hold" in line[0] or "deciding" in line[0]] == [
        ("this node is now the deciding member of its site", {}),
        (
            "a hold has expired, because its holder did not renew it",
            {"lock": "job", "token": expired.hold.token, "client": "", "omitted_before": 0},
        ),
        (
            "a lock whose hold expired has a new holder",
            {"lock": "job", "token": successor.hold.token, "client": "", "expired_token": expired.hold.token},
        ),
        ("this node is now the deciding member of its site", {}),
    ]


def test_many_expiries_are_counted_instead_of_logged(monkeypatch):
    monkeypatch.setattr(lock_log, "MAX_AWAITED_SUCCESSORS", 1)
    log = lock_log.LockLog(outbox := Outbox())
    for now, count, is_chosen in ((0.0, 5, False), (0.0, 150, True), (61.0, 1, True)):
        for number in range(count):
            log.record_change(f"job{number}", Hold(1), has_expired=True)
        log.settle_changes(now, is_chosen=is_chosen)
    log.record_change("job1", Hold(2), has_expired=False)
    log.settle_changes(62.0, is_chosen=True)
    assert [line.facts["omitted_before"] for line in outbox.take()] == [0] * 100 + [50]


def test_renewals_that_wait_for_further_callers_are_not_forgotten(world):
    hold = acquire(world, "me").hold
    for _ in range(3):
        renew(world, {"job": hold})
        world.run_until(world.now + 0.1)
    change = Change([], [], [], renewals=(["job"], [hold.token]))
    busy = [decide(world, "n1", change) for _ in range(2 * groups.MIN_BUSY_GROUP)]
    wait_until(world, lambda: busy[0].outcome is Outcome.CONFIRMED)
    late = decide(world, "n1", change)
    wait_until(world, lambda: late.outcome is Outcome.CONFIRMED, 0.1)
