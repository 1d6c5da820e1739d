"""The budget for calls follows the memory limit, and no client or use can take the room of another."""

import asyncio

import pytest

from gossip_grpc.errors import LimitError
from gossip_grpc.node import memory_budget
from gossip_grpc.node.memory_budget import Charge, MemoryBudget, Use, divide_memory, open_account
from gossip_grpc.node.server.fairness.bodies import BodyQueue
from gossip_grpc.node.server.fairness.clients import WAIT_BYTES
from gossip_grpc.node.server.transport.buffers import CONNECTION_BYTES, count_connections
from gossip_grpc.node.web.connection_limits import MAX_CONNECTIONS, find_connection_limits

MIB = 1 << 20


class Limits:
    smallest, used = 512 * MIB, 80 * MIB

    def measure_tightest(self):
        return self.used, self.smallest


@pytest.fixture
def budget(monkeypatch):
    monkeypatch.setattr(memory_budget, "MemoryLimits", Limits)
    return MemoryBudget()


def open_charge(budget, use, owner=None):
    return Charge(budget, use, (open_account(), open_account(), owner or open_account()))


def take_all(charge, size=10_000):
    while charge.has_share(size):
        charge.add_bytes(size)
    return charge.size


@pytest.mark.parametrize(
    ("limit", "setting", "data", "calls"),
    [(128, 0, 64, 16), (256, 0, 128, 48), (256, 20, 20, 156), (256, 999, 999, 32)],
)
def test_calls_get_what_the_node_and_its_data_leave(limit, setting, data, calls):
    assert divide_memory(limit * MIB, setting * MIB) == (limit * MIB, data * MIB, calls * MIB)


@pytest.mark.parametrize("order", [list(Use), list(reversed(Use))], ids=["short first", "lasting first"])
def test_many_clients_of_all_uses_stay_within_the_budget_and_deletes_still_have_room(budget, order):
    for use in order:
        if use is not Use.ESSENTIAL_CALLS:
            for _ in range(100):
                take_all(open_charge(budget, use))
    assert take_all(open_charge(budget, Use.ESSENTIAL_CALLS)) > budget.capacity / 40
    for _ in range(100):
        take_all(open_charge(budget, Use.ESSENTIAL_CALLS))
    assert 0.75 * budget.capacity < budget.used <= budget.capacity


@pytest.mark.parametrize("use", [Use.CALLS, Use.BODIES, Use.WAITS])
def test_neither_a_client_nor_all_names_of_its_token_take_the_last_room(budget, use):
    owner = open_account()
    first, second = (take_all(open_charge(budget, use, owner)) for _ in range(2))
    assert first > second > 0
    for _ in range(100):
        take_all(open_charge(budget, use, owner))
    assert take_all(open_charge(budget, use)) > MIB


def test_the_budget_and_the_caches_shrink_when_the_data_takes_more_than_its_estimate(budget):
    fractions = []
    budget.caches.append(fractions.append)
    capacities = []
    for budget.limits.used in 80 * MIB, 400 * MIB, 500 * MIB:
        budget.measure(0.0)
        capacities.append(budget.capacity // MIB)
    assert capacities == [176, 86, 64]
    assert fractions == sorted(set(fractions), reverse=True)


def test_the_limits_of_the_manual_hold_at_the_memory_that_it_recommends(budget, monkeypatch):
    monkeypatch.setattr("gossip_grpc.node.web.connection_limits.current_file_limit", lambda: 20_000)
    budget.add_bytes(Use.WAITS, 1_000 * CONNECTION_BYTES)
    assert sum(take_all(open_charge(budget, Use.WAITS), WAIT_BYTES) for _ in range(10)) >= 1_000 * 5 * WAIT_BYTES
    assert find_connection_limits(divide_memory(1_600_000_000)).connections == MAX_CONNECTIONS
    assert count_connections(divide_memory(1_600_000_000)) >= 10_000


async def test_a_lone_body_may_exceed_the_budget_but_not_the_free_memory(budget):
    queue, lone, second = BodyQueue(budget), open_charge(budget, Use.BODIES), open_charge(budget, Use.BODIES)
    with pytest.raises(LimitError, match="needs 450 MiB of memory, and the node's memory limit leaves 406 MiB"):
        await queue.admit(lone, 450 * MIB, print)
    await queue.admit(lone, 300 * MIB, print)
    waiting = asyncio.create_task(queue.admit(second, MIB, lambda: None))
    await queue.admit(open_charge(budget, Use.ESSENTIAL_BODIES), MIB, print)
    await asyncio.sleep(0)
    assert (len(queue), second.size) == (1, 0)
    queue.resize(lone, 0)
    await waiting
    assert (len(queue), second.size) == (0, MIB)
