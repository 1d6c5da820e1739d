"""The settings of one machine, and the recording of its samples as lines of JSON on stdout."""

import asyncio
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import grpc

from gossip_grpc.client import DeadlineError, GossipError

TIMEOUT = 5.0
"""Seconds for a call: the default of the client library."""


@dataclass(frozen=True, slots=True)
class Settings:
    """What one machine knows. The client library gets its addresses and credentials from the environment.

    Attributes:
        number: the machine's position in the deployment. The first machine publishes, and the last one runs `billing`.
        machines: the number of machines.
        address: the machine's IP address.
        node: the ID of the only node that the machine uses; empty if it uses several.
        members: the nodes that the first machine pings.
        responders: the nodes that answer queries.
        dns: the IP address of its DNS server.
        probed: the IP addresses of the nodes whose readiness it checks.
        embedded: the configuration of an embedded node.
        go_programs: the Go program of this release, and that of the earlier one.
        folder: a directory for its files.
    """

    number: int
    machines: int
    address: str
    node: str
    members: list[str]
    responders: list[str]
    dns: str
    dns_port: int
    probed: list[str]
    http_port: int
    embedded: dict[str, Any]
    go_programs: list[str]
    folder: str


@dataclass(slots=True)
class Result:
    """What a call found: a problem with its result, or the ports of a service's instances."""

    problem: str = ""
    detail: str = ""
    service: str = ""
    ports: Iterable[int] = ()


class Recorder:
    """Runs the application's tasks, and reports their samples.

    Attributes:
        working: set during a scenario. Between scenarios the application writes nothing, so that the nodes converge.
        resumed_at: when the current scenario started.
    """

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self.working = asyncio.Event()
        self.resumed_at = 0.0
        self._tasks = tasks
        self._phase = random.uniform(0, 60)
        self._calls: set[asyncio.Task[object]] = set()

    def send(self, **message: object) -> None:
        """Write a line to the harness."""
        sys.stdout.write(json.dumps(message) + "\n")
        sys.stdout.flush()

    def record(self, activity: str, result: Result, begun: float | None = None) -> None:
        """Report a sample that ends now. All machines share the monotonic clock."""
        ended = time.monotonic()
        begun = begun or ended
        listing = {"service": result.service, "ports": sorted(result.ports)} if result.service else {}
        self.send(
            activity=activity, at=begun, seconds=ended - begun, problem=result.problem, detail=result.detail, **listing
        )

    @contextmanager
    def measure(self, activity: str) -> Iterator[Result]:
        """Record the duration of the block, and the problem that it sets or the error that it raises."""
        begun, result = time.monotonic(), Result()
        try:
            yield result
        except (GossipError, grpc.RpcError, OSError, EOFError) as error:
            code = error.code() if isinstance(error, grpc.RpcError) else None
            is_late = isinstance(error, DeadlineError | TimeoutError) or code is grpc.StatusCode.DEADLINE_EXCEEDED
            text = f"{code.name}: {error.details()}" if code else f"{type(error).__name__}: {error}"
            result = Result("timed out" if is_late else "failed", text[:200])
            if code is grpc.StatusCode.CANCELLED:  # by a stopping Python server, which would drown the other failures
                result.problem = "cancelled"
        self.record(activity, result, begun)

    def run_forever(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a task, whose failure ends the application."""
        self._tasks.create_task(work)

    def start_call(self, call: Coroutine[Any, Any, object]) -> asyncio.Task:
        """Run a task that `pause` waits for."""
        task = self._tasks.create_task(call)
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        return task

    def repeat(self, period: float, action: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Start an action periodically, even if the last one still runs. So a count of problems measures time."""

        async def keep_starting() -> None:
            while await self.working.wait():
                # Actions start together, because that takes much less CPU than waking the processes for each.
                await asyncio.sleep(period - (time.monotonic() + self._phase) % period)
                if self.working.is_set():
                    self.start_call(action())

        self.run_forever(keep_starting())

    def repeat_call(self, period: float, activity: str, call: Callable[[], Awaitable[object]]) -> None:
        """Like `repeat`, for a call whose result needs no check."""

        async def measure_call() -> None:
            with self.measure(activity):
                await call()

        self.repeat(period, measure_call)

    async def resume(self) -> None:
        """Start the periodic actions."""
        self.resumed_at = time.monotonic()
        self.working.set()

    async def pause(self) -> None:
        """Start no further action, and wait for the running ones."""
        self.working.clear()
        while self._calls:
            await asyncio.wait(self._calls)
