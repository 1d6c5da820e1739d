"""A conditional write is visible only once chosen, and any member completes it under the same ID."""

import pytest

from gossip_grpc.core.conditions.changes import Change, Outcome
from gossip_grpc.core.conditions.groups import MAX_GATHER_SECONDS
from gossip_grpc.core.conditions.turns import MAX_LAPSES, MIN_TURN_SECONDS, PAUSE_SECONDS
from gossip_grpc.core.model.limits import MAX_CLOCK_SKEW
from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LimitError, Reason
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from tests.core.conditions.scenarios import (
    DECLARED,
    DISKS,
    act,
    creation,
    decide,
    deciding_members,
    finish,
    play,
    wait_for_held_group,
    wait_until,
)


def start_site(options=""):
    return play(f"{DECLARED} {options}; {DISKS}; network latency=2ms; at 1900ms update n1 list", 2.0)


def list_holders(world, key):
    return [host.name for host in world.live_hosts() if host.store.registers.get(key)]


def choose(world, change, name="n1", client=""):
    decision = decide(world, name, change, client=client)
    wait_until(world, lambda: decision.outcome is Outcome.CONFIRMED)
    return decision


def replacement(entry):
    return Change([(entry.slot, entry.dot)], [PutEntry(entry.slot, "next")], [])


def test_a_group_without_a_majority_is_never_shown_and_leaves_no_hole():
    world = start_site()
    act(world, "cut n1 | n2 n3; transfer n1 x y; transfer n2 y z")
    world.run_until(8.0)
    act(world, "transfer n2 y z; heal")
    world.run_until(14.0)
    while (member := min(deciding_members(world))) != "n1":
        world.hosts[member].engine.set_tags({"at": str(world.now)}, world.now)
        world.run_until(world.now + 2)
    act(world, "create n1 later")
    assert finish(world, world.now + 5)[1::3] == [Reason.OUTCOME_UNKNOWN, ACKNOWLEDGED]
    assert list_holders(world, "x") == []
    assert not any(host.store.coverage.irregular_origins() for host in world.live_hosts())


def test_a_successor_completes_an_acknowledged_group_under_its_write_id_without_any_call():
    world = start_site()
    act(world, "cut n1 | n3")
    decision = decide(world, "n1", creation("name"))
    wait_until(world, lambda: world.hosts["n2"].store.promise.held.records)
    assert list_holders(world, "name") == []
    act(world, "cut n1 > n2")
    wait_until(world, lambda: decision.outcome is Outcome.CONFIRMED)
    act(world, "crash n1; crash n2 disk; restart n2")
    world.run_until(20.0)
    assert [host.store.registers.get("name") for host in world.live_hosts()] == decision.records * 2
    assert not any(host.store.promise.held.records for host in world.live_hosts())


def test_a_group_that_is_completed_late_does_not_revive_a_purged_value():
    world = start_site("retention=3s")
    decide(world, "n1", creation("name"))
    held = world.hosts[wait_for_held_group(world)].store.promise.held
    world.run_until(3.0)
    act(world, "n1 delete name")
    world.run_until(20.0)
    assert world.hosts["n1"].store.get(Kind.REGISTER, "name") is None
    world.hosts["n1"].engine.conditions.proposer.complete_group(held, world.now)
    choose(world, creation("other"))
    assert list_holders(world, "name") == []


def test_the_tombstones_of_groups_are_purged_after_their_member_is_gone():
    world = start_site("retention=8s")
    act(world, "remove n1 list")
    world.run_until(3.0)
    act(world, "leave n1")
    world.run_until(20.0)
    assert [host.store.tombstone_count for host in world.live_hosts()] == [0, 0]


def test_a_cut_off_member_reports_no_conflict():
    world = start_site()
    act(world, "cut n1 | n2 n3; create n1 list")
    world.run_until(8.0)
    assert world.conditions.outcomes[1:] == [Reason.NO_MAJORITY]


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_vote_counts_only_once_it_is_on_the_disk(nodes):
    world = play(f"cluster {nodes} declared=on; at 0s disk n1 1ms; at 1900ms update n1 list", 2.0)
    act(world, "disk n1 500ms; disk n2 500ms; create n1 name")
    world.run_until(2.4)
    assert list_holders(world, "name") == []
    assert finish(world, 6.0) == [ACKNOWLEDGED] * 2


def test_a_full_member_rejects_the_calls_that_their_group_has_no_room_for():
    world = start_site()
    world.hosts["n1"].engine.writes.capacity.max_records = 3  # scenarios have no such option
    act(world, "create n1 a; create n1 b; create n1 c")
    assert finish(world, 3.0)[1:] == [ACKNOWLEDGED, ACKNOWLEDGED, LimitError("").reason]


def test_the_largest_values_and_the_writes_of_one_key_get_groups_of_their_own():
    world = start_site()
    values = [bytes([number]) * size for number, size in enumerate([2 << 20, 2 << 20, 1, 1])]
    calls = [decide(world, "n1", Change([], [PutEntry("key", value)], [])) for value in values]
    world.run_until(3.0)
    assert {call.outcome for call in calls} == {Outcome.CONFIRMED}
    assert world.hosts["n2"].store.registers.get("key").content == values[-1]


def test_a_retiring_voter_hands_over_the_group_that_was_in_flight():
    world = play(
        "cluster 2 declared=on profile=wan; site shop n1; site office n2; path shop office latency=1ms; "
        "at 0s disk n1 100ms; at 0s disk n2 1ms; at 19s update n1 shop/list; at 20s retire n1 5s",
        19.99,
    )
    engine, calls = world.hosts["n1"].engine, []
    while not engine.writes.is_retiring:
        assert world.now < 25.0
        calls.append(decide(world, "n1", creation(f"shop/key{len(calls)}")))
        world.run_until(world.now + 0.002)
    wait_until(world, lambda: engine.leaving)
    written = [record for call in calls for record in call.records]
    assert written
    assert all(world.hosts["n2"].disk.has_record(record.dot) for record in written)


# Expiry


def test_a_fast_clock_frees_no_key_before_its_ttl_even_after_an_update():
    calls = "at 2s create n1 brief; at 2100ms skew n1 +3s; at 2200ms update n1 brief; at 3500ms create n2 brief"
    world = play(f"{DECLARED}; {calls}", 5.9)
    assert world.conditions.outcomes[2] == "pending"
    assert finish(world, 6.1) == [ACKNOWLEDGED] * 3


def test_a_key_that_a_fast_clock_has_hidden_is_not_free_when_that_clock_is_corrected():
    clock = "at 2100ms skew n1 +900ms; at 5200ms skew n1 -900ms"
    world = play(f"{DECLARED}; at 2s create n1 brief; {clock}; at 5300ms create n1 brief", 5.9)
    assert world.conditions.outcomes[1] == "pending"
    assert finish(world, 6.1) == [ACKNOWLEDGED] * 2


def test_a_key_whose_node_has_left_is_free_before_its_ttl():
    world = play(f"{DECLARED}; at 1s n3 put name 1 ttl=1m node-bound; at 2s leave n3; at 3s create n1 name", 3.1)
    assert world.conditions.outcomes == [ACKNOWLEDGED]


def test_a_timer_that_has_stood_still_delays_a_call_only_by_the_tolerated_skew():
    world = play(
        "cluster 1 declared=on; at 4s create n1 expiring; at 5s skew n1 +1799s; at 5100ms create n1 expiring",
        5.0 + MAX_CLOCK_SKEW,
    )
    act(world, "create n1 expiring")
    world.run_until(world.now + 0.5)
    assert world.conditions.outcomes == [ACKNOWLEDGED, Reason.MEMBER_UNREACHABLE, ACKNOWLEDGED]


# Turns


def test_many_writers_of_one_key_need_two_attempts_each():
    world = start_site()
    act(world, "; ".join(f"update n{1 + number % 3} list" for number in range(32)))
    assert finish(world, 4.0) == [ACKNOWLEDGED] * 33
    assert len(world.conditions.calls) == 1 + 1 + 2 * 31


def test_a_key_is_kept_for_the_loser_but_only_briefly_and_then_not_for_a_while():
    world = start_site()
    stale = entry = world.hosts["n1"].store.registers.get("list")
    (entry,) = choose(world, replacement(entry)).records
    waits = []
    for pause in [*[0] * MAX_LAPSES, 0, PAUSE_SECONDS]:
        world.run_until(world.now + pause)
        choose(world, creation("list"))
        assert choose(world, replacement(stale), client="absent").conflict
        begun = world.now
        (entry,) = choose(world, replacement(entry), client="eager").records
        waits.append(world.now - begun)
    assert waits == pytest.approx([*[MIN_TURN_SECONDS] * MAX_LAPSES, 0, MIN_TURN_SECONDS], abs=0.02)


def test_a_read_is_not_put_off_by_a_later_write_whose_turn_it_is():
    world = start_site()
    stale = world.hosts["n1"].store.registers.get("list")
    (entry,) = choose(world, replacement(stale)).records
    assert choose(world, replacement(stale), client="loser").conflict
    decide(world, "n1", creation("in flight"))
    read = decide(world, "n1", Change([], [], [], reads=("list",)))
    choose(world, replacement(entry), client="loser")
    assert (read.outcome, read.entries) == (Outcome.CONFIRMED, [entry])


def test_a_strict_write_counts_as_the_deciding_members_own():
    split = "at 4s cut n1 | n2; at 4s n2 put list plain; at 4100ms update n1 list; at 5s heal"
    world = play(f"cluster 1 declared=on; at 1s join n2 non-voter; {split}", 4.5)
    assert world.hosts["n1"].engine.confirmations.count_only_at_node(world.now).writes == 1
    world.run_until(15.0)
    assert world.hosts["n1"].engine.confirmations.count_only_at_node(world.now).writes == 0
    assert world.hosts["n1"].store.discarded_writes == 1


def test_a_strict_put_gets_its_exact_expiry_time():
    world = start_site()
    end = world.hosts["n1"].store.unix_milliseconds(60.0)
    (record,) = choose(world, Change([], [PutEntry("key", "1", 600_000)], [], expiry_times=(("key", end),))).records
    assert record.lease.expires_at == end


def test_after_a_busy_group_the_next_one_waits_briefly_for_as_many_calls():
    world = start_site()
    busy = [decide(world, "n1", creation(f"first/{number}")) for number in range(9)]
    wait_until(world, lambda: all(call.outcome is Outcome.CONFIRMED for call in busy))
    returned = [decide(world, "n1", creation(f"second/{number}")) for number in range(7)]
    assert {call.outcome for call in returned} == {Outcome.UNDECIDED}
    returned.append(decide(world, "n1", creation("second/last")))
    assert {call.outcome for call in returned} == {Outcome.PENDING}
    wait_until(world, lambda: returned[-1].outcome is Outcome.CONFIRMED)

    lone = decide(world, "n1", creation("lone"))
    wait_until(world, lambda: lone.outcome is not Outcome.UNDECIDED, MAX_GATHER_SECONDS + 0.001)
    wait_until(world, lambda: lone.outcome is Outcome.CONFIRMED)
    assert decide(world, "n1", creation("next")).outcome is Outcome.PENDING
