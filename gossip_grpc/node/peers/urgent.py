"""Propagates failures and service changes to peers while the disk is full or stalled.

Anti-entropy cannot carry the *urgent* records of core/disclosure.py, since a delta would include the clients' unsaved
writes. So they are pushed as rumors, and resent until they are on disk.
"""

import asyncio
import contextlib
from collections.abc import Callable, Hashable

from gossip_grpc.core.disclosure import find_urgent_records
from gossip_grpc.core.model.changes import DiskChanges
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.errors import ProtocolError
from gossip_grpc.node.storage.writer import Storage

DISK_WAIT_TIMEOUT = 0.5
"""Seconds that an urgent record waits for the disk before it is sent anyway."""

RESEND_INTERVAL = 2.0
"""Seconds between resends of unsaved records, in case a rumor was lost."""

MAX_RESENT_RECORDS = 250
"""The most records per resend. Further records take turns."""


class UrgentWrites:
    """This node's urgent records that are not on its disk yet, at most one for each slot.

    Args:
        push: sends records to some peers without waiting for the disk.
    """

    def __init__(self, storage: Storage, push: Callable[[list[Record]], object]) -> None:
        self._storage = storage
        self._push = push
        self._unsaved: dict[tuple[Kind, Hashable], tuple[Record, int]] = {}  # with their tickets
        self._pushed_ticket = 0
        self._has_news = asyncio.Event()

    def track(self, changes: DiskChanges, ticket: int) -> None:
        """Track the urgent records among changes that were submitted to the disk."""
        for record in find_urgent_records(changes) if changes.has_own_writes else ():
            self._unsaved[record.kind, record.slot] = record, ticket
            self._has_news.set()

    async def run(self) -> None:
        """Push the records that the disk has not saved in time, for as long as the node runs."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RESEND_INTERVAL if self._unsaved else None):
                    await self._has_news.wait()
            self._has_news.clear()
            ticket = self._storage.ticket
            with contextlib.suppress(ProtocolError, TimeoutError):
                async with asyncio.timeout(DISK_WAIT_TIMEOUT):
                    await self._storage.wait_saved(ticket)
            saved = self._storage.saved_ticket
            self._unsaved = {slot: entry for slot, entry in self._unsaved.items() if entry[1] > saved}
            if saved < ticket and (records := self._take_due(ticket)):
                self._push(records)

    def _take_due(self, ticket: int) -> list[Record]:
        """Return the records up to a ticket that were never pushed or, if there are none, the next ones to resend."""
        slots = [slot for slot, (_, queued) in self._unsaved.items() if self._pushed_ticket < queued <= ticket]
        self._pushed_ticket = ticket
        records = []
        for slot in (
            slots or [slot for slot, (_, queued) in self._unsaved.items() if queued <= ticket][:MAX_RESENT_RECORDS]
        ):
            record, _ = self._unsaved[slot] = self._unsaved.pop(slot)  # to the end of the queue
            if record.sequence <= self._storage.reserve_of(record.origin):
                records.append(record)
        return records
