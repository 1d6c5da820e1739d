"""What 100,000 held locks cost three voters, whether they outlast a takeover, and the rate of locks under overload."""

import asyncio
import time
from contextlib import AsyncExitStack, suppress
from itertools import count

from bench.peers import servers
from bench.results import Benchmark, Measurement, at_least, at_most, repeated
from gossip_grpc.client import AsyncClient, AsyncHold, GossipError
from gossip_grpc.node.embedding.node import run_loop

HOLDS, TTL, CLIENTS, CALLERS = 100_000, 60, 5, 200
USUAL_CALLERS, OVERLOAD_CALLERS, RATE_SECONDS = 64, 3_000, 15.0


async def _measure_rate(clients: list[AsyncClient], callers: int) -> float:
    """Return the locks that are taken and released in a second, once all callers have begun."""
    done, numbers = 0, count()

    async def keep_locking(client: AsyncClient) -> None:
        nonlocal done
        while time.monotonic() < end:
            with suppress(GossipError):
                async with client.lock(f"order/{callers}/{next(numbers)}", wait=5):
                    pass
                done += 1

    end = time.monotonic() + 2 * RATE_SECONDS
    async with asyncio.TaskGroup() as tasks:
        for number in range(callers):
            tasks.create_task(keep_locking(clients[number % len(clients)]))
        await asyncio.sleep(RATE_SECONDS)
        before = done
        await asyncio.sleep(RATE_SECONDS)
        return (done - before) / RATE_SECONDS


async def _take_holds(clients: list[AsyncClient]) -> list[AsyncHold]:
    holds, numbers = [], iter(range(HOLDS))

    async def take() -> None:
        for number in numbers:
            hold = clients[number % len(clients)].lock(f"held/{number}", ttl=TTL)
            holds.append(await hold.__aenter__())

    tasks = [asyncio.create_task(take()) for _ in range(CALLERS)]
    while not all(task.done() for task in tasks):  # noqa: ASYNC110  a lost hold would cancel a task that awaits them
        await asyncio.sleep(1)
    await asyncio.gather(*tasks)
    return holds


async def _measure() -> list[Measurement]:
    async with servers.voter_site() as server, AsyncExitStack() as stack:
        addresses = [*server.all_addresses] * CLIENTS
        clients = [await stack.enter_async_context(AsyncClient(addresses[at : at + 3])) for at in range(CLIENTS)]
        usual, overloaded = [await _measure_rate(clients, callers) for callers in (USUAL_CALLERS, OVERLOAD_CALLERS)]
        holds = await _take_holds(clients)
        await asyncio.sleep(TTL / 3)  # for the writes of the last grants
        before = server.cpu_seconds()
        await asyncio.sleep(TTL)
        share = 100 * (server.cpu_seconds() - before) / TTL
        await server.nodes[0].kill()
        await asyncio.sleep(1.25 * TTL)
        lost = sum(not hold.is_held for hold in holds)
    return [
        Measurement(
            f"rate of {OVERLOAD_CALLERS:,} callers, of that of {USUAL_CALLERS}",
            "%",
            [100 * overloaded / usual],
            at_least(80),
        ),
        Measurement(f"CPU of three voters with {HOLDS:,} holds", "% of a core", [share], at_most(10)),
        Measurement("holds that are lost when the deciding member is killed", "holds", [lost], at_most(0)),
    ]


BENCHMARK = Benchmark("holds", "100,000 held locks, and locks under overload", repeated(lambda: run_loop(_measure())))
