"""A cluster that runs the manual's workloads for weeks, with ever new names, needs no more memory, disk or time.

The rates, the gossip and the caches are scaled down with the limits. The tombstones of one day would fill a node.
"""

import gc
import sys
from collections import Counter, deque
from types import FunctionType, ModuleType

import pytest

from gossip_grpc.common.rate_limit import RateLimit
from gossip_grpc.common.request_ids import format_request_id
from gossip_grpc.core import broadcast
from gossip_grpc.core.conditions import lock_decider
from gossip_grpc.core.conditions.changes import Change, Outcome
from gossip_grpc.core.conditions.locks import Hold, LockAction, LockRequest
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.node.discovery import catalog
from tests.core.conditions.scenarios import act, decide, wait_until

HOUR, DAY = 3_600, 86_400
MAX_DATA_BYTES = 256 << 10


class Shop:
    """Three nodes with disks, and the applications that use them once in each `step` of seconds."""

    def __init__(self, profile, step, seconds):
        self.step, self.session_ttl = step, 3 * step * 1_000
        options = (
            f"profile={profile} declared=on interval={step // 6}s heartbeat=1h reap={35 * 24}h room={MAX_DATA_BYTES}"
        )
        retention = f"retention={(35 if profile == 'wan' else 1) * 24}h"
        text = f"cluster 3 {options} {retention}\nat 1s renew n1 first 1s\nend {2 * seconds}s"
        self.world = Simulation(parse(text), 1)
        self.names = ["n1", "n2", "n3"]
        self.sessions, self.logged_out = deque(), deque(maxlen=20)
        self.number = 0
        for host in self.world.hosts.values():
            host.save_store()
        self.world.run_until(self.step)

    def write(self, offset, method, *args, **options):
        host = self.world.hosts[self.names[(self.number + offset) % len(self.names)]]
        result = getattr(host.engine.writes, method)(*args, host.monotonic_time(self.world.now), **options)
        self.world.pump(host)
        return result

    def lock(self, action):
        request = LockRequest(f"order/{self.number}", action, Hold(0, 15_000, f"holder-{self.number}"))
        member = self.world.hosts["n1"].engine.conditions.order.select_member()
        decision = decide(self.world, member, Change([], [], [], locks=(request,)), 30.0)
        wait_until(self.world, lambda: decision.outcome is Outcome.CONFIRMED, 30.0)
        assert decision.conflict is None

    def run_workloads(self):
        self.number = number = self.number + 1
        self.lock(LockAction.ACQUIRE)
        self.lock(LockAction.RELEASE)
        self.use_sessions()
        self.write(0, "put", f"cart/{number}", "x" * 100)
        self.write(1, "delete", f"cart/{number - 1}")
        self.write(0, "set_add", "online", [f"user/{number}"])
        self.write(1, "set_remove", "online", [f"user/{number - 1}"])
        self.write(0, "add", f"job/{number}", 1, request_id=format_request_id(f"{number:032}", 5))
        self.write(1, "add", "orders", 1, request_id=f"order-{number}")
        self.write(1, "delete_counter", f"job/{number - 1}")
        self.write(0, "limit", f"visitor/{number}", RateLimit(10, 60_000), 1)
        self.write(0, "publish", "orders", "payload", "")
        here, there = (self.names[(number + offset) % len(self.names)] for offset in (0, 1))
        act(self.world, f"renew {here} pod{number} 1h; deregister {there} pod{number - 1}")
        self.world.run_until(self.world.now + self.step)

    def use_sessions(self):
        """A session slides for five steps. Every other one ends with a logout, which races with a request."""
        for key in self.sessions:
            assert self.write(1, "touch", key, self.session_ttl)
        self.sessions.append(f"session/{self.number}")
        self.write(0, "put", self.sessions[-1], "ann", ttl=self.session_ttl)
        if len(self.sessions) > 5:
            key = self.sessions.popleft()
            if self.number % 2:
                assert self.write(0, "delete", key)
                self.logged_out.append(key)
                self.write(1, "touch", key, 2 * self.session_ttl)

    def run_until(self, seconds):
        while self.world.now < seconds:
            self.run_workloads()
            stores = [self.world.hosts[name].store for name in self.names]
            assert not [key for key in self.logged_out for store in stores if store.registers.get(key)]
            self.world.services.events.clear()

    def measure(self):
        """The bytes of a node's objects, the rows of its disk, and the function calls of the workloads' writes."""
        calls, host = Counter(), self.world.hosts["n1"]
        write = self.write

        def count_write(*args, **options):
            sys.setprofile(lambda _frame, event, _arg: calls.update([event]))
            try:
                return write(*args, **options)
            finally:
                sys.setprofile(None)

        self.write = count_write
        for _ in range(6):
            self.run_workloads()
        del self.write
        registry = self.world.services.registries["n1"]
        memory = measure_objects([host.engine, registry.state], [self.world, host, registry])
        return {"memory": memory, "disk": len(host.store.snapshot()().stored), "calls": calls["call"]}


def measure_objects(roots, excluded):
    seen, pending, size = set(map(id, excluded)), list(roots), 0
    while pending:
        one = pending.pop()
        if id(one) not in seen and not isinstance(one, type | ModuleType | FunctionType):
            seen.add(id(one))
            size += sys.getsizeof(one)
            pending += gc.get_referents(one)
    return size


@pytest.mark.no_cover
@pytest.mark.parametrize(
    ("profile", "step", "period"),
    [
        ("lan", 120, 360),
        pytest.param("lan", HOUR // 3, DAY, marks=pytest.mark.soak),
        pytest.param("wan", HOUR // 3, DAY, marks=pytest.mark.soak),
    ],
)
def test_forty_periods_of_steady_use_leave_nothing_behind(profile, step, period, monkeypatch, record_property):
    monkeypatch.setattr(broadcast, "MAX_RECENT_RECORDS", 50)
    monkeypatch.setattr(catalog, "MAX_RECENT_CHANGES", 10)
    monkeypatch.setattr(lock_decider, "MAX_PAST_HOLDERS", 10)
    shop, samples = Shop(profile, step, 40 * period), {}
    for number in range(1, 41):
        if number == 11:
            act(shop.world, "crash n3 disk")
            shop.names.remove("n3")
        elif number == 19:
            act(shop.world, "restart n3")
        elif number == 20:
            shop.names.append("n3")
        shop.run_until(number * period)
        if number % 5 == 0:
            samples[number] = shop.measure()
            record_property(f"period {number}", samples[number])
        for host in shop.world.live_hosts():
            assert host.store.usage.memory_bytes < MAX_DATA_BYTES
    for number in 30, 35, 40:
        assert all(samples[number][name] < 1.15 * samples[10][name] for name in samples[10]), samples
    assert shop.world.failures == []
    assert {host.store.counters.value("orders") for host in shop.world.live_hosts()} == {shop.number}
