"""`RunningNode`, the servicers' interface to their node: the write path, paginated listings, watches and backups.

A servicer method reads the request, calls the engine, and builds the response. It never awaits between reading and
changing state. A missed deadline cancels it only at an await, so no write is left half done. Building a page yields to
other tasks regularly, however much data the node has.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from gossip_grpc.core.broadcast import RECENT_TTL
from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.core.model.changes import Update
from gossip_grpc.core.model.records import Dot
from gossip_grpc.core.replica.capacity import ProcessMemory
from gossip_grpc.core.replica.store import Store
from gossip_grpc.errors import LocalError, NotReadyError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.gen.gossip.v1.history_pb2 import Author
from gossip_grpc.node.calls.bulk_writes import BULK_REQUEST_BYTES, BulkWriteGate
from gossip_grpc.node.calls.caller import Caller, client_of
from gossip_grpc.node.calls.disk_monitor import DiskMonitor
from gossip_grpc.node.calls.page_tokens import ListedData, PageStart, PageTokens
from gossip_grpc.node.calls.pages import fill_page
from gossip_grpc.node.calls.session_waits import SessionWaits
from gossip_grpc.node.copies.requests import CopyRequests
from gossip_grpc.node.copies.unconfirmed import UnconfirmedWrites
from gossip_grpc.node.copies.waits import CopyWaits
from gossip_grpc.node.fleet.heartbeats import ClientHeartbeats
from gossip_grpc.node.fleet.sync_preference import SyncPreference
from gossip_grpc.node.memory_budget import Charge, MemoryBudget, Use
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.queries import asking
from gossip_grpc.node.server.access.audit import AuditLog
from gossip_grpc.node.server.access.certificates import Certificates
from gossip_grpc.node.server.access.guard import AccessGuard
from gossip_grpc.node.server.diagnostics.memory import MemoryAccount
from gossip_grpc.node.server.diagnostics.saturation import SaturationMonitor
from gossip_grpc.node.server.diagnostics.vitals import Vitals
from gossip_grpc.node.server.fairness.clients import ClientTable
from gossip_grpc.node.server.fairness.slow_readers import KEPT_SHARE, MAX_UNREAD_BYTES, kept_calls
from gossip_grpc.node.storage.backups import write_snapshot
from gossip_grpc.node.storage.journal import Journal
from gossip_grpc.node.storage.writer import Storage
from gossip_grpc.node.watch.cursor import WatchView
from gossip_grpc.node.watch.key_log import KeyLog
from gossip_grpc.node.watch.member_view import MemberEvents
from gossip_grpc.node.watch.quota import Watchers
from gossip_grpc.node.wire import common
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.logs import get_logger


class RunningNode:
    """A running node, as its servicers see it.

    Args:
        config: the configuration, with the advertised peer address.
        budget: the memory for calls.
        sessions: makes calls wait for the writes of their sessions.
        keys: the change log for watchers of keys and events.
        members: the change log for watchers of members.
        wait_ready: waits until the node accepts writes.
        leave: leaves the cluster, and returns the number of peers that know of it.
        metrics: renders the node's Prometheus metrics.
        import_metrics: imports what `metrics` needs, which a node without an HTTP port has not.
        request_stop: asks the node's owner to stop it, with a reason.

    Attributes:
        peer_address: the advertised address for peers.
        client_address: the advertised address for clients.
        client_engine: the engine that serves the client port.
        journal: the history journal, while the node keeps one.
        backed_up_at: the Unix time at which the node last sent a whole backup; 0 if it has sent none.
        author: the client whose write is being applied.
    """

    def __init__(
        self,
        config: Config,
        *,
        budget: MemoryBudget,
        driver: Driver,
        storage: Storage | None,
        sessions: SessionWaits,
        keys: KeyLog,
        members: MemberEvents,
        watchers: Watchers,
        certificates: Certificates,
        wait_ready: Callable[[], Awaitable[object]],
        leave: Callable[[], Awaitable[int]],
        metrics: Callable[[], str],
        import_metrics: Callable[[], Awaitable[None]],
        request_stop: Callable[[str], None],
    ) -> None:
        self.config = config
        self.driver = driver
        self.engine = driver.engine
        self.limits = config.limits
        self.storage = storage
        self.sessions = sessions
        self.page_tokens = PageTokens(driver, sessions)
        self.keys = keys
        self.members = members
        self.watchers = watchers
        self.certificates = certificates
        self.wait_ready = wait_ready
        self.leave = leave
        self.metrics = metrics
        self.import_metrics = import_metrics
        self.request_stop = request_stop
        self.started = driver.now()
        self.stopped_at: float | None = None
        self._backup_lock = asyncio.Lock()
        self.peer_address = self.client_address = self.client_engine = ""
        self.journal: Journal | None = None
        self.backed_up_at = 0.0
        self.author: Caller | Author | None = None
        self.memory = MemoryAccount(driver, storage, watchers)
        self.budget = budget
        self.engine.writes.capacity.watch_process(lambda: ProcessMemory(*budget.limits.measure_tightest()))
        self.queries = asking.NodeQueries(driver)
        copy_requests = CopyRequests(driver, storage, sessions, self.queries)
        self.copies = CopyWaits(driver, storage, copy_requests)
        self.unconfirmed = UnconfirmedWrites(driver, storage, copy_requests)
        self.disk = DiskMonitor(driver, storage, config.http_listen)
        self.disk.on_change.append(driver.disk.send_saved_records)
        self.bulk_writes = BulkWriteGate(driver, storage)
        self.heartbeats = ClientHeartbeats(driver, self.disk, watchers, config.max_connection_age)
        self.sync_preference = SyncPreference(driver)
        self.guard = AccessGuard(
            certificates.access, certificates.clients, AuditLog(config.node_id), config.max_connection_age
        )
        self.clients = ClientTable(self.guard, budget)
        self.saturation = SaturationMonitor(config.node_id, watchers, self.clients)
        self.vitals = Vitals(driver)
        self.vitals.on_loop_lag.append(lambda _: self.clients.sweep())
        self._attach_budget()
        self.vitals.on_loop_lag.append(lambda _: self.saturation.take_sample())
        driver.background.run("measuring lateness and clocks", self.vitals.watch_loop_lag)
        driver.background.run("measuring lateness and clocks", self.vitals.watch_clocks)

    def _attach_budget(self) -> None:
        budget, responses = self.budget, self.clients.responses
        self.memory.add_part("responses", lambda: responses.used + 2 * responses.encoded_bytes)
        self.memory.add_part("calls", lambda: budget.used - budget.held[Use.RESPONSES] - budget.held[Use.WAITS])
        budget.caches += [self._scale_buffers, *(log.scale for log in self.watchers.logs)]
        self._limit_kept_calls()
        budget.on_resize += [self._limit_kept_calls, self._on_resize]
        budget.sweeps += [self._expire_broadcasts, *(log.responses.clear for log in self.watchers.logs)]
        self.vitals.on_loop_lag.append(lambda _: budget.follow_limit(time.monotonic()))
        self.vitals.on_loop_lag.append(lambda _: budget.sweep_caches(time.monotonic()))

    def _limit_kept_calls(self) -> None:
        kept_calls.max_bytes = min(int(KEPT_SHARE * self.budget.division.calls), MAX_UNREAD_BYTES)

    def open_wait_charge(self, caller: Caller | None) -> Charge:
        """See `ClientTable.open_wait_charge`."""
        return self.clients.open_wait_charge(caller)

    def _expire_broadcasts(self) -> None:
        self.engine.expire_broadcast_cache(self.driver.now())
        self.driver.stamps.expire(RECENT_TTL)

    def _scale_buffers(self, fraction: float) -> None:
        self.engine.scale_broadcast_cache(fraction)
        self.queries.max_unread_bytes = int(max(fraction, 1 / 16) * asking.MAX_UNREAD_BYTES)

    def _on_resize(self) -> None:
        limit, data, calls = self.budget.division
        self.engine.writes.capacity.resize(data)
        log = get_logger(node_id=self.config.node_id)
        log.info("the memory limit has changed", limit_bytes=limit, data_bytes=data, call_bytes=calls)

    @property
    def sync_state(self) -> SyncState:
        """Whether the node's view of its cluster is current. `driver.on_sync_change` reports changes."""
        return self.engine.sync_state

    def encode_sync_state(self) -> common_pb2.SyncState:
        """Return the sync state for a response. The engine's own state is frozen once the node has stopped."""
        if self.stopped_at is not None:
            return common.encode_stopped_state(self.sync_state, self.stopped_at, self.driver.now())
        return common.encode_sync_state(self.sync_state, self.driver.now())

    async def write[M: Message](
        self,
        request: Any,
        context: Any,
        verb: Callable[[float], tuple[M, Sequence[Dot]]],
        *,
        on_disk: bool = True,
        author: Author | None = None,
    ) -> M:
        """Execute a client's write: wait for its session, apply and replicate it, and wait for the disk.

        Args:
            request: the request, with a session, and with a durability if `on_disk` is set.
            context: the gRPC context; None for an in-process call.
            verb: validates and applies the write at the given time. Returns the response, and the dots for its session
                token.
            on_disk: whether the write is persisted. Events are not.
            author: as for `apply_write`.

        Raises:
            ProtocolError: the write was rejected, or it was applied in memory but the disk is failing.
        """
        await self.sessions.wait_for_session(request, context)
        durability = self.resolve_durability(request.durability) if on_disk else common_pb2.DURABILITY_MEMORY
        waits_for_disk = durability == common_pb2.DURABILITY_DISK
        if waits_for_disk and context is not None and request.ByteSize() > BULK_REQUEST_BYTES:
            await self.admit_bulk_write(context)
        response, dots = self.apply_write(verb, context, waits_for_disk=waits_for_disk, author=author)
        clock = self.engine.store.clock.time
        common.fill_session(response.session, dots, clock)  # type: ignore[attr-defined]  # all responses to writes have one
        if on_disk:
            response.durability = durability  # type: ignore[attr-defined]
        if waits_for_disk:
            # See `BatchedCaller`. A span must include the commit.
            if getattr(context, "can_hold_response", False) and self.config.tracing == "off":
                context.wait_durable = self.driver.disk.wait_all_durable
            else:
                await self.wait_durable()
        return response

    async def admit_bulk_write(self, caller: Caller) -> None:
        """Wait until the disk has room for a large write. Call `apply_write` next, without awaiting anything first."""
        self.disk.check_write(caller, waits_for_disk=True)
        await self.bulk_writes.wait_for_turn()

    def apply_write[T](
        self,
        work: Callable[[float], T],
        caller: Caller | None = None,
        *,
        waits_for_disk: bool = False,
        author: Author | None = None,
    ) -> T:
        """Apply a write to the engine. Every write enters here, whichever method or component makes it.

        This rejects the write while the disk hangs, names its author for the history, and stamps it for the latency
        metric and for traces. `Writes.check_writable` rejects it while the node is joining or leaving, or a commit
        has failed.

        Args:
            work: makes the write at the given time.
            caller: the client; None for the node itself and for an embedding application.
            waits_for_disk: whether the caller will wait for the commit.
            author: who made the write, if the caller has only forwarded it. An empty one stands for nobody.
        """
        self.disk.check_write(caller, waits_for_disk=waits_for_disk)
        store = self.engine.store
        before = store.coverage.sequence(store.origin)
        self.author = caller if author is None else author
        try:
            result = self.driver.write(work)
        finally:
            self.author = None
        if (last := store.coverage.sequence(store.origin)) != before:
            self.driver.stamps.on_local_write(store.origin, last)
        return result

    def identify_author(self, caller: Caller) -> Author:
        """Describe a client for the history."""
        identity = self.clients.find_client(caller).identity
        return Author(credential=identity.credential.name, name=identity.name, host=identity.host)

    def flush_hits(self) -> None:
        """Write the embedding application's buffered increments, so that a read of the store includes them."""
        if not self.engine.hits.is_empty:
            self.driver.step(self.engine.hits.flush)

    def resolve_durability(self, requested: common_pb2.Durability.ValueType) -> common_pb2.Durability.ValueType:
        """Return the durability that a write's acknowledgement will have, given the requested one.

        Raises:
            LocalError: DISK was requested, but the node has no data directory.
        """
        if requested == common_pb2.DURABILITY_MEMORY:
            return requested
        if self.storage is not None:
            return common_pb2.DURABILITY_DISK
        if requested == common_pb2.DURABILITY_UNSPECIFIED:
            return common_pb2.DURABILITY_MEMORY
        raise LocalError(
            "durability is DISK, but this node keeps its state in memory only; start it with --data-dir, or request "
            "MEMORY",
            reason=Reason.NO_DISK,
            field="durability",
        )

    async def wait_durable(self, durability: common_pb2.Durability.ValueType = common_pb2.DURABILITY_DISK) -> None:
        """Wait until all writes so far have the given durability.

        Raises:
            LocalError: the disk is failing. The write stays in memory.
        """
        if durability == common_pb2.DURABILITY_DISK:
            await self.driver.disk.wait_all_durable()

    async def list_page(
        self,
        listing: str,
        request: Any,
        items: Callable[[str, str | None], Iterator[tuple[str, Any]]],
        listed: ListedData | None = None,
    ) -> tuple[list[Any], str]:
        """Return one page of a listing in key order, and the token of the next page."""
        start, last, limit = await self.admit_page_request(listing, request)
        page, following = await fill_page(partial(items, getattr(request, "prefix", "")), last, limit)
        token = ""
        if following is not None:
            token = self.page_tokens.issue_token(start, page[-1][0].encode(), listed)
        return [message for _, message in page], token

    async def admit_page_request(self, listing: str, request: Any) -> tuple[PageStart, str | None, int]:
        """Validate a request for a page. Returns its start, the previous page's last key, and the most items.

        Raises:
            NotReadyError: this node knows too little to continue the listing.
        """
        prefix: str = getattr(request, "prefix", "")
        self.limits.check_prefix(prefix)
        limit = self.limits.page_size(request.page_size)
        start = await self.page_tokens.admit_token(f"{listing} {prefix}", request.page_token)
        return start, start.last_key, limit

    async def watch[M: Message](
        self, view: Callable[[Store, str], WatchView[Update, M]], request: Any, context: Any
    ) -> AsyncGenerator[M]:
        """Yield the responses of a watch on a key prefix."""
        self.limits.check_prefix(request.prefix)
        await self.sessions.wait_for_session(request, context, is_stream=True)
        responses = self.keys.watch(
            view(self.engine.store, request.prefix),
            request.resume_token,
            client_of(context),
            report_sync=request.report_sync,
            allow_batches=request.allow_batches,
            batch_interval=request.batch_interval_milliseconds / 1000,
        )
        async with contextlib.aclosing(responses):
            async for response in responses:
                yield response
                del response  # an idle stream must not keep it

    async def write_backup(self) -> Path:
        """Write all of the node's data to a temporary file, and return its path. The caller must delete it.

        Raises:
            NotReadyError: the node has none of its cluster's data yet, so its backup would look like an empty cluster.
            LocalError: the file cannot be written.
        """
        self.sessions.check_joined()
        self.flush_hits()
        store, sync = self.engine.store, self.engine.sync_state
        if not (sync.has_synced or store.live_count or len(store.members()) > 1):
            raise NotReadyError(f"the node {sync.problem}, so it has no data to back up; ask another node")
        async with self._backup_lock:  # each copy must see how much space the previous one has left
            if self.storage is not None and not self.disk.problem:  # a failing disk lags behind memory
                return await self.storage.backup()
            changes, wall_offset = store.snapshot(), store.wall_offset
            return await asyncio.to_thread(lambda: write_snapshot(self.config.cluster, changes(), wall_offset))
