"""A client counts a hold's time from its request, because the response may arrive long after that time has begun."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from gossip_grpc.client import lock_renewals, lock_steps
from gossip_grpc.client.lock_renewals import Renewals
from gossip_grpc.client.lock_steps import HoldState

TTL, RESPONSE_DELAY = 30.0, 8.0


@pytest.fixture
def clock(monkeypatch):
    found = SimpleNamespace(now=100.0)
    for module in lock_steps, lock_renewals:
        monkeypatch.setattr(module, "seconds_since_boot", lambda: found.now)
    return found


def respond_late(steps, clock, response):
    """Run some steps, whose calls the node serves at once, and whose responses are delayed."""
    with suppress(StopIteration):
        step = next(steps)
        while True:
            if isinstance(step, list):
                for nested in step:
                    respond_late(nested, clock, response)
            elif not isinstance(step, float):
                clock.now += RESPONSE_DELAY
            step = steps.send(response)


def acquire(name, clock):
    state = HoldState(name, TTL, "", wait=0, timeout=TTL)
    state.begin_wait()
    waiter = SimpleNamespace(must_try_first=True)
    respond_late(state.acquire(waiter, print), clock, (SimpleNamespace(token=1, place=0), 0.0))
    return state


def test_a_late_grant_leaves_less_time(clock):
    assert 0 < acquire("job", clock).seconds_left < TTL - RESPONSE_DELAY


@pytest.mark.parametrize("count", [1, 2])
def test_a_late_renewal_leaves_less_time(clock, count):
    renewals, began_at = Renewals(TTL), clock.now
    for number in range(count):
        clock.now = began_at
        renewals.watch_hold(acquire(f"job{number}", clock), pytest.fail)
    clock.now = sent_at = began_at + TTL / 2
    respond_late(renewals.renew_when_due(), clock, ())
    assert [began_at + TTL < state.deadline <= sent_at + TTL for state in renewals.holds] == [True] * count
