"""Clients for the guarantees `staleness` and `gaps`.

Each node gets a steady *beat*: a numbered write and an event. A mirror and a subscriber stay at each address, so that
both sides of every partition are observed. One more subscriber fails over between all addresses.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress

from gossip_grpc.client import AsyncMirror, GossipError, ResetCause, UnavailableError
from tests.field.history import MirrorSample, Outcome, Publication, Subscription, now
from tests.field.world import World

PREFIX = "beat/"

INTERVAL = 0.3
"""Seconds between two beats of a node, and between two samples of the mirrors."""

TIMEOUT = 5.0
"""Seconds for a call."""


class BeatWriter:
    """Writes and publishes at one node."""

    def __init__(self, world: World, node: str) -> None:
        self._world = world
        self._node = node
        self._clients = {at: world.keys.client(at, timeout=TIMEOUT, sessions=False) for at in world.places}
        self._count = 0

    def begin(self) -> None:
        """The numbers continue from act to act."""

    async def step(self) -> None:
        client = self._clients[self._world.addresses[self._node]]
        self._count += 1
        event = Publication(payload=f"{self._node}-{self._count}", node=self._node, begun=now())
        self._world.history.beats.append(event)
        with suppress(GossipError):
            await client.event.publish(PREFIX, event.payload)
            event.outcome = Outcome.DONE
            await client.kv.put(PREFIX + self._node, str(self._count), durability="memory")
        await asyncio.sleep(INTERVAL)

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close()


class Consumer:
    """Mirrors and subscribes to the beats, at one address or at several.

    Attributes:
        mirror: None until a node has responded.
    """

    def __init__(self, world: World, addresses: Sequence[str]) -> None:
        self.mirror: AsyncMirror | None = None
        self._world = world
        self._addresses = addresses
        self._client = world.keys.client(list(addresses), timeout=TIMEOUT, sessions=False)
        self._subscription: Subscription | None = None

    @property
    def name(self) -> str:
        """The name of its node; empty while no node has its address."""
        return self._world.node_at(self._addresses[0]) if len(self._addresses) == 1 else "any node"

    async def follow_keys(self, begun: asyncio.Event) -> None:
        while True:
            if not self.name:
                begun.set()
            with suppress(UnavailableError):  # no node has been at this address yet
                async with self._client.kv.mirror(PREFIX) as self.mirror:
                    begun.set()
                    await asyncio.Future()
            await asyncio.sleep(INTERVAL)

    async def follow_events(self, begun: asyncio.Event) -> None:
        while self._subscription is None:
            if not self.name:
                begun.set()
            with suppress(UnavailableError):  # likewise
                async for received in self._client.event.subscribe(PREFIX, reconnect=math.inf):
                    begun.set()
                    subscription = self._subscription = self._subscription or Subscription(now())
                    if received.event is not None:
                        subscription.payloads.add(str(received.event.payload))
                    elif received.reset_cause is ResetCause.EVENTS_MAY_BE_LOST:
                        subscription.last_gap = now()
            await asyncio.sleep(INTERVAL)

    def record_subscription(self) -> None:
        """Enter the subscription into the history, if it can reach a node."""
        if self.name and self._subscription is not None:
            self._world.history.subscriptions[f"the subscriber at {self.name}"] = self._subscription

    async def close(self) -> None:
        await self._client.close()


class MirrorSampler:
    """Reads all mirrors at the same moment."""

    def __init__(self, world: World, consumers: Sequence[Consumer]) -> None:
        self._world = world
        self._consumers = consumers

    def begin(self) -> None:
        """Nothing to reset."""

    async def step(self) -> None:
        samples = {
            consumer.name: MirrorSample(
                {key.removeprefix(PREFIX): int(value) for key, value in mirror.items()}, bool(mirror.problem)
            )
            for consumer in self._consumers
            if consumer.name and (mirror := consumer.mirror) is not None
        }
        self._world.history.samples.append((now(), samples))
        await asyncio.sleep(INTERVAL)

    async def close(self) -> None:
        """It has no client."""
