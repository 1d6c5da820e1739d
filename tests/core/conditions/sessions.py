"""Calls for owners and their keys at the deciding member of a simulated site."""

from gossip_grpc.core.conditions.changes import Change
from gossip_grpc.core.conditions.locks import Hold, LockAction, list_holds
from gossip_grpc.core.conditions.owners import OWNER, Terms, encode_terms
from gossip_grpc.core.conditions.steps import KeyStep
from tests.core.conditions.scenarios import decide, request_lock


def call_owner(world, action, name="me", ttl=60_000, terms=None, **options):
    hold = Hold(0, ttl, OWNER, value=encode_terms(terms or Terms()))
    return request_lock(world, action, hold, name=name, **options)


def create(world, name="me", ttl=60_000, **terms):
    return call_owner(world, LockAction.ACQUIRE, name, ttl, Terms(**terms))


def destroy(world, name="me", **options):
    return call_owner(world, LockAction.RELEASE, name, **options)


def run(world, *steps, node="n1", settles=True):
    decision = decide(world, node, Change([], [], [], steps=steps))
    world.run_until(world.now + 0.1 * settles)
    return decision


def lock(world, key="key", owner="me", **options):
    return run(world, KeyStep("lock", key, "held", owner=owner), **options)


def read(world, key="key", **options):
    [state] = run(world, KeyStep("get-or-empty", key), **options).results
    return state


def list_holders(world, name, node="n1"):
    return [hold.holder for hold in list_holds(world.hosts[node].store, name, world.now)]
