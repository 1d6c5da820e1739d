"""Runs and measures clusters of any of the compared systems in the same way.

Each system has a small program that runs one node: `PROGRAM NAME HOST:PORT [SEED...]`. It reads keys to write from
stdin, one per line, and prints its events: `ready`, `up NAME`, `dead NAME`, and `got KEY` for each key that it
receives.
"""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Self

from bench import processes
from bench.children import ExitWatch, find_free_port

WAIT_TIMEOUT = 120.0
"""Timeout in seconds for every wait."""

CONCURRENT_STARTS = 4
_SHOWN_LINES = 20

WARMUP_WRITES, WRITE_INTERVAL = 2, 0.1
"""The number of warm-up writes, and the seconds between two writes."""


class Member:
    """One node's process, and the time of each event that it printed."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.noticed: dict[str, float] = {}
        self.views: dict[str, tuple[str, float]] = {}
        """The latest report on each member, `up` or `dead`, and its time."""
        self.deaths: list[tuple[str, float]] = []
        self.changed = asyncio.Condition()
        self.process: asyncio.subprocess.Process
        self._reading: asyncio.Future[tuple[None, None]]
        self._output: deque[bytes] = deque(maxlen=_SHOWN_LINES)

    async def start(self, command: Sequence[str], seeds: Sequence[str]) -> None:
        self.process = await self._spawn(command, seeds)
        self._reading = asyncio.gather(self._read(), self._read_errors())
        self._watch = ExitWatch(f"node {self.name} at {self.address}", self.process.pid, self._format_output)
        await self.until("ready")

    async def _spawn(self, command: Sequence[str], seeds: Sequence[str]) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            *command,
            self.name,
            self.address,
            *seeds,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )

    def _parse_event(self, line: bytes) -> str:
        return line.decode().strip()

    def _format_output(self) -> str:
        return b"".join(self._output.copy()).decode(errors="replace")

    async def _read_errors(self) -> None:
        if self.process.stderr is not None:
            async for line in self.process.stderr:
                self._output.append(line)

    async def _read(self) -> None:
        assert self.process.stdout is not None  # noqa: S101  it is a pipe
        async for line in self.process.stdout:
            self._output.append(line)
            at, event = time.monotonic(), self._parse_event(line)
            word, _, name = event.partition(" ")
            if word in ("up", "dead") and self.views.get(name, ("",))[0] != word:
                self.views[name] = word, at
                self.deaths += [(name, at)] * (word == "dead")
            async with self.changed:
                self.noticed.setdefault(event, at)
                self.changed.notify_all()

    async def until(self, what: str) -> float:
        """Wait until the node has printed an event, and return the time of that."""
        try:
            async with asyncio.timeout(WAIT_TIMEOUT), self.changed:
                await self.changed.wait_for(lambda: what in self.noticed)
        except TimeoutError:
            problem = f"node {self.name} has not printed {what!r} within {WAIT_TIMEOUT:g} s"
            raise TimeoutError(f"{problem}. Its last output:\n{self._format_output()}") from None
        return self.noticed[what]

    async def write(self, key: str) -> None:
        assert self.process.stdin is not None  # noqa: S101  it is a pipe
        self.process.stdin.write(f"{key}\n".encode())

    def send_kill(self) -> None:
        """Send SIGKILL without waiting. Any other exit of the node ends the benchmark."""
        self._watch.cancel()
        with contextlib.suppress(ProcessLookupError):
            self.process.kill()

    async def kill(self) -> None:
        self.send_kill()
        await self.process.wait()
        await self._reading


class Network:
    """A network namespace that carries only one cluster's traffic. Needs root and iproute2."""

    def __init__(self) -> None:
        self._name = f"gossip-bench-{os.getpid()}"
        self.prefix: tuple[str, ...] = ()
        """The command prefix that runs a program in the namespace; empty without a namespace."""

    def __enter__(self) -> Self:
        if os.geteuid() == 0 and shutil.which("ip"):
            subprocess.run(["ip", "netns", "add", self._name], check=True)
            self.prefix = ("ip", "netns", "exec", self._name)
            subprocess.run([*self.prefix, "ip", "link", "set", "lo", "up"], check=True)
        return self

    def __exit__(self, *_: object) -> None:
        if self.prefix:
            subprocess.run(["ip", "netns", "delete", self._name], check=True)

    def carried(self) -> int:
        """Bytes sent so far, including all headers."""
        if not self.prefix:
            return 0
        read = subprocess.run([*self.prefix, "cat", "/proc/net/dev"], check=True, capture_output=True, text=True)
        return next(int(line.split()[1]) for line in read.stdout.splitlines() if line.strip().startswith("lo:"))


@contextlib.asynccontextmanager
async def cluster(command: Sequence[str], count: int, kind: type[Member] = Member) -> AsyncIterator[list[Member]]:
    """Start nodes with `command`, and wait until all know each other."""
    members = [kind(f"n{index}", f"127.0.0.1:{find_free_port()}") for index in range(count)]
    first, *others = members
    at_once = asyncio.Semaphore(CONCURRENT_STARTS)

    async def join(member: Member) -> None:
        async with at_once:
            await member.start(command, [first.address])

    try:
        await first.start(command, [])
        await asyncio.gather(*map(join, others))
        for member in members:
            for other in members:
                if other is not member:
                    await member.until(f"up {other.name}")
        yield members
    finally:
        await asyncio.gather(*(member.kill() for member in members if hasattr(member, "process")))


async def spread(members: Sequence[Member], writes: int, prefix: str = "key") -> list[float]:
    """The propagation latency in seconds of each write of one node, excluding the warm-up writes.

    A write that some node never reports counts as `WAIT_TIMEOUT`, because not every system repairs a lost broadcast.
    """
    took = []
    for number in range(WARMUP_WRITES + writes):
        begun = time.monotonic()
        await members[0].write(f"{prefix}-{number}")
        try:
            took.append(max([await member.until(f"got {prefix}-{number}") for member in members]) - begun)
        except TimeoutError:
            print(f"  a write has not reached all nodes within {WAIT_TIMEOUT:g} s", file=sys.stderr)
            took.append(WAIT_TIMEOUT)
        await asyncio.sleep(WRITE_INTERVAL)
    return took[WARMUP_WRITES:]


async def idle(members: Sequence[Member], network: Network, seconds: float) -> tuple[float, float, float]:
    """The mean cost of an idle node: fraction of a core, bytes per second, and memory in bytes."""
    before = sum(processes.cpu_seconds(member.process.pid) for member in members)
    carried = network.carried()
    begun = time.monotonic()
    await asyncio.sleep(seconds)
    passed = time.monotonic() - begun
    carried = network.carried() - carried
    used = sum(processes.cpu_seconds(member.process.pid) for member in members) - before
    memory = sum(_own_memory(member.process.pid) for member in members)
    return used / passed / len(members), carried / passed / len(members), memory / len(members)


def _own_memory(pid: int) -> int:
    """The PSS of a process in bytes, which divides shared pages among their users."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Pss:")) * 1024


async def death(members: list[Member]) -> float:
    """Kill one node, and return the seconds until all others report it dead."""
    victim = members.pop()
    begun = time.monotonic()
    await victim.kill()
    return max([await member.until(f"dead {victim.name}") for member in members]) - begun
