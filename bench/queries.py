"""The time until the last answer of a query to all members, beside `serf query`.

Both systems run `sh -c 'echo pong'` on each member, because Serf runs every handler in a shell. The start of the asking
program is not counted. `python -m bench.queries 20` measures a single size.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

from bench.children import ExitWatch, exit_on_sigterm
from bench.peers import nodes
from bench.results import Benchmark, Measurement
from gossip_grpc import AsyncClient

SIZES = (20, 100)
QUERIES_PER_RUN, QUERY_INTERVAL, QUERY_TIMEOUT = 3, 0.5, 5
SETTLE_SECONDS = 10
HANDLER = "echo pong"


@asynccontextmanager
async def _run_program(*command: str, ready: bytes) -> AsyncIterator[asyncio.StreamReader]:
    """Run a program, and yield the rest of its output once it has printed `ready`."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=DEVNULL, stdout=PIPE, stderr=asyncio.subprocess.STDOUT
    )
    assert process.stdout is not None  # noqa: S101  it is a pipe
    try:
        await asyncio.wait_for(process.stdout.readuntil(ready), nodes.WAIT_TIMEOUT)
        watch = ExitWatch(" ".join(command), process.pid)
        try:
            yield process.stdout
        finally:
            watch.cancel()
    except asyncio.IncompleteReadError as error:
        raise RuntimeError(f"{' '.join(command)} has exited:\n{error.partial.decode()}") from None
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def _measure(who: str, count: int, runs: int, ask: Callable[[], Awaitable[list[float]]]) -> list[Measurement]:
    """`ask` returns the seconds until each successful answer."""
    found = []
    for _ in range(runs * QUERIES_PER_RUN):
        found.append(await ask())
        await asyncio.sleep(QUERY_INTERVAL)
    last = [1000 * max(times, default=QUERY_TIMEOUT) for times in found]
    return [
        Measurement(f"{count} nodes: last answer", "ms", last, who=who),
        Measurement(f"{count} nodes: missing answers", "", [sum(count - len(times) for times in found)], who=who),
    ]


async def _measure_ours(count: int, runs: int) -> list[Measurement]:
    async def ask(name: str) -> list[float]:
        begun, times = time.monotonic(), list[float]()
        await client.query.ask(name, on_answer=lambda one: times.append(time.monotonic() - begun) if one.ok else None)
        return times

    async with nodes.cluster([sys.executable, "-m", "bench.query_node"], count) as members, AsyncExitStack() as stack:
        addresses = [next(iter(member.noticed)) for member in members]
        for address in addresses:
            respond = ("query", "respond", "command", "--address", address, "--", "sh", "-c", HANDLER)
            await stack.enter_async_context(
                _run_program(sys.executable, "-m", "gossip_grpc", *respond, ready=b"responding")
            )
        client = await stack.enter_async_context(AsyncClient(addresses[0]))
        await client.status()
        await asyncio.sleep(SETTLE_SECONDS)
        return [
            *await _measure("`query respond`", count, runs, partial(ask, "command")),
            *await _measure("embedded responder", count, runs, partial(ask, "embedded")),
        ]


async def _measure_serf(count: int, runs: int) -> list[Measurement]:
    async def ask() -> list[float]:
        flags = (f"-rpc-addr={hosts[0]}:17373", f"-timeout={QUERY_TIMEOUT}s", "-no-ack")
        async with _run_program("serf", "query", *flags, "ping", ready=b"dispatched") as output:
            begun, times = time.monotonic(), list[float]()
            while len(times) < count and (line := await output.readline()):
                if line.startswith(b"Response from"):
                    times.append(time.monotonic() - begun)
            return times

    hosts = [f"127.0.70.{number + 1}" for number in range(count)]
    async with AsyncExitStack() as stack:
        for host in hosts:
            flags = (f"-node={host}", f"-bind={host}:17946", f"-rpc-addr={host}:17373", f"-join={hosts[0]}:17946")
            agent = ("serf", "agent", *flags, "-log-level=err", f"-event-handler=query:ping={HANDLER}")
            await stack.enter_async_context(_run_program(*agent, ready=b"Join completed"))
        await asyncio.sleep(SETTLE_SECONDS)
        return await _measure("Serf", count, runs, ask)


def run(runs: int, sizes: Sequence[int] = SIZES) -> list[Measurement]:
    systems = [_measure_ours, _measure_serf] if shutil.which("serf") else [_measure_ours]
    return [line for count in sizes for measure in systems for line in asyncio.run(measure(count, runs))]


BENCHMARK = Benchmark("queries", "the last answer of a query to 20 and 100 nodes, beside Serf", run)

if __name__ == "__main__":
    exit_on_sigterm()
    for result in run(5, [int(size) for size in sys.argv[1:]]):
        print(f"{result.who}, {result.what}: {result.median:.0f} {result.unit} {result.spread()}")
