"""Measures detection time and false deaths for each kind of failure, on real hosts (network namespaces). Needs root.

| variable | default | meaning |
| --- | --- | --- |
| GOSSIP_BENCH_HOSTS | 18 | the number of hosts, from 3 to 240 |
| GOSSIP_BENCH_TLS | 0 | 1 gives the gossip-grpc nodes a cluster key |
| GOSSIP_BENCH_SYSTEMS | all | a comma-separated list of columns |
| GOSSIP_BENCH_PREVIOUS | none | a Python with an earlier release; adds the columns `previous` and `mixed` |
"""

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import replace
from itertools import permutations

from bench.peers import programs
from bench.peers.daemons import DaemonMember, daemon_command
from bench.peers.nodes import CONCURRENT_STARTS, Member
from bench.results import Benchmark, Measurement, repeated
from bench.simulated_failures import TIMEOUT, WARM_UP, simulate_failure
from tests.support.networks import Network

HOSTS = int(os.environ.get("GOSSIP_BENCH_HOSTS", "18"))

FAILURES = {
    "a silent host": ("silence", 1),
    "a hung process": ("hang", 1),
    "a third of the hosts silent": ("silence", HOSTS // 3),
    "half of the hosts silent": ("silence", HOSTS // 2),
    "a killed process": ("kill", 1),
}

SETTLE_SECONDS = max(10.0, 0.4 * HOSTS)
TRIAL_SECONDS = 45.0

Commands = Sequence[Sequence[str]]
"""The programs of a cluster, which its hosts run in turn."""


class HostCluster:
    """One node on each host of a network."""

    def __init__(self, network: Network, commands: Commands) -> None:
        self.network = network
        hosts = [network.add() for _ in range(HOSTS)]
        kind = DaemonMember if "gossip_grpc" in commands[0] else Member
        self.hosts = {kind(f"n{number}", host.peer_address): host for number, host in enumerate(hosts, 1)}
        self.members = list(self.hosts)
        self._commands = commands
        self._starts = asyncio.Semaphore(CONCURRENT_STARTS)

    async def start_member(self, member: Member) -> None:
        number = self.members.index(member)
        member.noticed.clear()
        async with self._starts:
            command = [*self.hosts[member].command(), *self._commands[number % len(self._commands)]]
            await member.start(command, [self.members[0].address] if number else [])

    async def drop_packets(self, members: Sequence[Member], inbound: int, outbound: int = 0) -> None:
        """Drop these percentages of the hosts' packets from now on."""
        rules = "table inet loss { }\ndelete table inet loss\n"
        for hook, percent in (("input", inbound), ("output", outbound)):
            rule = f"numgen random mod 100 <= {percent - 1} drop;" if percent else ""
            rules += f"table inet loss {{ chain {hook} {{ type filter hook {hook} priority 0; {rule} }}\n}}\n"
        await asyncio.gather(*(asyncio.to_thread(self.hosts[member].filter, rules) for member in members))

    async def interrupt_network(self, members: Sequence[Member], milliseconds: int) -> None:
        """Silence hosts briefly. The kernel ends the outage, so that a busy machine cannot prolong it."""
        rules = f"""table inet outage {{
            set down {{ type inet_proto; flags timeout; elements = {{ tcp timeout {milliseconds}ms }}; }}
            chain input {{ type filter hook input priority 0; meta l4proto @down drop; }}
            chain output {{ type filter hook output priority 0; meta l4proto @down drop; }}
        }}"""
        await asyncio.gather(*(asyncio.to_thread(self.hosts[member].filter, rules) for member in members))

    async def wait_for_views(self, word: str, observers: Sequence[Member], targets: Sequence[Member]) -> float:
        """The time at which the last observer reported the last target `up` or `dead`, or at which waiting ended."""
        end = time.monotonic() + TIMEOUT
        while time.monotonic() < end:
            await asyncio.sleep(0.5)
            views = [
                one.views.get(target.name, ("", 0.0)) for one in observers for target in targets if one is not target
            ]
            if all(latest == word for latest, _ in views):
                return max(at for _, at in views)
        print(f"  not all members were {word} within {TIMEOUT:g} s", file=sys.stderr)
        return end

    async def settle(self) -> None:
        await self.wait_for_views("up", self.members, self.members)
        await asyncio.sleep(SETTLE_SECONDS + random.random())

    async def time_failure(self, fault: str, victims: Sequence[Member]) -> float:
        """Seconds until all survivors report the victims dead. The victims then recover."""
        begun = time.monotonic()
        if fault == "silence":
            await self.drop_packets(victims, 100, 100)
        elif fault == "hang":
            victims[0].process.send_signal(signal.SIGSTOP)
        else:
            victims[0].send_kill()
        seconds = await self.wait_for_views("dead", self.all_except(victims), victims) - begun
        if fault == "silence":
            await self.drop_packets(victims, 0)
        elif fault == "hang":
            victims[0].process.send_signal(signal.SIGCONT)
        else:
            await victims[0].kill()
            await self.start_member(victims[0])
        await self.settle()
        return seconds

    def all_except(self, excluded: Sequence[Member]) -> list[Member]:
        return [member for member in self.members if member not in excluded]


def count_deaths(observers: Sequence[Member], targets: Sequence[Member], since: float) -> int:
    """The deaths of the targets, each as counted by the observer that has seen most of them."""
    seen = [[name for name, at in observer.deaths if at > since] for observer in observers]
    return sum(max(names.count(target.name) for names in seen) for target in targets)


@contextlib.asynccontextmanager
async def _start_cluster(commands: Commands, profile: str = "lan") -> AsyncIterator[HostCluster]:
    with Network() as network, tempfile.NamedTemporaryFile() as key:
        prefix = ["env", f"GOSSIP_PROFILE={profile}"]
        if os.environ.get("GOSSIP_BENCH_TLS") == "1":
            await asyncio.to_thread(
                subprocess.run, [sys.executable, "-m", "gossip_grpc", "key", "new"], stdout=key, check=True
            )
            prefix.append(f"GOSSIP_CLUSTER_KEY_FILE={key.name}")
        else:
            prefix.append("GOSSIP_INSECURE=on")
        cluster = HostCluster(network, [[*prefix, *command] for command in commands])
        try:
            await cluster.start_member(cluster.members[0])
            await asyncio.gather(*map(cluster.start_member, cluster.members[1:]))
            await cluster.wait_for_views("up", cluster.members, cluster.members)
            await asyncio.sleep(WARM_UP)
            yield cluster
        finally:
            await asyncio.gather(*(member.kill() for member in cluster.members if hasattr(member, "process")))


def _report(who: str, what: str, unit: str, values: Sequence[float]) -> Measurement:
    print(f"  {who}, {what}: {[round(value, 2) for value in values]}", file=sys.stderr, flush=True)
    return Measurement(what, unit, values, who=who)


async def _measure_detection(who: str, commands: Commands, runs: int) -> list[Measurement]:
    found, false_deaths, rng = [], 0, random.Random(0)
    async with _start_cluster(commands) as cluster:
        for what, (fault, count) in FAILURES.items():
            times = []
            for _ in range(runs):
                victims, begun = rng.sample(cluster.members[1:], count), time.monotonic()
                times.append(await cluster.time_failure(fault, victims))
                false_deaths += count_deaths(cluster.all_except(victims), cluster.all_except(victims), begun)
            found.append(_report(who, what, "s", times))
    return [*found, _report(who, "false deaths among the survivors", "", [false_deaths])]


async def _stall_process(member: Member, seconds: float, then_run: float) -> None:
    member.process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(seconds)
    member.process.send_signal(signal.SIGCONT)
    await asyncio.sleep(then_run)


async def _run_trials(cluster: HostCluster) -> AsyncIterator[tuple[str, Sequence[Member]]]:
    """Inject faults that kill no node. After each, yield its name and the members whose view counts."""
    members, last = cluster.members, cluster.members[-1]
    for seconds in (3.0, 3.95):
        for member in members[-6:]:
            await _stall_process(member, seconds, 2.1)
        yield f"stalls of {seconds:g} s", members
    for group in ([last], members[::3], members[::2]) * 2:
        await cluster.interrupt_network(group, 1500)
        await asyncio.sleep(6.7)
    yield "network outages of 1.5 s", members
    for _ in range(int(TRIAL_SECONDS)):
        await _stall_process(last, 0.99, 0.01)
    yield "a node that runs for 10 ms of each second", members[:-1]
    for number, member in enumerate(members[:-1]):  # each in turn, because most pairs of hosts have no link
        if number < TRIAL_SECONDS / 6:
            cluster.network.cut(cluster.hosts[last], cluster.hosts[member])
            await asyncio.sleep(10)
            cluster.network.heal()
    yield "one broken link", members
    for what, group, inbound, outbound in (
        ("5 % loss on all links", members, 5, 0),
        ("20 % loss on all links", members, 20, 0),
        ("60 % loss to one host", [last], 60, 0),
        ("60 % loss from one host", [last], 0, 60),
    ):
        await cluster.drop_packets(group, inbound, outbound)
        await asyncio.sleep(TRIAL_SECONDS)
        await cluster.drop_packets(group, 0)
        yield what, cluster.all_except(group) or members


async def _measure_accuracy(who: str, commands: Commands) -> list[Measurement]:
    found = []
    async with _start_cluster(commands) as cluster:
        begun = time.monotonic()
        async for what, observers in _run_trials(cluster):
            await cluster.settle()
            found.append(_report(who, what, "", [count_deaths(observers, cluster.members, begun)]))
            begun = time.monotonic()
    async with _start_cluster(commands, "wan") as cluster:
        begun = time.monotonic()
        for source, target in permutations(cluster.hosts.values(), 2):
            cluster.network.delay(source, target, 0.15, jitter=0.02)
        await cluster.drop_packets(cluster.members, 2)
        await asyncio.sleep(TRIAL_SECONDS)
        deaths = count_deaths(cluster.members, cluster.members, begun)
    return [*found, _report(who, "profile `wan`, 150 ms each way, 2 % loss", "", [deaths])]


def _select_systems(*others: str) -> Iterator[tuple[str, Commands]]:
    ours: dict[str, Commands] = {"gossip-grpc": [daemon_command()]}
    if python := os.environ.get("GOSSIP_BENCH_PREVIOUS"):
        previous = daemon_command(python)
        ours |= {"previous": [previous], "mixed": [previous, daemon_command()]}
    for name in os.environ.get("GOSSIP_BENCH_SYSTEMS", ",".join([*ours, *others])).split(","):
        try:
            yield name, ours.get(name) or [programs.NODES[name]()]
        except programs.Missing as missing:
            print(f"{name} is skipped: {missing}", file=sys.stderr)


def run_detection(runs: int) -> list[Measurement]:
    found = []
    for name, commands in _select_systems("memberlist", "serf", "chitchat"):
        found += asyncio.run(_measure_detection(name, commands, runs))
        for what, (fault, count) in FAILURES.items() if name == "gossip-grpc" else ():
            found.append(
                _report("simulated", what, "s", [simulate_failure(fault, count, HOSTS, seed) for seed in range(runs)])
            )
    return found


def _run_accuracy_once() -> list[Measurement]:
    return [line for name, commands in _select_systems() for line in asyncio.run(_measure_accuracy(name, commands))]


def run_accuracy(runs: int) -> list[Measurement]:
    """Add up the false deaths of all runs, because a median would hide rare ones."""
    return [replace(line, values=[sum(line.values)]) for line in repeated(_run_accuracy_once)(runs)]


BENCHMARKS = (
    Benchmark("failures", f"{HOSTS} hosts: time to detect each kind of failure, beside other systems", run_detection),
    Benchmark("accuracy", f"{HOSTS} hosts: false deaths under stalls, packet loss and delay", run_accuracy),
)
