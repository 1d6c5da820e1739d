"""Shares the disk between clients. A write waits for whole commits, so large writes must not pile up in one."""

import asyncio
from collections import deque
from contextlib import suppress

from gossip_grpc.errors import LocalError
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.storage.writer import Storage

BULK_REQUEST_BYTES = 64 << 10
"""A larger request is a bulk write, and so is each batch of `PutMany`. Pipelines bound the smaller ones."""

MAX_UNSAVED_BULK_WRITES = 3
"""Enough to prepare the next commit while one is running."""


class BulkWriteGate:
    """Admits a node's bulk writes in their order of arrival, as fast as the disk saves them."""

    def __init__(self, driver: Driver, storage: Storage | None) -> None:
        self._driver = driver
        self._storage = storage
        self._lock = asyncio.Lock()
        self._tickets: deque[int] = deque(maxlen=MAX_UNSAVED_BULK_WRITES)  # each covers the writes before one turn

    async def wait_for_turn(self) -> None:
        """Wait until few bulk writes are unsaved. The caller must then write without awaiting anything first."""
        if self._storage is None:
            return
        async with self._lock:
            await self._driver.wait_submitted()
            self._tickets.append(self._storage.ticket)
            with suppress(LocalError):  # the write itself reports a failing disk
                await self._storage.wait_saved(self._tickets[0])
