"""Runs one application of the outage matrix, sends it requests, and measures them."""

# ruff: noqa: ASYNC110  the applications are black boxes, which can only be polled

import asyncio
import os
import random
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from gossip_grpc import AsyncClient, GossipError

ROOT = Path(__file__).parents[2]
MAX_REQUEST_SECONDS = 0.05
START_TIMEOUT = 90.0
RECOVERY_TIMEOUT = 75.0
"""Longer than the minute for which a node keeps the record of an expired key."""


@dataclass
class Application:
    """A process under test. It serves HTTP on `port`, or responds to the line `prompt`, or serves no requests.

    Attributes:
        helpers: commands of further processes, none of which may exit either.
        needs_instances: whether it routes to services, so that it cannot serve before a node has ever run.
        seconds: the duration of each request, by the monotonic time of its start.
    """

    command: Sequence[str]
    wait_recovered: Callable[[Application, AsyncClient], Awaitable[object]]
    port: str = ""
    prompt: str = ""
    helpers: Sequence[Sequence[str]] = ()
    needs_instances: bool = False
    env: dict[str, str] = field(default_factory=dict)
    seconds: dict[float, float] = field(default_factory=dict)
    failures: int = 0
    processes: list[asyncio.subprocess.Process] = field(default_factory=list)
    prompting: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def output(self) -> asyncio.StreamReader:
        return self.processes[0].stdout

    @property
    def is_running(self) -> bool:
        return all(process.returncode is None for process in self.processes)

    async def start(self, addresses: str, log_path: Path) -> None:
        env = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        with log_path.open("w") as log:
            for command in (self.command, *self.helpers):
                process = await asyncio.create_subprocess_exec(
                    *command,
                    cwd=ROOT,
                    env=env | self.env | {"GOSSIP_ADDRESS": addresses},
                    stdin=asyncio.subprocess.PIPE,
                    stdout=log if self.processes or self.port else asyncio.subprocess.PIPE,
                    stderr=log,
                    process_group=0,
                )
                self.processes.append(process)

    async def stop(self) -> None:
        for process in self.processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()

    async def send_request(self, service: str = "") -> bool:
        """Return whether a request was served. `service` selects another destination than the usual one."""
        if self.prompt:
            async with self.prompting:
                self.processes[0].stdin.write(f"{service or self.prompt}\n".encode())
                return (await self.output.readline()).strip() not in (b"", b"False")
        with suppress(OSError):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            writer.write(f"GET / HTTP/1.0\r\nHost: {service or 'site'}.example.com\r\n\r\n".encode())
            response = await reader.read()
            writer.close()
            return response[8:12] == b" 200"
        return False

    async def wait_serving(self, service: str = "") -> None:
        while (self.port or self.prompt) and not await self.send_request(service):
            await asyncio.sleep(0.1)

    async def wait_started(self) -> None:
        with suppress(TimeoutError):  # the failed requests then show in the table
            await asyncio.wait_for(self.wait_serving(), START_TIMEOUT)

    async def send_requests(self) -> None:
        while (self.port or self.prompt) and self.is_running:
            # With a fixed pause, all applications would get their requests together, and queue for the CPUs.
            await asyncio.sleep(random.uniform(0, 0.2))
            started = time.monotonic()
            try:
                self.failures += not await self.send_request()
            finally:  # a request that never ends counts too
                self.seconds[started] = time.monotonic() - started

    async def measure_recovery(self, witness: AsyncClient) -> float | None:
        started = time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(RECOVERY_TIMEOUT):
                while self.is_running:
                    with suppress(GossipError):
                        await self.wait_recovered(self, witness)
                        return time.monotonic() - started
                    await asyncio.sleep(0.2)
        return None

    @property
    def has_stalled(self) -> bool:
        """Whether more requests were slow than the one that has to discover the fault."""
        return sum(seconds > MAX_REQUEST_SECONDS for seconds in self.seconds.values()) > 1

    def describe(self, recovery: float | None) -> str:
        parts = ["exited" if not self.is_running else f"{self.failures} failed" if self.failures else "up"]
        if slowest := sorted(self.seconds.values(), reverse=True)[:2]:
            parts.append(
                "/".join(f"{seconds * 1000:.0f}" for seconds in slowest) + " ms" + " (slow)" * self.has_stalled
            )
        return ", ".join([*parts, "no recovery" if recovery is None else f"{recovery:.1f} s"])
