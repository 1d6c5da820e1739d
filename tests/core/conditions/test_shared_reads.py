"""Linearizable reads that share a call, and those that the calling voter confirms."""

from math import inf

from gossip_grpc.core.conditions.changes import Change, Outcome
from gossip_grpc.core.conditions.shared_reads import MAX_DELAY, SharedReads
from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_KEYS
from gossip_grpc.lab.sim.faults import plant_fault
from gossip_grpc.lab.sim.history import ACKNOWLEDGED
from tests.core.conditions.scenarios import SITE, act, decide, finish, play, wait_for_held_group, wait_until


def test_reads_collect_behind_a_call_in_flight_until_it_ends_or_takes_too_long():
    reads = SharedReads()
    reads.add_read("first", ["a"], 5.0, 0.0)
    [first] = reads.take_due(0.0)
    reads.add_read("second", ["a"], 5.0, 0.0)
    reads.add_read("third", ["b"], 3.0, 0.0)
    assert (reads.take_due(0.01), reads.deadline) == ([], MAX_DELAY)
    reads.on_call_end(first)
    [shared] = reads.take_due(0.01)
    assert (shared.reads, shared.keys, shared.deadline, reads.deadline) == (["second", "third"], {"a", "b"}, 1.5, inf)
    reads.add_read("large", [str(number) for number in range(MAX_ATOMIC_KEYS)], 5.0, 1.0)
    reads.add_read("further", ["a"], 5.0, 1.0)
    assert [call.reads for call in reads.take_due(1.0 + MAX_DELAY)] == [["large"], ["further"]]


def test_the_checker_finds_a_read_that_joins_a_call_in_flight():
    calls = "at 2s read-many n2 list; at 2100ms update n1 list; at 2300ms read-many n2 list"
    scenario = f"{SITE}; at 1s update n1 list; at 1500ms link n1 > n2 latency=400ms; {calls}"
    assert finish(play(scenario, 1.0), 10.0) == [ACKNOWLEDGED] * 4
    with plant_fault("read-joins-sent-call"):
        assert any("not current" in text for text in play(scenario, 10.0).conditions.find_violations())


def read_for(world, voter, key="list"):
    return decide(world, "n1", Change([], [], [], reads=(key,), voucher=world.hosts[voter].store.origin))


def test_a_voter_confirms_a_read_only_until_it_has_promised_a_range_to_another_member():
    world = play(f"{SITE}; at 1s update n1 list", 1.5)
    read, voter = read_for(world, "n2"), world.hosts["n2"].engine.conditions
    assert (read.outcome, len(read.entries), voter.confirms(read.proof)) == (Outcome.CONFIRMED, 1, True)
    act(world, "cut n1 | n2 n3; update n3 list")
    wait_until(world, lambda: world.conditions.outcomes[1] == ACKNOWLEDGED)
    assert not voter.confirms(read_for(world, "n2").proof)


def test_a_read_that_its_caller_cannot_confirm_is_repeated_with_a_quorum(monkeypatch):
    world = play(f"{SITE}; at 1s update n1 list; at 2s read-many n2 list", 1.5)
    proofs = []
    monkeypatch.setattr(world.hosts["n2"].engine.conditions, "confirms", proofs.append)
    assert (finish(world, 3.0), len(proofs)) == ([ACKNOWLEDGED] * 2, 1)


def test_one_voter_of_five_confirms_no_read():
    world = play("cluster 5 declared=on; at 1s update n1 list", 1.5)
    assert read_for(world, "n2").outcome is not Outcome.CONFIRMED


def test_a_read_of_a_key_that_only_the_wall_clock_has_expired_waits_although_its_caller_could_confirm_it():
    world = play(f"{SITE}; at 1s create n1 brief; at 2s skew n1 +1s; at 2s skew n2 +1s; at 2s skew n3 +1s", 4.5)
    assert read_for(world, "n2", "brief").outcome is Outcome.UNDECIDED


def test_a_write_goes_only_to_a_quorum_until_one_of_those_voters_is_slow():
    world = play(f"{SITE}; at 1s update n1 list; at 1500ms update n1 list", 1.5)
    asked = wait_for_held_group(world)
    world.run_until(1.6)
    positions = {name: world.hosts[name].store.promise.held.position for name in ("n2", "n3")}
    assert positions.pop(asked) > max(positions.values())
    act(world, f"pause {asked}; update n1 list")
    world.run_until(1.7)
    assert world.conditions.outcomes == [ACKNOWLEDGED] * 3
