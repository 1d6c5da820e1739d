"""Clients for the guarantees `conditions`, `copies` and `batches`."""

import asyncio
import math
import os
from contextlib import suppress
from random import Random

from gossip_grpc.client import Durability, GossipError, KeyValueEventKind, Session, UnavailableError
from tests.field.history import BATCH_KEYS, BatchView, ConfirmedWrite, Outcome, Update, now
from tests.field.world import World

TIMEOUT = 2.0
"""Seconds for a call."""

INTERVAL = 0.4
"""Seconds between two steps."""

BATCH_PREFIX = "batch/"

BATCH_SIZES = (100, 100, 100_000)
"""Bytes of a batch. The largest does not fit into one frame between sites."""

VERSION_DIGITS = 8


class RecordWorker:
    """Updates a key from two nodes at once, waits for the copy of a write, and rewrites a batch."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._clients = {at: world.keys.client(at, timeout=TIMEOUT) for at in world.places}
        self._readers = {at: world.keys.client(at, timeout=TIMEOUT, sessions=False) for at in world.places}
        self._count = 0

    def begin(self) -> None:
        """Each act has its own keys."""

    async def step(self) -> None:
        self._count += 1
        node, other = self._rng.sample(self._world.deployment.nodes, 2)
        neighbour = self._rng.choice([one for one in self._world.deployment.nodes if one.zone == node.zone])
        key = f"ledger/{node.zone}/{self._world.act}"
        await asyncio.gather(self._append(key, node.name, "a"), self._append(key, neighbour.name, "b"))
        with suppress(GossipError):
            await self._confirm_write(node.name)
        with suppress(GossipError):
            await self._rewrite_batch(node.name, other.name)
        await asyncio.sleep(INTERVAL)

    async def close(self) -> None:
        for client in (*self._clients.values(), *self._readers.values()):
            await client.close()

    async def _append(self, key: str, node: str, suffix: str) -> None:
        """Append a unique word to a value, so that the final value shows how often each update was applied."""
        update = Update(key=key, word=f"{self._count}{suffix}", node=node, begun=now())
        self._world.history.updates.append(update)
        client = self._readers[self._world.addresses[node]]
        try:
            await client.kv.update(key, lambda words: f"{words} {update.word}", default="", retry_for=TIMEOUT)
        except GossipError as error:
            update.outcome = Outcome.UNKNOWN if error.may_have_taken_effect else Outcome.NOTHING
        else:
            update.outcome = Outcome.DONE
        update.ended = now()

    async def _confirm_write(self, node: str) -> None:
        """Write, wait for a copy, and then look for the write at the node that has confirmed it."""
        client, key, begun = self._clients[self._world.addresses[node]], f"copied/{self._count}", now()
        client.session = Session()
        request = client.with_receipt()
        await request.kv.put(key, "x", durability="memory")
        holder, *_ = await request.wait_for_copies()
        if holder.node_id not in self._world.addresses:
            return  # a job that embeds a node serves no clients, and its copy ends with it
        write = ConfirmedWrite(key, holder.node_id, holder.durability is Durability.DISK, begun, now())
        self._world.history.confirmed_writes.append(write)
        found = await self._readers[self._world.addresses[holder.node_id]].kv.get(key, default=None)
        write.was_missing = found is None

    async def _rewrite_batch(self, node: str, other: str) -> None:
        size = self._rng.choice(BATCH_SIZES) // BATCH_KEYS
        batch = {
            f"{BATCH_PREFIX}{key}": f"{self._count:0{VERSION_DIGITS}}".encode() + os.urandom(size)
            for key in range(BATCH_KEYS)
        }
        await self._readers[self._world.addresses[node]].kv.put_many(batch)
        listing = self._readers[self._world.addresses[other]].kv.list(BATCH_PREFIX)
        versions = [int(entry.value[:VERSION_DIGITS]) async for entry in listing]
        self._world.history.batch_views.append(BatchView(f"a listing at {other}", tuple(versions)))


class BatchWatcher:
    """Watches the batch at one address, and records its copy whenever the watch marks the end of a batch."""

    def __init__(self, world: World, address: str) -> None:
        self._world = world
        self._address = address
        self._client = world.keys.client(address, sessions=False)

    async def follow(self, begun: asyncio.Event) -> None:
        begun.set()
        while True:
            with suppress(UnavailableError):  # no node has been at this address yet
                await self._record_views()
            await asyncio.sleep(1.0)

    async def close(self) -> None:
        await self._client.close()

    async def _record_views(self) -> None:
        versions: dict[str, int] = {}
        is_current = False  # a change can arrive between two chunks of a snapshot, while the copy is still incomplete
        async for event in self._client.kv.watch(BATCH_PREFIX, reconnect=math.inf):
            if event.kind is KeyValueEventKind.RESET:
                versions.clear()
                is_current = False
            elif event.kind is KeyValueEventKind.CURRENT:
                is_current = True
            elif event.entry is not None:
                versions[event.key] = int(event.entry.value[:VERSION_DIGITS])
            if is_current and not event.batch_continues:
                reader = f"a watch at {self._world.node_at(self._address)}"
                self._world.history.batch_views.append(BatchView(reader, tuple(versions.values())))
