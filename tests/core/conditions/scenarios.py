"""Helpers that play short scenarios of conditional writes in the simulator."""

import pytest

from gossip_grpc.core.conditions.changes import Change, Decision
from gossip_grpc.core.conditions.locks import Hold, LockAction, LockRequest
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LocalError
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.node.server.diagnostics.absent import list_voter_problems
from gossip_grpc.node.server.diagnostics.conditions import list_condition_problems, list_voter_advice

A, B = Origin("a", 1), Origin("b", 1)
DECLARED = "cluster 3 declared=on"
DISKS = "; ".join(f"at 0s disk n{number} 2ms" for number in (1, 2, 3))
SITE = f"{DECLARED}; {DISKS}"


def play(text, until):
    """Run a scenario, whose lines may also end with a semicolon."""
    world = Simulation(parse(text.replace(";", "\n")), 1)
    world.run_until(until)
    return world


def finish(world, until):
    """Return the outcomes of the calls in their order, after checking that they agree with the data."""
    world.run_until(until)
    assert world.has_converged()
    assert [*world.failures, *world.conditions.find_violations()] == []
    return world.conditions.outcomes


def deciding_members(world):
    return {host.engine.conditions.order.select_member() for host in world.live_hosts()}


def list_voters(world, name="n1"):
    voters = world.hosts[name].store.promise.voters
    assert not voters.former
    return [origin.node_id for origin in voters.current]


def wait_for_change_of_voters(world, name):
    wait_until(world, lambda: world.hosts[name].store.promise.voters.former)


def wait_for_held_group(world, names=("n2", "n3")):
    """Return the first of these voters that holds a group's records. The member asks only a quorum."""
    wait_until(world, lambda: any(world.hosts[name].store.promise.held.records for name in names))
    return next(name for name in names if world.hosts[name].store.promise.held.records)


def list_warnings(world):
    return [notice.event for _, _, notice in world.notices]


def decide(world, name, change, seconds=5.0, client=""):
    host = world.hosts[name]
    now = host.monotonic_time(world.now)
    decision = Decision(change, now, now + seconds, client)
    try:
        host.engine.decide(decision, now)
    finally:
        world.pump(host)
    return decision


def request_lock(world, action, hold, *, name="job", node="n1", settles=True, **options):
    """Make a call for a lock at the deciding member. If it `settles`, wait for a group."""
    change = Change([], [], [], locks=(LockRequest(name, action, hold, **options),))
    decision = decide(world, node, change, 5.0 + change.wait)
    world.run_until(world.now + 0.1 * settles)
    return decision


def acquire(world, holder, *, ttl=9_000, limit=1, **options):
    return request_lock(world, LockAction.ACQUIRE, Hold(0, ttl, holder, limit=limit), **options)


def release(world, granted):
    return request_lock(world, LockAction.RELEASE, Hold(granted.hold.token), name=granted.change.lock.name)


def act(world, lines):
    """Carry out actions now."""
    for line in lines.split(";"):
        nodes = len(world.hosts) if "join" in line else 9
        world.apply(parse(f"cluster {nodes}\nat 0s {line}").actions[0]._replace(time=world.now))


def wait_until(world, condition, seconds=5.0):
    deadline = world.now + seconds
    while not condition():
        assert world.now < deadline
        world.run_until(world.now + 0.0005)


def creation(key):
    return Change([(key, None)], [PutEntry(key, "x")], [])


def describe_problems(world, name):
    host = world.hosts[name]
    return " ".join(
        [*list_voter_problems(host.engine), *list_condition_problems(host.engine, host.monotonic_time(world.now))]
    )


def describe_advice(world, name):
    return " ".join(list_voter_advice(world.hosts[name].engine))


def reject(world, name):
    """Return the error with which a node rejects a conditional write at once."""
    with pytest.raises(LocalError) as raised:
        decide(world, name, creation("rejected"))
    return raised.value


def update_now(world, name, seconds=6.0):
    act(world, f"update {name} list")
    world.run_until(world.now + seconds)
    return world.conditions.outcomes[-1]
