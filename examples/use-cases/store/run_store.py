"""Demonstrates the store: it grows from 3 to 6 nodes under load, 2 nodes are killed together, and no write is lost.

    python run_store.py            # --quick runs for a shorter time

Every node is a process of store.py. Exits with 1 if an acknowledged write cannot be read at the end.
"""

import argparse
import asyncio
import json
import random
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections import Counter
from itertools import count
from pathlib import Path
from typing import Any

import grpc

STORE = Path(__file__).parent / "store.py"
KEYS = 200
"""Keys per worker."""
GRACE = 1.0
"""Seconds for which a dead node keeps its keys. Short, to keep the demonstration quick."""
ABSENCE = 1.0
"""Seconds until a killed node starts again; --quick leaves that out."""


class Cluster:
    """The processes of the store, and a client that can call any of them."""

    def __init__(self) -> None:
        self.processes: dict[str, Process] = {}
        self.channels: dict[str, grpc.aio.Channel] = {}
        self.peers: list[str] = []

    async def start(self, *names: str) -> None:
        await asyncio.gather(*map(self._start, names))

    async def _start(self, name: str) -> None:
        join = [flag for peer in self.peers for flag in ("--join", peer)]
        command = (sys.executable, str(STORE), "--node-id", name, "--grace", str(GRACE), *join)
        process = self.processes[name] = await asyncio.create_subprocess_exec(*command, stdout=PIPE)
        addresses = json.loads(await process.stdout.readline())  # type: ignore[union-attr]  # it is a pipe
        self.peers.append(addresses["peer"])
        self.channels[name] = grpc.aio.insecure_channel(addresses["store"])

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        del self.channels[name]

    async def ask(self, name: str, method: str, *arguments: str) -> Any:
        call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self.channels[name].unary_unary(f"/store/{method}")
        return json.loads(await call(json.dumps(arguments).encode(), timeout=5))

    async def settled(self, members: int) -> str:
        """Wait until all nodes know `members` members and every key is at its owners. Describes the key counts."""
        while True:
            reports = {name: await self.ask(name, "report") for name in sorted(self.channels)}
            if all(report["members"] == members and not report["waiting"] for report in reports.values()):
                return ", ".join(f"{name} has {report['keys']:,}" for name, report in reports.items())
            await asyncio.sleep(0.05)


class Load:
    """Writes and reads at random nodes until it is cancelled, and records the expected values."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.written: dict[str, int] = {}
        self.counts = Counter(writes=0, reads=0, old=0, again=0)

    async def run(self, worker: int) -> None:
        """One of several workers, each with its own keys. The value of a key grows."""
        for number in count():
            key = f"{worker}/{number % KEYS}"
            await self.ask("put", key, str(number))
            self.counts["writes"] += 1
            self.written[key] = number
            key = f"{worker}/{random.randint(0, min(number, KEYS - 1))}"
            self.counts["old"] += await self.is_lost(key)
            self.counts["reads"] += 1

    async def is_lost(self, key: str) -> bool:
        """Whether a key is missing, or older than its last acknowledged write."""
        return int(await self.ask("get", key) or -1) < self.written[key]

    async def ask(self, method: str, *arguments: str) -> Any:
        """Call a random node, and retry on another one if the call fails."""
        while True:
            try:
                return await self.cluster.ask(random.choice(list(self.cluster.channels)), method, *arguments)
            except grpc.aio.AioRpcError:
                self.counts["again"] += 1


async def main(seconds: float) -> int:
    cluster = Cluster()
    begun = time.monotonic()

    def tell(text: str) -> None:
        print(f"{time.monotonic() - begun:5.1f} s  {text}", flush=True)

    try:
        await cluster.start("n1")
        await cluster.start("n2", "n3")
        load = Load(cluster)
        async with asyncio.TaskGroup() as tasks:
            workers = [tasks.create_task(load.run(worker)) for worker in range(4)]
            await asyncio.sleep(seconds)
            tell(f"3 nodes under load, keys: {await cluster.settled(3)}")
            await cluster.start("n4", "n5", "n6")
            tell(f"6 nodes, and keys have moved: {await cluster.settled(6)}")
            await asyncio.sleep(seconds)
            if seconds > ABSENCE:
                cluster.kill("n3")
                await asyncio.sleep(ABSENCE)
                reports = [await cluster.ask(name, "report") for name in cluster.channels]
                waiting = sum(report["waiting"].get("n3", 0) for report in reports)
                tell(f"n3 is killed; others keep {waiting} writes for it")
                await cluster.start("n3")
                tell(f"n3 is back: {await cluster.settled(6)}")
            cluster.kill("n2")
            cluster.kill("n5")
            tell("n2 and n5 are killed at once")
            tell(f"all keys have three copies again: {await cluster.settled(4)}")
            await asyncio.sleep(seconds)
            for worker in workers:
                worker.cancel()
        counts = load.counts
        tell(f"{counts['writes']:,} writes and {counts['reads']:,} reads; {counts['again']} had to be asked again")
        lost = sum([await load.is_lost(key) for key in load.written])
        tell(f"{counts['old']} reads found an old value; at the end, {lost} of {len(load.written):,} keys are lost")
        return 1 if lost else 0
    finally:
        for process in cluster.processes.values():
            if process.returncode is None:
                process.kill()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Shows the store while it grows, and while nodes die.")
    parser.add_argument("--quick", action="store_true", help="put load on it for shorter")
    sys.exit(asyncio.run(main(0.2 if parser.parse_args().quick else 3.0)))
