"""The guarantees hold for applications under generated faults. `-s` prints the faults of a seed."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event

import pytest

from gossip_grpc.core.copies.waits import Durability
from gossip_grpc.node.copies.requests import CopyRequests
from tests.support.nodes import wait_until
from tests.support.ports import free_ports
from tests.support.settling import is_settled
from tests.virtual.scheduler import Host, scheduler
from tests.virtual.workload.machines import Faults, Machine
from tests.virtual.workload.programs import AsyncService, BlockingService, History, Writer

pytestmark = pytest.mark.timings(range(3))

FAULTS = ("stop", "crash", "stall", "slow_disk", "cut_from_peers", "cut_from_clients", "cut_from_all")

DURATIONS = (0.2, 2, 6, 20)
"""Seconds of a fault: unnoticed, noticed by the peers, beyond a call's timeout, and beyond a keepalive."""

RECOVERY_SECONDS = 45
"""Longer than the grace period of an instance."""


class Deployment:
    """Three nodes, two writers and two services, which all run when the constructor returns."""

    def __init__(self, stack, folder, instance_address="192.0.2.1"):
        seeds, self.history, self._hosts = tuple(free_ports(3)), History(), []
        self.machines = [Machine(f"n{number}", folder, address, seeds) for number, address in enumerate(seeds)]
        for machine in self.machines:
            machine.start()
            stack.callback(machine.stop)
        wait_until(self._is_settled)
        self.services = [
            BlockingService("blocking", instance_address, 1, self.history),
            AsyncService("async", instance_address, 2, self.history),
        ]
        self._stoppers = [self._start_program(stack, service) for service in self.services]
        wait_until(lambda: all(one.is_subscribed and one.lists and one.lists[-1][1] == [1, 2] for one in self.services))
        self.started_at, self._writers = time.monotonic(), stack.enter_context(ExitStack())
        for name in "ab":
            self._start_program(self._writers, Writer(name, self.machines, self.history))
        self._faults, self._kinds = Faults(self.machines, self._hosts), set()

    def _start_program(self, stack, program):
        """Return a function that stops the program, and raises its failure."""
        own, stopping = stack.enter_context(ExitStack()), Event()
        self._hosts.append(Host(program.name))
        with scheduler.use_host(self._hosts[-1]):
            addresses = [machine.address for machine in self.machines]
            own.callback(own.enter_context(ThreadPoolExecutor()).submit(program.run, addresses, stopping).result)
        own.callback(stopping.set)
        return own.close

    def _is_settled(self):
        return is_settled([machine.node.status() for machine in self.machines])

    def inject(self, kind, machine, seconds):
        print(f"{time.monotonic():.3f}: {kind} {machine.name} for {seconds:.1f} s")  # noqa: T201
        self._kinds.add(kind)
        getattr(self._faults, kind)(machine, seconds)

    def overload(self, longest_stall, until):
        """Keep stalling all nodes and clients at random, as a machine does that has far too few cores."""
        if scheduler.now < until:
            for host in [*self._hosts, *(machine.host for machine in self.machines)]:
                if host.stalled_until < scheduler.now - 0.1 and random.random() < 0.3:
                    host.stalled_until = scheduler.now + random.uniform(0, longest_stall)
            scheduler.call_later(0.1, self.overload, longest_stall, until)

    def restart_all(self, choices):
        for machine in choices.sample(self.machines, len(self.machines)):
            time.sleep(choices.uniform(0, 3))
            self.inject("stop", machine, choices.uniform(0, 3))
        time.sleep(3)

    def list_incomplete_lists(self):
        lists = [(one.name, at, ports) for one in self.services for at, ports in one.lists if at > self.started_at]
        return [(name, at, ports) for name, at, ports in lists if ports != [1, 2]]

    def check_recovery(self):
        """Stop the writers, and check that everything converges. Then stop one service, which must vanish."""
        confirmed = self.history.batches.confirmed
        count = len(confirmed)
        check_eventually(lambda: self._check_progress(count))
        self._writers.close()
        check_eventually(self._check_data)
        check_eventually(lambda: self._check_instances(self.services))
        self._stoppers[ended := random.randrange(2)]()
        check_eventually(lambda: self._check_instances([self.services[1 - ended]]))

    def _check_progress(self, count):
        assert len(self.history.batches.confirmed) > count

    def _check_data(self):
        def list_kept(writes, *losing_faults):
            return writes.acknowledged if self._kinds.isdisjoint({"lose_disk", *losing_faults}) else {*writes.confirmed}

        assert self._is_settled()
        node, history = self.machines[0].node, self.history
        values = {entry.key: entry.value for entry in node.kv.list()}
        batches = {value for key, value in values.items() if key.startswith("left/")}
        assert list_kept(history.batches) <= batches
        assert not batches & history.batches.rejected
        assert not [name for name in list_kept(history.deletes) if f"draft/{name}" in values]
        increments = history.increments
        assert len(list_kept(increments)) <= node.counter.get("orders")
        assert node.counter.get("orders") <= len(increments.acknowledged | increments.unknown)
        for service in self.services:
            assert (dict(service.mirror), bool(service.mirror.problem)) == (values, False), service.name
            assert service.has_gap or not list_kept(history.events, "crash") - service.events.keys(), service.name
            assert not history.events.rejected & service.events.keys()

    def _check_instances(self, running):
        ports = [service.port for service in running]
        assert [service.lists[-1][1] for service in running] == [ports] * len(running)
        for machine in self.machines:
            assert sorted(instance.port for instance in machine.node.resolve("web")) == ports


def check_eventually(check):
    deadline = time.monotonic() + RECOVERY_SECONDS
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(1)


def test_applications_keep_their_guarantees_through_any_sequence_of_faults(tmp_path):
    choices = random.Random()
    # A write with one copy survives the loss of only one disk.
    kinds = choices.sample([*FAULTS, *FAULTS, "lose_disk"], 6)
    with ExitStack() as stack:
        deployment = Deployment(stack, tmp_path)
        for kind in kinds:
            time.sleep(choices.uniform(0, 3))
            seconds = choices.choice(DURATIONS) * choices.uniform(0.7, 1.3)
            deployment.inject(kind, choices.choice(deployment.machines), seconds)
        deployment.check_recovery()


@pytest.mark.parametrize("address", ["192.0.2.1", "127.0.0.1"], ids=["remote", "local"])
def test_a_rolling_restart_with_slow_disks_fails_no_call_and_hides_no_instance_or_event(tmp_path, address):
    choices = random.Random()
    with ExitStack() as stack:
        deployment = Deployment(stack, tmp_path, address)
        for machine in deployment.machines:
            machine.host.commit_seconds = choices.uniform(0, 0.2)
        deployment.restart_all(choices)
        assert deployment.list_incomplete_lists() == []
        deployment.check_recovery()
        assert deployment.history.errors == []
        assert all(service.events.keys() == deployment.history.events.acknowledged for service in deployment.services)


def test_an_overloaded_rolling_restart_hides_no_instance_of_another_machine(tmp_path):
    """An instance on its node's machine has only a second to move, so a stall of its client can hide that one."""
    with ExitStack() as stack:
        deployment = Deployment(stack, tmp_path)
        deployment.overload(longest_stall=2, until=scheduler.now + 40)
        deployment.restart_all(random.Random())
        assert deployment.list_incomplete_lists() == []
        deployment.check_recovery()


@pytest.mark.timings(range(1))
def test_the_workload_finds_a_copy_that_was_never_made(tmp_path, monkeypatch):
    async def confirm_without_asking(*_):
        return Durability.DISK

    def cut_off_each_node():
        with ExitStack() as stack:
            deployment = Deployment(stack, tmp_path)
            for machine in deployment.machines * 4:  # the writers may not wait for a copy during the first cuts
                deployment.inject("cut_from_peers", machine, 4)

    monkeypatch.setattr(CopyRequests, "ask_for_copy", confirm_without_asking)
    with pytest.raises(AssertionError, match="lacks"):
        cut_off_each_node()
