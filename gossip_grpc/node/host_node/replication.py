"""Exchanges totals between a host's table and its node. Runs in the node's event loop.

**Each hit counts once.** A transaction first moves a row's unsent hits into `share`, and the node then raises its own
share of the counter to that value. If the process dies in between, or before the node's commit, its successor finds the
difference and adds it.

**Clearing.** A reset cancels only the hits that its node has seen. So the node also increments a short-lived *notice*,
a counter that names the keys, and other hosts then discard their unsent hits of those keys.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from sqlite3 import Connection

from gossip_grpc.client.limiter.host import table
from gossip_grpc.client.limiter.host.database import TableLockedError, write_transaction
from gossip_grpc.client.limiter.host.table import NO_ROW, ROWS_PER_BATCH, HitRow, HitTable, RowId
from gossip_grpc.common.rate_limit import is_near_limit
from gossip_grpc.core.crdt.counter.share_tables import ShareTable
from gossip_grpc.core.model.records import Window
from gossip_grpc.errors import GossipError, ProtocolError
from gossip_grpc.gen.gossip.v1.common_pb2 import DURABILITY_DISK
from gossip_grpc.node.bare_node import BareNode

BATCH_INTERVAL = 2.0
"""Seconds between two batches of the hits that are far from their limits, and between two checks of the node."""

EXCHANGE_PAUSE = 0.002
"""Seconds for which the node leaves the table to the workers between two transactions."""

LOCK_TIMEOUT = 2.0

LAST_BATCH_TIMEOUT = 1.0
"""Seconds for which a stopping node without peers copies hits to its own disk. The table keeps the rest."""

MAX_NODE_IDS = 8

NOTICE_WINDOW = 2_000
"""The window length of a notice in milliseconds. A notice is ignored after the next window."""

_KEY_NOTICE, _PREFIX_NOTICE = "\x01=", "\x01*"


class TableReplicator(asyncio.DatagramProtocol):
    """Keeps one table and one ready node in step."""

    def __init__(
        self, node: BareNode, hits: HitTable, owns_table: Callable[[], bool], request_sweep: Callable[[], object]
    ) -> None:
        self._node, self._table = node, hits
        self._windows, self._writes = node.engine.store.windows, node.engine.writes
        self._woken = asyncio.Event()
        self._port = 0
        self._node_ids: list[str] = []
        self._received: set[RowId] = set()
        self._notices: set[str] = set()
        self._sent_version: object = None
        self._problem = ""
        self._needs_reload = True
        self._owns_table, self._request_sweep = owns_table, request_sweep
        self._is_caught_up = False
        self._batch_waiters: list[asyncio.Event] = []
        self._is_writing = self._is_stopping = self._is_called = self._is_batch_due = False

    def datagram_received(self, *_: object) -> None:
        """Wake up, because a worker has asked for a batch."""
        self._is_called = True
        self._woken.set()

    def request_stop(self) -> None:
        """Make `run` return after it has handed all hits to the node."""
        self._is_stopping = True
        self.request_batch()

    async def run(self) -> None:
        """Exchange totals until `request_stop`."""
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(lambda: self, local_addr=("127.0.0.1", 0))
        self._port = transport.get_extra_info("sockname")[1]
        self._windows.listeners.append(self._on_totals)
        self._windows.reset_listeners.append(self._on_totals)
        self._node.driver.on_sync_change(self.request_batch)
        try:
            is_last = False
            while not is_last:
                await self._woken.wait()
                self._woken.clear()
                if not self._owns_table():
                    return
                is_last = self._is_stopping
                waiters, self._batch_waiters = self._batch_waiters, []
                try:
                    await self._exchange(is_requested=bool(waiters))
                except (GossipError, ProtocolError) as error:
                    self._needs_reload = True
                    self._received.clear()
                    with suppress(GossipError):
                        await self._query(self._table.update_report, {"problem": describe_problem(str(error))})
                for waiter in waiters:
                    waiter.set()
            changes: dict[str, object] = {"port": 0, "problem": ""}
            if not self._is_caught_up:
                changes["has_peers"] = False  # the totals must not count as recent
            with suppress(GossipError):
                await self._query(self._table.update_report, changes)
        finally:
            transport.close()

    def request_batch(self, *_: object) -> None:
        """Send a batch without waiting for the interval."""
        self._is_batch_due = True
        self._woken.set()

    async def complete_batch(self) -> None:
        """Hand all hits so far to the node, for another host that has asked."""
        self._batch_waiters.append(done := asyncio.Event())
        self.request_batch()
        await done.wait()

    def on_caught_up(self) -> None:
        """Tell the workers that the table is filled, once it has the totals that the node has now."""
        self._is_caught_up = True
        self.request_batch()

    def _on_totals(self, shares: ShareTable, keys: Sequence[str]) -> None:
        if self._is_writing or shares.number < _current_number(shares.length) - 1:
            return
        for key in filter(shares.totals.__contains__, keys):
            if key.startswith((_KEY_NOTICE, _PREFIX_NOTICE)):
                self._notices.add(key)
            else:
                self._received.add((shares.length, shares.number, key))
            self._woken.set()

    async def _exchange(self, *, is_requested: bool) -> None:
        if not self._is_batch_due:
            if not self._needs_reload:
                await self._exchange_urgent()
            return
        self._is_batch_due, self._problem = False, ""
        is_caught_up = self._is_caught_up
        engine, report = self._node.engine, await self._query(table.read_report)
        has_peers = is_requested or engine.sync_state.reachable > 1 or bool(engine.view.broadcast.links)
        with suppress(ProtocolError):
            self._writes.check_clock()
            self._request_sweep()
        is_table_new = report.node_ids.split() != self._node_ids
        if self._needs_reload or is_table_new:
            await self._reload(report.node_ids.split())
        if is_caught_up and has_peers and not (report.has_peers and report.port == self._port):
            await self._exchange_urgent()  # the port ends the wait of first calls
            # Before the scan, so that no urgent hit falls between the two.
            await self._query(self._table.update_report, {"port": self._port, "has_peers": True})
        version = await self._query(self._table.read_version)
        self._is_called |= version != self._sent_version and has_peers  # a datagram can be lost
        await self._exchange_urgent()
        if self._is_stopping or (has_peers and version != self._sent_version):
            await self._apply_clears()
            with suppress(TimeoutError):
                async with asyncio.timeout(None if has_peers else LAST_BATCH_TIMEOUT):
                    await self._send_rows(includes_sent=False)
            self._sent_version = None if self._problem else version
        if not is_caught_up:
            return
        if not engine.sync_state.is_in_sync and (self._node.config.join or engine.sync_state.members > 1):
            self._problem = f"the node {engine.sync_state.problem}; check the seeds and the network"
        changes = {"port": self._port, "has_peers": has_peers, "problem": describe_problem(self._problem)}
        await self._query(self._table.update_report, changes | {"is_importing": False})

    async def _reload(self, node_ids: list[str]) -> None:
        """Compare every key, because the node or the table is new."""
        own = self._node.config.node_id
        self._node_ids = [*(one for one in node_ids if one != own), own][-MAX_NODE_IDS:]
        await self._query(self._table.save_node_ids, " ".join(self._node_ids))
        await self._apply_clears()
        await self._send_rows(includes_sent=True)
        for shares in self._list_live_windows():
            keys = (key for key in shares.totals if not key.startswith((_KEY_NOTICE, _PREFIX_NOTICE)))
            await self._merge_rows([(shares.length, shares.number, key) for key in keys], sends_all=False)
        self._needs_reload, self._sent_version = False, None

    def _list_live_windows(self) -> list[ShareTable]:
        windows = self._windows
        return [windows.table(one, _current_number(one) + step) for one in windows.lengths("") for step in (-1, 0, 1)]

    async def _exchange_urgent(self) -> None:
        while self._notices:
            notice = self._notices.pop()
            key = notice[len(_KEY_NOTICE) :]
            await self._query(
                table.discard_unsent, *((key, key) if notice.startswith(_KEY_NOTICE) else table.span_prefix(key))
            )
        if self._is_called:
            self._is_called = False
            await self._apply_clears()
            await self._merge_rows(await self._query(table.take_urgent), sends_all=True)
        received, self._received = self._received, set()
        await self._merge_rows(sorted(received), sends_all=False)

    async def _send_rows(self, *, includes_sent: bool) -> None:
        start: RowId | None = (1, 0, "")
        while start is not None:
            names, start = await self._query(table.scan_own_rows, start, includes_sent)
            await self._merge_rows(names, sends_all=True)
            if start is not None:
                await asyncio.sleep(EXCHANGE_PAUSE)
                await self._exchange_urgent()

    async def _merge_rows(self, names: list[RowId], *, sends_all: bool) -> None:
        for first in range(0, len(names), ROWS_PER_BATCH):
            if first:
                await asyncio.sleep(EXCHANGE_PAUSE)
            if self._node.driver.is_disk_lagging:
                await self._node.running.wait_durable(DURABILITY_DISK)
            batch = names[first : first + ROWS_PER_BATCH]
            while (amounts := await self._query(self._update_rows, batch, sends_all)) is None:
                await self._apply_clears()
            if amounts:
                self._write(partial(self._add_amounts, amounts))

    def _update_rows(self, db: Connection, names: list[RowId], sends_all: bool) -> list[tuple[RowId, int, int]] | None:
        """Store the node's totals in rows, and return what it must add, with each `keep`. None if a clear is due."""
        amounts, changed, free, is_writable = [], [], self._writes.free_records, self._is_writable()
        unix = time.time_ns() // 1_000_000
        with self._table.use_reserve(db), write_transaction(db):
            if table.list_clears(db):
                return None
            has_room = self._table.has_room(db)
            for name in names:
                length, number, key = name
                row, shares = table.read_row(db, name), self._windows.table(length, number)
                sliding = row.sliding | (shares.keep_of(key) > 0)
                if (number + 1 + sliding) * length <= unix or (row is NO_ROW and not has_room):
                    continue
                stored = shares.added_by(key, self._node_ids)
                missing, unsent = max(row.share - stored, 0), row.unsent
                total = shares.totals.get(key, 0) + missing + unsent
                if (missing or unsent) and (sends_all or is_near_limit(row.quota, row.quota - total, unsent, unsent)):
                    free -= not stored
                    if free < 0 and key not in shares.totals:
                        self._problem = "the node is full; raise the option max_records"
                    elif is_writable:
                        missing += max(unsent, 0)
                        amounts += [(name, one, (length if sliding else 0)) for one in (missing, min(unsent, 0)) if one]
                        unsent = 0
                if (new := HitRow(total, unsent, stored + missing, row.quota, sliding)) != row:
                    changed.append((name, new))
            table.write_rows(db, changed)
        return amounts

    def _is_writable(self) -> bool:
        try:
            self._writes.check_windows_writable()
        except ProtocolError as error:
            self._problem = str(error)
            return False
        return True

    def _add_amounts(self, amounts: list[tuple[RowId, int, int]], now: float) -> None:
        periods: dict[tuple[int, int, int], dict[str, int]] = {}
        for (length, number, key), amount, keep in amounts:
            if amount > 0:
                periods.setdefault((length, number, keep), {})[key] = amount
            else:
                self._writes.add(Window(key, length, number), amount, now, keep=keep)
        for period, batch in periods.items():
            self._writes.add_accepted(period, batch, now)

    async def _apply_clears(self) -> None:
        while clears := await self._query(table.list_clears):
            for first, last, nanoseconds in clears:
                unix = nanoseconds // 1_000_000
                notice = (
                    NOTICE_WINDOW,
                    unix // NOTICE_WINDOW,
                    (_KEY_NOTICE if first == last else _PREFIX_NOTICE) + first,
                )
                if self._node.engine.view.broadcast.links and self._is_writable():
                    self._write(partial(self._add_amounts, [(notice, 1, NOTICE_WINDOW)]))
                windows = [
                    Window(key, shares.length, shares.number)
                    for shares in self._list_live_windows()
                    if shares.number * shares.length <= unix
                    for key in ([first] if first == last else shares.keys.after(first))
                    if shares.totals.get(key) and key != notice[2]
                ]
                for count, window in enumerate(windows, 1):
                    self._write(partial(self._writes.reset, window))
                    if not count % ROWS_PER_BATCH:
                        await self._node.running.wait_durable(DURABILITY_DISK)
            await self._node.running.wait_durable(DURABILITY_DISK)
            await self._query(table.remove_clears, clears)

    def _write(self, work: Callable[[float], object]) -> None:
        self._is_writing = self._node.driver.disk.is_commit_urgent = True
        try:
            self._node.running.apply_write(work)
        finally:
            self._is_writing = False

    async def _query[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Use the table. Most of a wait for its lock is spent in the event loop, so that heartbeats continue."""
        deadline = time.monotonic() + LOCK_TIMEOUT
        while True:
            try:
                return self._table.database.run(EXCHANGE_PAUSE, work, *arguments)
            except TableLockedError:
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(EXCHANGE_PAUSE)


def _current_number(length: int) -> int:
    return time.time_ns() // 1_000_000 // length


def describe_problem(cause: str) -> str:
    """Return the text of `problem` for a cause, or nothing without one."""
    return cause and f"hits are not shared with other hosts: {cause}"
