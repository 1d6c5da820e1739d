"""Voters during an upgrade or a rollback."""

import pytest

from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.lab.sim.host import SimulatedHost
from tests.core.conditions.scenarios import (
    DECLARED,
    DISKS,
    act,
    creation,
    decide,
    describe_problems,
    play,
    reject,
    wait_until,
)


def test_a_voter_that_awaits_its_upgrade_is_not_taken_for_a_lost_disk(monkeypatch):
    def announce_old_mode(host):
        member = member_record(host)
        return member._replace(version=member.version.replace("+strict+groups", "")) if host.name == "n3" else member

    member_record = SimulatedHost.member_record
    monkeypatch.setattr(SimulatedHost, "member_record", announce_old_mode)
    world = play(DECLARED, 3.0)
    host = world.hosts["n1"]
    for text in (str(reject(world, "n1")), describe_problems(world, "n1")):
        assert "have not been upgraded yet: n3." in text
        assert "forget" not in text
    assert host.engine.list_blocking_members() == []
    with pytest.raises(LocalError) as raised:
        host.engine.forget_member("n3", host.monotonic_time(world.now))
    assert raised.value.reason is Reason.MEMBER_ALIVE

    act(world, "crash n3")
    world.run_until(15.0)
    assert "lack the disks of n3" in str(reject(world, "n1"))
    assert host.engine.list_blocking_members() == ["n3"]


def test_a_stopping_voter_first_stores_the_group_that_a_rollback_would_ignore():
    world = play(f"{DECLARED}; {DISKS}; at 1900ms update n1 list; at 2s disk n1 500ms; at 2s disk n3 500ms", 2.0)
    (record,) = decide(world, "n1", creation("name")).records
    wait_until(world, lambda: world.hosts["n2"].store.promise.held.records)
    assert world.hosts["n2"].engine.conditions.holds_up_leave()
    act(world, "leave n2 disk")
    wait_until(world, lambda: not world.hosts["n2"].up)
    assert world.hosts["n2"].disk.has_record(record.dot)


def test_groups_leave_the_next_generation_to_a_rollback(monkeypatch):
    world = play(f"{DECLARED}; at 1900ms remove n1 absent", 1.0)
    store = world.hosts["n1"].store
    monkeypatch.setattr(type(store), "unix_milliseconds", lambda *_: store.origin.generation + 1)
    world.run_until(2.0)
    (record,) = decide(world, "n1", creation("name")).records
    assert record.origin.generation > store.origin.generation + 1
