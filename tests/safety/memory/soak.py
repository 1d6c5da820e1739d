"""Runs three nodes under a memory limit through hours of ordinary use, and checks that their memory stays level.

They serve blocking queries, registrations with ever new IDs, sessions, locks and touches. Two of them restart in turn.
The third one is measured: in the second half of the run, its resident memory may grow by 2 %, besides the bounded parts
that `status` names.
"""

import argparse
import asyncio
import itertools
import json
import logging
import random
import statistics
import sys
import tempfile
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import psutil

from gossip_grpc import AsyncClient, GossipError
from gossip_grpc.common.parsing import parse_duration
from gossip_grpc.common.platforms.file_limit import raise_file_limit
from tests.safety.memory.callers import request_once
from tests.safety.memory.rows import HttpRequest
from tests.support.ports import free_ports
from tests.support.processes import NodeProcess, settle

MAX_GROWTH = 0.02
FOLLOWERS, SERVICES = 150, 8
SAMPLE_INTERVAL, RETRY_PAUSE = 10.0, 5.0
MIB = 1 << 20


class Member:
    """A node that keeps its ports and its disk across restarts."""

    def __init__(self, name, folder, limit, cgroup):
        self.name, self.folder = name, folder / name
        self.peer, self.grpc, self.http = free_ports(3)
        self.cgroup = cgroup and cgroup / f"gossip-soak-{name}"
        self.cap = "prlimit", f"--data={limit}", f"--stack={MIB}", "--core=0"
        if self.cgroup:
            self.cgroup.mkdir()
            names = "memory.max", "memory.limit_in_bytes"
            next(path for name in names if (path := self.cgroup / name).exists()).write_text(str(limit))
            self.cap = "sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(self.cgroup)
        self.node = None

    async def start(self, members):
        self.node = await NodeProcess.start(
            *(f"--node-id={self.name}", f"--data-dir={self.folder}", "--log-format=json"),
            *(f"--peer-listen={self.peer}", f"--client-listen={self.grpc}", f"--http-listen={self.http}"),
            *(f"--join={member.peer}" for member in members),
            env={"GOSSIP_INITIAL_VOTERS": ",".join(member.name for member in members)},
            listen=False,
            command=self.cap,
        )

    def check_alive(self):
        assert self.node.process.returncode is None, f"{self.name} has exited: {self.node.log[-3:]} {self.node.other}"
        assert "MemoryError" not in f"{self.node.log}{self.node.other}", f"{self.name} has run out of memory"

    async def close(self):
        if self.node is not None:
            await self.node.close()
        if self.cgroup:
            self.cgroup.rmdir()


class Workload:
    """Each step is one user's task. A step may fail, because its node restarts."""

    def __init__(self, members, client):
        self.members, self.client = members, client
        self.done, self.failed, self.errors = Counter(), Counter(), Counter()
        self._numbers = itertools.count()
        self._indexes = {}

    async def repeat(self, step, pause, *arguments):
        while True:
            await asyncio.sleep(random.uniform(0, 2 * pause))
            try:
                await step(*arguments)
            except (GossipError, OSError, ValueError) as error:
                self.failed[step.__name__] += 1
                self.errors[f"{step.__name__}: {error}"[:70]] += 1
                await asyncio.sleep(RETRY_PAUSE)
            else:
                self.done[step.__name__] += 1

    async def _put(self, member, target, document=None):
        body = b"" if document is None else json.dumps(document).encode()
        status, _, response = await request_once(member.http, HttpRequest("PUT", f"/v1/{target}", body))
        if status != 200:
            raise ValueError(response)
        return json.loads(response or "null")

    async def block(self, number):
        target = (
            f"health/service/web{number % SERVICES}?passing&stale&" if number < 12 else f"kv/config/{number}?stale&"
        )
        request = HttpRequest("GET", f"/v1/{target}wait=10s&index={self._indexes.get(number, 0)}")
        status, headers, body = await request_once(self.members[number % 3].http, request)
        if status not in (200, 404):
            raise ValueError(body)
        self._indexes[number] = headers["x-consul-index"]

    async def register(self):
        member, name = random.choice(self.members), f"web-{(number := next(self._numbers))}"
        check = {"CheckID": name, "TTL": "30s", "DeregisterCriticalServiceAfter": "1m"}
        service = {"ID": name, "Name": f"web{number % SERVICES}", "Address": "127.0.0.1", "Port": 1 + number % 60_000}
        await self._put(member, "agent/service/register", service | {"Tags": [name], "Check": check})
        for _ in range(3):
            await self._put(member, f"agent/check/pass/{name}")
            await asyncio.sleep(3)
        await self._put(member, f"agent/service/deregister/{name}")

    async def hold_session(self):
        member = random.choice(self.members)
        session = (await self._put(member, "session/create", {"TTL": "15s", "Behavior": "delete"}))["ID"]
        await self._put(member, f"kv/leaders/{session}?acquire={session}", "leader")
        await self._put(member, f"session/renew/{session}")
        await self._put(member, f"session/destroy/{session}")

    async def lock(self):
        async with self.client.lock(f"jobs/{next(self._numbers) % 1_000}", wait=5):
            await self.client.kv.put(f"config/{random.randrange(FOLLOWERS)}", str(time.time()))

    async def touch(self):
        key = f"logins/{next(self._numbers)}"
        await self.client.kv.put(key, "x" * 200, ttl=20)
        for _ in range(4):
            await asyncio.sleep(0.5)
            await self.client.kv.touch(key, 20)
        if random.random() < 0.5:
            await self.client.kv.delete(key)

    def list_loops(self):
        yield from (self.repeat(self.block, 0.2, number) for number in range(FOLLOWERS))
        yield from (self.repeat(self.register, 0.5) for _ in range(10))
        yield from (self.repeat(self.touch, 0.2) for _ in range(4))
        yield from (self.repeat(step, 1.0) for step in (self.hold_session, self.lock))


async def restart_in_turn(members, interval, workload):
    for number in itertools.count():
        await asyncio.sleep(interval)
        member = members[1 + number % 2]
        member.check_alive()
        (member.node.kill if number % 4 >= 2 else member.node.terminate)()
        await member.node.wait()
        await member.start(members)
        workload.done["restart"] += 1


async def take_samples(member, seconds):
    """Return the resident bytes and the parts of `status`, by time."""
    samples, begun = [], time.monotonic()
    async with member.node.client() as client:
        while (elapsed := time.monotonic() - begun) < seconds:
            member.check_alive()
            with suppress(GossipError):
                status, resident = await client.status(), psutil.Process(member.node.process.pid).memory_info().rss
                samples.append({"resident": resident, **status.memory})
                if len(samples) % 6 == 1:
                    sys.stdout.write(
                        f"{elapsed / 60:5.0f} min: {resident / MIB:.1f} MiB, {status.tombstones} tombstones\n"
                    )
                    sys.stdout.flush()
            await asyncio.sleep(SAMPLE_INTERVAL)
    return samples


def report(samples):
    """Compare the middle of the run with its end. Returns whether the memory was level."""
    half, width = len(samples) // 2, max(len(samples) // 20, 1)
    middle, end = (
        {part: statistics.median(sample[part] for sample in window) for part in samples[0]}
        for window in (samples[half - width : half + width], samples[-width:])
    )
    for part in middle:
        sys.stdout.write(
            f"{part:>12}: {middle[part] / MIB:7.2f} MiB in the middle, {end[part] / MIB:7.2f} at the end\n"
        )
    growth = end["resident"] - middle["resident"]
    named = sum(end[part] - middle[part] for part in middle.keys() - {"resident", "other"})
    shares = growth / middle["resident"], (growth - max(named, 0)) / middle["resident"]
    sys.stdout.write("the second half added {:.1%}, and {:.1%} besides the bounded parts\n".format(*shares))
    return shares[1] < MAX_GROWTH


async def run(options):
    async with AsyncExitStack() as stack:
        folder, members = Path(stack.enter_context(tempfile.TemporaryDirectory())), []
        for name in "abc":
            members.append(Member(name, folder, options.mebibytes * MIB, options.cgroup))
            stack.push_async_callback(members[-1].close)
        await asyncio.gather(*(member.start(members) for member in members))
        client = await stack.enter_async_context(AsyncClient([member.grpc for member in members]))
        await settle([member.node for member in members])
        workload = Workload(members, client)
        async with asyncio.TaskGroup() as group:
            loops = *workload.list_loops(), restart_in_turn(members, options.restart_every, workload)
            tasks = list(map(group.create_task, loops))
            samples = await take_samples(members[0], options.duration)
            for task in tasks:
                task.cancel()
    sys.stdout.write(f"done: {dict(workload.done)}\nfailed: {dict(workload.failed)}\n")
    sys.stdout.writelines(f"{count:8} {error}\n" for error, count in workload.errors.most_common(6))
    has_worked = all(workload.done[step] > count for step, count in workload.failed.items())
    return report(samples) and has_worked


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--duration", type=parse_duration, default="2h")
    parser.add_argument("--restart-every", type=parse_duration, default="2m")
    parser.add_argument("--mebibytes", type=int, default=256, help="the memory limit of each node")
    parser.add_argument(
        "--cgroup",
        type=Path,
        help="a control group with the memory controller, in which each node gets its own; default: use `ulimit -d`",
    )
    logging.getLogger("gossip_grpc").setLevel(logging.ERROR)  # the clients notice each restart
    raise_file_limit()
    sys.exit(not asyncio.run(run(parser.parse_args())))


if __name__ == "__main__":
    main()
