"""The client for the guarantees `windows`, `limits`, `counter_deletes` and `clocks`."""

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress
from random import Random

from gossip_grpc.client import AsyncClient, GossipError, Session
from gossip_grpc.errors import Reason
from tests.field.history import (
    LIMIT,
    WINDOW,
    Burst,
    Change,
    DeletedCounter,
    Outcome,
    TimedCall,
    WindowIncrement,
    now,
)
from tests.field.world import World

TIMEOUT = 2.0
"""Seconds for a call."""

KEEP = 3_600
"""Seconds for which windows stay readable, and the length of the limits' windows: longer than any act."""


class ShortLivedWorker:
    """Uses windows, rate limits and counter deletes at random nodes, each time with a new key."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._clients = {at: world.keys.client(at, timeout=TIMEOUT) for at in world.places}
        self._count = 0

    def begin(self) -> None:
        """Nothing to reset."""

    async def step(self) -> None:
        self._count += 1
        name = f"{self._world.act}/{self._count}"
        for action in (self._add_to_window, self._exceed_limit, self._delete_counter):
            nodes = self._rng.sample(self._world.names, min(3, len(self._world.names)))
            await action(name, (2 * nodes)[:3])
        for node in [*self._world.wrong, self._rng.choice(self._world.names)]:
            await self._probe_clock(node)
        await asyncio.sleep(0.1)

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close()

    def _client(self, node: str, session: Session | None = None) -> AsyncClient:
        client = self._clients[self._world.addresses[node]]
        client.session = session or Session()
        return client

    async def _record(self, change: Change, node: str, call: Awaitable[object]) -> bool:
        """Make a write and record its outcome. Returns whether it was acknowledged."""
        change.node, change.durable, change.begun = node, self._world.has_disk(node), now()
        try:
            await call
        except GossipError as error:
            change.outcome = Outcome.UNKNOWN if error.may_have_taken_effect else Outcome.NOTHING
        else:
            change.outcome = Outcome.DONE
        change.ended = now()
        return change.outcome is Outcome.DONE

    async def _add_to_window(self, name: str, nodes: list[str]) -> None:
        for digit, node in enumerate(nodes):
            increment = WindowIncrement(key=f"window/{name}", digit=digit)
            self._world.history.window_increments.append(increment)
            first, was_wrong = int(time.time() // WINDOW), node in self._world.wrong
            call = self._client(node).counter.add(increment.key, 4**digit, window=WINDOW, keep=KEEP)
            await self._record(increment, node, call)
            if not was_wrong and node not in self._world.wrong:
                increment.windows = range(first, int(time.time() // WINDOW) + 1)

    async def _exceed_limit(self, name: str, nodes: list[str]) -> None:
        """Send one hit too many to a node, and then another one to a second node that has seen them."""
        node, other, _ = nodes
        begun, window, allowed = now(), time.time() // KEEP, []
        has_wrong_clock = bool(self._world.wrong & {node, other})
        client = self._client(node)
        with suppress(GossipError):
            for _hit in range(LIMIT + 1):
                allowed += [(await client.counter.limit(f"limit/{name}", LIMIT, window=KEEP)).allowed]
            await client.counter.get(f"limit/{name}", window=KEEP)  # only a read puts the hits into the session
            client = self._client(other, client.session)
            allowed += [(await client.counter.limit(f"limit/{name}", LIMIT, window=KEEP)).allowed]
        if window == time.time() // KEEP and not has_wrong_clock and not self._world.wrong & {node, other}:
            self._world.history.bursts.append(Burst((node, other), begun, now(), tuple(allowed)))

    async def _delete_counter(self, name: str, nodes: list[str]) -> None:
        """Add 1, delete that at a second node, and add 4 at a third one that may not have seen the delete."""
        first, second, third = nodes
        counter = DeletedCounter(f"deleted/{name}")
        client = self._client(first)
        if await self._record(Change(), first, client.counter.add(counter.key, 1)):
            self._world.history.deleted_counters.append(counter)
            if await self._record(
                counter.delete, second, self._client(second, client.session).counter.delete(counter.key)
            ):
                await self._record(counter.increment, third, self._client(third).counter.add(counter.key, 4))

    async def _probe_clock(self, node: str) -> None:
        clock, rejected = self._world.clocks.get(node), False
        try:
            await self._client(node).kv.put(f"clock/{node}", "x", ttl=1, durability="memory")
        except GossipError as error:
            if error.reason != Reason.CLOCK_WRONG:
                return
            rejected = True
        if clock is not None and clock == self._world.clocks.get(node):
            self._world.history.timed_calls.append(TimedCall(node, *clock, now(), rejected))


async def read_windows(client: AsyncClient, act: int, begun: float) -> dict[tuple[str, int], int]:
    """The act's windowed counters since `begun`, by key and number of the window."""
    found: dict[tuple[str, int], int] = {}
    latest = int(time.time() // WINDOW)
    number = int((time.time() - (now() - begun)) // WINDOW) - 1
    while number <= latest:
        current = int(time.time() // WINDOW)
        listing = client.counter.list(f"window/{act}/", window=WINDOW, ago=current - number)
        counters = {(counter.key, number): counter.value async for counter in listing}
        if current == time.time() // WINDOW:  # otherwise `ago` may have meant the next window
            found |= counters
            number += 1
    return found
