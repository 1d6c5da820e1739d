"""Concurrent writes are ordered by wall time where that is fair and safe, and by count otherwise."""

import random

import pytest

from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.model.lamport import MAX_SESSION_ADVANCE, SESSION_SKEW_ALLOWANCE, TICKS_PER_SECOND, LamportClock
from gossip_grpc.core.model.records import Kind, Member, Origin, Record
from gossip_grpc.errors import LocalError
from gossip_grpc.lab.sim.host import START_UNIX_TIME
from tests.core.test_sync_state import Cluster

HYBRID, OLD = True, False
NOW = int(START_UNIX_TIME * TICKS_PER_SECOND)
YEAR = 365 * 86_400


def start_engine(is_hybrid: bool = HYBRID) -> Engine:
    engine = Engine(
        Origin("a", 1), Member(0, "a:1", has_hybrid_clock=is_hybrid), EngineSettings(), random.Random(1), 0.0
    )
    engine.store.wall_offset = START_UNIX_TIME
    return engine


def announce(engine: Engine, incarnation: int, is_hybrid: bool, *, left: bool = False) -> None:
    member = Member(incarnation, "b:1", has_hybrid_clock=is_hybrid, left=left)
    record = Record(Kind.MEMBER, "b", Origin("b", 1), incarnation, incarnation, member)
    engine.on_push(record.origin, "b:1", [record], None, 0.0)


def values_of(cluster: Cluster, key: str) -> set[object]:
    cluster.run_until(90)
    assert not cluster.failures
    return {record.content if (record := host.store.registers.get(key)) else None for host in cluster.live_hosts()}


@pytest.mark.parametrize(("clock", "winner"), [("hybrid", "off"), ("logical", "on")])
def test_the_later_write_wins_over_a_busier_node_unless_the_clock_is_logical(clock: str, winner: str) -> None:
    lines = "at 1s cut n1 | n2 n3", "at 2s n1 fill other/ 200", "at 3s n1 put flag on", "at 3010ms n2 put flag off"
    cluster = Cluster(f"cluster 3 clock={clock}", *lines, "at 5s heal")
    assert values_of(cluster, "flag") == {winner}


def test_only_the_winning_node_counts_a_discarded_write_and_only_if_it_was_concurrent() -> None:
    ordered = "at 1s n1 put flag first", "at 2s n2 put flag second", "at 3s cut n1 | n2 n3"
    concurrent = "at 4s n1 put flag on", "at 5s n2 put flag off", "at 6s n1 put same 1", "at 7s n2 put same 1"
    cluster = Cluster("cluster 3", *ordered, *concurrent, "at 8s n1 delete gone", "at 9s heal")
    assert values_of(cluster, "flag") == {"off"}
    assert [cluster.engine(name).stats.writes_discarded for name in ("n1", "n2", "n3")] == [0, 1, 0]


def test_a_discarded_write_is_also_counted_if_it_arrives_as_superseded() -> None:
    store = start_engine().store
    store.write(Kind.REGISTER, "flag", "off", 0.0)
    store.merge_superseded([Record(Kind.REGISTER, "flag", Origin("b", 1), 1, 5, "on")], 0.0)
    assert store.discarded_writes == 1


def test_writes_carry_wall_time_only_while_every_member_has_a_hybrid_clock() -> None:
    engine = start_engine()
    announce(engine, 1, OLD)
    assert engine.writes.put("key", "1", 1.0).clock < 10
    announce(engine, 2, OLD, left=True)  # it may be restarting
    assert engine.writes.put("key", "2", 2.0).clock < 10
    announce(engine, 3, HYBRID)
    assert engine.writes.put("key", "3", 3.0).clock == NOW + 3 * TICKS_PER_SECOND
    announce(engine, 4, OLD)  # a rollback
    assert engine.writes.put("key", "4", 4.0).clock == NOW + 3 * TICKS_PER_SECOND + 1
    assert not engine.write_order.is_by_time


def test_an_older_member_counts_until_it_is_forgotten_with_a_majority() -> None:
    engine = start_engine()
    announce(engine, 1, OLD)
    engine.store.forget(Kind.MEMBER, "b")
    engine.write_order.update_members(["b"], missing=["b"])
    assert not engine.write_order.is_by_time
    engine.write_order.update_members([], missing=[])
    assert engine.write_order.is_by_time


def test_a_wrong_wall_clock_is_not_used_until_it_agrees_again_or_is_set() -> None:
    engine = start_engine()
    order = engine.write_order
    for offsets, was_set, is_used in [
        ([0.0, YEAR], False, True),
        ([-YEAR, -YEAR, 0.0], False, False),
        ([], False, False),
        ([9.0], False, True),
        ([11.0], False, False),
        ([], True, True),
    ]:
        order.compare_clocks(offsets, was_set=was_set)
        assert order.is_by_time is is_used


def test_a_node_that_joins_with_its_clock_a_year_ahead_pulls_no_clock_along() -> None:
    start = "at 1s crash n3", f"at 2s skew n3 +{YEAR}s", "at 3s restart n3"
    cluster = Cluster("cluster 3", *start, "at 6s n3 put flag on", "at 8s n1 put other 1")
    assert values_of(cluster, "flag") == {"on"}
    assert [cluster.engine(name).write_order.is_by_time for name in ("n1", "n2", "n3")] == [True, True, False]


def test_after_a_clock_was_a_year_ahead_keys_can_be_overwritten_and_every_node_knows() -> None:
    wrong = f"at 1s skew n3 +{YEAR}s", "at 2s n3 put flag on", f"at 3s skew n3 -{YEAR}s"
    cluster = Cluster("cluster 3", *wrong, "at 4s n1 put flag off")
    assert values_of(cluster, "flag") == {"off"}
    for name in ("n1", "n2", "n3"):
        order = cluster.engine(name).write_order
        assert (order.is_by_time, order.clock_lead) == (False, pytest.approx(YEAR, abs=100))


def test_a_session_may_bring_any_clock_up_to_wall_time_but_little_more() -> None:
    clock = LamportClock(5)
    limit = NOW + int(SESSION_SKEW_ALLOWANCE * TICKS_PER_SECOND) + MAX_SESSION_ADVANCE
    for time in (2**31, NOW, limit):
        clock.witness_session(time, START_UNIX_TIME)
    for wrong_wall_time in (limit + 1, NOW + YEAR * TICKS_PER_SECOND):
        clock.witness_session(wrong_wall_time, START_UNIX_TIME)
    with pytest.raises(LocalError):
        clock.witness_session(2**53, START_UNIX_TIME)
    assert clock.time == limit
