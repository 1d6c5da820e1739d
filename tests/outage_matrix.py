"""Runs the recipes and integrations against failing nodes, and prints the table of docs/outages.md.

Usage, as root: python -m tests.outage_matrix [FAULT...]

All applications share three nodes, and prefer n0. Each one that serves requests gets one every 0.1 s. An application
has recovered once n1 sees a new write of it, or once it shows a new write of n1.
"""

# ruff: noqa: ASYNC110  the applications are black boxes, which can only be polled

from __future__ import annotations

import asyncio
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from gossip_grpc import AsyncClient, GossipError
from tests.networks import CLIENT_PORT, Cluster, Network
from tests.ports import free_ports
from tests.processes import env_without_coverage

ROOT = Path(__file__).parents[1]
FAULTS = ("down", "killed", "hung", "isolated", "full", "clock")
LIMITS = {"GOSSIP_MAX_RECORDS": "1000"}
OUTAGE_SECONDS, RECOVERY_TIMEOUT, WINDOW_SECONDS = 8.0, 30.0, 86_400

FLASK_LIMITER = """
import os, sys
from flask import Flask
from flask_limiter import Limiter
import gossip_grpc.integrations.limits

app = Flask("app")
uri = "gossip://" + os.environ["GOSSIP_ADDRESS"]
Limiter(lambda: "ann", app=app, default_limits=["1000000/day"], storage_uri=uri, in_memory_fallback_enabled=True)
app.get("/")(lambda: "hello")
for _ in sys.stdin:
    print(app.test_client().get("/").status_code == 200 or "", flush=True)
"""

SOCKET_IO = """
import sys, socketio
from gossip_grpc.integrations.socketio import GossipManager

server = socketio.Server(async_mode="threading", client_manager=GossipManager())
server.manager.initialize()
for _ in sys.stdin:
    server.emit("chat", "hello")
    print(True, flush=True)
"""


@dataclass
class Application:
    """A process under test. It serves HTTP on `port`, or responds to the line `prompt`, or serves no requests."""

    arguments: list[str]
    wait_recovered: Callable[[Application, AsyncClient], Awaitable[object]]
    port: str = ""
    prompt: str = ""
    seconds: list[float] = field(default_factory=list)
    failures: int = 0

    async def start(self, addresses: str) -> None:
        self.process = await asyncio.create_subprocess_exec(
            *(sys.executable, *self.arguments),
            cwd=ROOT / "examples" / "recipes",
            env=env_without_coverage() | {"GOSSIP_ADDRESS": addresses},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )

    async def request(self) -> bool:
        if self.prompt:
            self.process.stdin.write(f"{self.prompt}\n".encode())
            return bool((await self.process.stdout.readline()).strip())
        with suppress(OSError):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            response = await reader.read()
            writer.close()
            return response[8:12] == b" 200"
        return False

    async def wait_started(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(RECOVERY_TIMEOUT):
                while (self.port or self.prompt) and self.process.returncode is None and not await self.request():
                    await asyncio.sleep(0.2)

    async def send_requests(self) -> None:
        while (self.port or self.prompt) and self.process.returncode is None:
            started = time.monotonic()
            is_served = await self.request()
            self.seconds.append(time.monotonic() - started)
            self.failures += not is_served
            await asyncio.sleep(0.1)

    async def measure_recovery(self, witness: AsyncClient) -> float | None:
        started = time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(RECOVERY_TIMEOUT):
                while True:
                    with suppress(GossipError):
                        await self.wait_recovered(self, witness)
                        return time.monotonic() - started
                    await asyncio.sleep(0.1)
        return None

    def describe(self, recovery: float | None) -> str:
        parts = [
            "exited" if self.process.returncode is not None else f"{self.failures} failed" if self.failures else "up"
        ]
        if self.seconds:
            slow = sum(seconds > 0.05 for seconds in self.seconds)
            parts.append(f"{max(self.seconds) * 1000:.0f} ms ({slow})")
        return ", ".join([*parts, "no recovery" if recovery is None else f"{recovery:.1f} s"])


async def wait_flag(application: Application, witness: AsyncClient) -> None:
    await witness.kv.put("flags/new", "100")
    while b"['ann']" not in await application.process.stdout.readline():
        await asyncio.sleep(0.01)


async def wait_counted(prefix: str, window: int | None, _: Application, witness: AsyncClient) -> None:
    totals: set[int] = set()
    while len(totals) < 3:  # the first change may be a write that was queued during the fault
        options = {"window": window} if window else {}
        totals.add(sum([counter.value async for counter in witness.counter.list(prefix, **options)]))
        await asyncio.sleep(0.05)


async def wait_published(topic: str, _: Application, witness: AsyncClient) -> None:
    async with witness.event.subscribe(topic) as messages:
        while (await anext(messages)).event is None:
            pass


async def wait_online(_: Application, witness: AsyncClient) -> None:
    await witness.set.remove("online/lobby", "ann")
    while not await witness.set.get("online/lobby"):
        await asyncio.sleep(0.05)


async def wait_job(avoided: str, application: Application, witness: AsyncClient) -> None:
    while not [one for one in await witness.resolve("cleanup-workers") if one.node_id != avoided]:
        await asyncio.sleep(0.05)
    with suppress(TimeoutError):  # skip the earlier output
        await asyncio.wait_for(application.process.stdout.read(1 << 20), 0.01)
    while b"running" not in await application.process.stdout.readline():
        await asyncio.sleep(0.01)


def applications_for(fault: str, folder: str) -> dict[str, Application]:
    one, other = (address.rpartition(":")[2] for address in free_ports(2))
    uvicorn = ["-m", "uvicorn", "fastapi_workers:app", "--no-access-log", "--port", other]
    limiter = ["rate_limiting.py", one, "1000000", str(WINDOW_SECONDS)]
    cache = ["cache_invalidation.py", folder]
    return {
        "feature flags": Application(["feature_flags.py", "new", "ann"], wait_flag),
        "rate limiting": Application(limiter, partial(wait_counted, "ip/", WINDOW_SECONDS), port=one),
        "presence": Application(["presence.py", "ann", "3"], wait_online),
        "cache invalidation": Application(cache, partial(wait_published, "invalidate/files"), prompt="name text"),
        "singleton job": Application(["singleton_job.py", "0.2"], partial(wait_job, "n0" * (fault == "isolated"))),
        "FastAPI": Application(uvicorn, partial(wait_counted, "visits", None), port=other),
        "Flask-Limiter": Application(["-c", FLASK_LIMITER], partial(wait_counted, "l", WINDOW_SECONDS), prompt="get"),
        "Socket.IO": Application(["-c", SOCKET_IO], partial(wait_published, "socketio/*"), prompt="emit"),
    }


async def start_nodes(nodes: Cluster) -> None:
    await asyncio.gather(*(nodes.start(name, env=LIMITS) for name in nodes.hosts))


async def inject(fault: str, nodes: Cluster) -> None:
    """Cause a fault, and repair it unless applications can recover while it lasts."""
    if fault in ("down", "killed"):
        for name in list(nodes.processes):
            await nodes.kill(name)
        await asyncio.sleep(OUTAGE_SECONDS)
        await start_nodes(nodes)
    elif fault == "hung":
        for number, seconds in ((signal.SIGSTOP, OUTAGE_SECONDS), (signal.SIGCONT, 0)):
            for node in nodes.processes.values():
                node.process.send_signal(number)
            await asyncio.sleep(seconds)
    elif fault == "isolated":
        nodes.network.split([nodes.hosts["n0"]], [nodes.hosts["n1"], nodes.hosts["n2"]])
    elif fault == "full":
        with suppress(GossipError):
            for number in range(1000):
                await nodes.client("n0").kv.put(f"filler/{number}", "", ttl=OUTAGE_SECONDS)
        await asyncio.sleep(OUTAGE_SECONDS)
    else:
        await nodes.kill("n0")
        ahead = {"PYTHONPATH": str(ROOT / "tests" / "field" / "wrong_clock"), "FIELD_CLOCK_AHEAD": "3600"}
        await nodes.start("n0", env=ahead | LIMITS)


async def run_fault(fault: str) -> dict[str, str]:
    with Network() as network, tempfile.TemporaryDirectory() as folder:
        hosts = {f"n{number}": network.add() for number in range(3)}
        nodes = Cluster(network, [host.peer_address for host in hosts.values()])
        nodes.hosts |= hosts
        addresses = [f"{host.address}:{CLIENT_PORT}" for host in hosts.values()]
        applications, load = applications_for(fault, folder), []
        try:
            if fault != "down":
                await start_nodes(nodes)
                await nodes.wait_converged()
            if fault == "clock":  # first, because applications would leave a node that restarts
                await inject(fault, nodes)
                await nodes.wait_converged()
            for application in applications.values():
                await application.start(",".join(addresses))
            await asyncio.gather(*(application.wait_started() for application in applications.values()))
            await asyncio.sleep(1)
            load = [asyncio.create_task(application.send_requests()) for application in applications.values()]
            await (asyncio.sleep(OUTAGE_SECONDS) if fault == "clock" else inject(fault, nodes))
            async with AsyncClient(addresses[1], sessions=False) as witness:
                recoveries = await asyncio.gather(*(one.measure_recovery(witness) for one in applications.values()))
            return {
                name: one.describe(took) for (name, one), took in zip(applications.items(), recoveries, strict=True)
            }
        finally:
            for task in load:
                task.cancel()
            for application in applications.values():
                with suppress(AttributeError, ProcessLookupError):  # it was not started, or has exited
                    application.process.kill()
                    await application.process.wait()
            await nodes.close()


async def main(faults: list[str]) -> None:
    columns = [await run_fault(fault) for fault in faults]
    rows = [["application", *faults], ["---"] * (len(faults) + 1)]
    rows += [[name, *(column[name] for column in columns)] for name in columns[0]]
    sys.stdout.write("".join(f"| {' | '.join(row)} |\n" for row in rows))


if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - set(FAULTS):
        sys.exit(f"unknown faults {sorted(unknown)}; choose from {', '.join(FAULTS)}")
    asyncio.run(main(sys.argv[1:] or list(FAULTS)))
