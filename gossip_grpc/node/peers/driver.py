"""Runs the peer protocol over gRPC: fires its timers, executes its effects, and resolves seed names.

Everything runs on one event loop, and each input to the engine is one synchronous step. There is no `await` between
reading and changing the engine's state, so no lock is needed.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from gossip_grpc.common.srv_names import is_srv_name
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.liveness.sync_state import SyncState
from gossip_grpc.core.members.membership import MemberChange, MemberState, Peer
from gossip_grpc.core.messages import (
    Call,
    Checkpoint,
    CommitRequest,
    DecisionProgress,
    Heartbeat,
    HostProbe,
    Notice,
    PathProbe,
    ProbeRequest,
    PullRequest,
    PushReply,
    PushRequest,
    Records,
    Rejecter,
    RelayedProbe,
    Renewed,
)
from gossip_grpc.core.model.records import Kind, Record
from gossip_grpc.core.replica.compatibility import is_branch
from gossip_grpc.core.replica.disk_export import ExportPacer
from gossip_grpc.errors import ProtocolError, Reason
from gossip_grpc.node.peers.channels import DETAILS_KEY, PROBE, PUSH, Channels, is_from_foreign_server
from gossip_grpc.node.peers.handshakes import HandshakeBackoff
from gossip_grpc.node.peers.host_probes import probe_host
from gossip_grpc.node.peers.links import Close, Dial, DiscardChannels, MessageRejected, WriteFrames
from gossip_grpc.node.peers.member_calls import MemberCalls
from gossip_grpc.node.peers.protocol import FOREIGN_REASONS, Exchange, Output, PeerProtocol, ProbeExchange
from gossip_grpc.node.peers.routes import accepts_tls, look_up_address
from gossip_grpc.node.peers.stamps import Spans, Stamps
from gossip_grpc.node.peers.streams import LinkStreams
from gossip_grpc.node.peers.urgent import UrgentWrites
from gossip_grpc.node.storage.writer import Storage
from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger
from gossip_grpc.process.runtime.tasks import TaskSupervisor, is_cancelled
from gossip_grpc.process.runtime.time_slices import run_in_slices
from gossip_grpc.process.security import ReloadingCredentials, tls

SEED_RESOLVE_INTERVAL = 5.0
"""Seconds between DNS lookups of a seed."""

MAX_UNCHECKED_CLOCK_STEP = 1.0
"""Seconds by which the wall clock may move without a comparison with peers. vitals.py applies larger steps."""

HOUSEKEEPING_INTERVAL = 5.0
"""Seconds between runs of housekeeping, which closes idle channels, refreshes the seeds and reads the wall clock."""

SEED_RETRY_INTERVAL = 0.5
"""Seconds between DNS lookups of a seed that has never been resolved."""

MAX_REMEMBERED_SEEDS = 32
"""The most members from the data directory that are used as additional seeds."""

LAGGING_DISK_CHANGES = 25_000
"""Unsaved changes from which hits are slowed down, well before the reserved sequences run out."""

MAX_UNSAVED_MESSAGES = 1_000
"""The most link messages that may wait for the disk."""

MAX_UNSAVED_BYTES = 16 << 20
"""The most encoded bytes of link messages that may wait for the disk."""

_NO_RESPONSE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
"""Status codes that mean no response, unless a node attached error details. Any other code is a rejection."""

_SEED_STARTUP_GRACE = 3.0
"""Seconds after startup in which an unreachable seed is not logged, because nodes are often started together."""

_LOG_REPEAT_INTERVAL = 30.0
"""Seconds before the same error of the same peer is logged again."""

_MAX_LOGGED_ERRORS = 100
"""The most peer errors logged per interval. A peer controls much of their text, so it could flood the log."""

T = TypeVar("T")


class Driver:
    """Connects one engine to the network, the clock and the disk.

    Args:
        cluster: the cluster name, sent with every message.
        seeds: the seeds as HOST:PORT or SRV names. They are resolved periodically.
        ready: called once, when the engine becomes ready.
        changed: called when a member's state changes.
        applied: called after every input to the engine.
        step_down: called with the reason when this node must stop.
        resolved: called with the addresses of each seed, periodically and before a new address is contacted.
        storage: persists the engine's changes, which the store must be tracking; None without a data directory.
        certificates: the TLS credentials for calls to peers; None for plaintext.
        spans: records traces; None if tracing is off.
    """

    def __init__(
        self,
        engine: Engine,
        *,
        cluster: str,
        seeds: tuple[str, ...],
        ready: Callable[[], None],
        changed: Callable[[MemberChange], None],
        applied: Callable[[], None],
        step_down: Callable[[str], None],
        resolved: Callable[[Mapping[str, Sequence[str]]], None],
        background: TaskSupervisor,
        storage: Storage | None = None,
        certificates: ReloadingCredentials | None = None,
        spans: Spans | None = None,
    ) -> None:
        self.engine = engine
        self.background = background
        self._storage = storage
        self._export_pacer = ExportPacer(engine.store)
        self._certificates = certificates
        self._remembered_seeds: dict[str, str] = {}
        self._seeds = seeds
        self._on_ready = ready
        self._on_member_change = changed
        self._on_applied = applied
        self._on_step_down = step_down
        self._on_seeds_resolved = resolved
        self.on_input: Callable[[], None] | None = None
        """Called after every input to the engine. Set only while a caller is waiting for a state change."""
        self.on_decision_progress: Callable[[DecisionProgress], None] = lambda _: None
        """Called when conditional writes that are waiting for the voters can continue."""
        self.inputs_started = self.inputs_finished = 0
        """A seqlock for other threads. What they read from the store is consistent if `inputs_started` after the read
        equals `inputs_finished` before it."""
        self.is_commit_urgent = False
        """Set by a write that peers need soon, so that its commit is not paced."""
        self._was_ready = False
        self._sync_state = engine.sync_state
        self._sync_listeners: list[Callable[[SyncState, SyncState], None]] = []
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = 0.0
        self._timer_due = math.inf
        self._timer_fired = asyncio.Event()
        self._stopped = False
        self._is_dispatch_pending = False
        self._call_finished = asyncio.Event()
        handshakes = HandshakeBackoff(self._is_metered)
        self._channels = Channels(
            engine.stats, background, certificates, engine.view.loop_lag, engine.settings.timeouts, handshakes
        )
        self.stamps = Stamps(engine.store.coverage.covers, spans)
        self.protocol = PeerProtocol(engine, cluster=cluster, stamps=self.stamps.for_records, clock=self.now)
        self.members = MemberCalls(self.protocol, self._channels)
        self.streams = LinkStreams(
            self.protocol, self.step, self.log_peer_error, background, certificates, self.stamps, handshakes
        )
        self._urgent = None if storage is None else UrgentWrites(storage, self._push_urgent)
        self._unsaved: deque[tuple[int, WriteFrames]] = deque()  # each with the ticket that it waits for
        self._unsaved_bytes = 0
        self._has_unsaved = asyncio.Event()
        self._resolved: dict[str, list[str]] = {}
        self._log = get_logger(node_id=engine.store.origin.node_id)
        self._error_limiter = LogRateLimiter(again=_LOG_REPEAT_INTERVAL, most=_MAX_LOGGED_ERRORS)
        self._recent_errors: deque[tuple[float, str, str]] = deque(maxlen=5)
        self._started_at = 0.0

    def set_wall_clock(self, max_step: float = math.inf) -> None:
        """Update the store's offset to Unix time, which decides when values expire and which concurrent write wins.

        Args:
            max_step: leave the offset unchanged if it would change by more seconds than this.
        """
        offset = time.time() - self.now()
        if abs(offset - self.engine.store.wall_offset) <= max_step:
            self.engine.set_wall_offset(offset)

    def start(self) -> None:
        """Start the background tasks. Each seed is contacted as soon as its name resolves."""
        self.set_wall_clock()
        self._started_at = self.now()
        for seed in self._seeds:
            self.background.run("looking up seeds", partial(self._resolve_loop, seed), seed=seed)
        if self._storage is not None:
            self._remember_members()
            self.background.run("sending saved writes", partial(self._send_when_durable, self._storage))
        if self._urgent is not None:
            self.background.run("sending urgent writes", self._urgent.run)
        self.background.run("housekeeping", self._housekeeping_loop)
        self.background.run("driving the engine", self._tick_loop)
        self._dispatch_effects()

    def on_sync_change(self, listener: Callable[[SyncState, SyncState], None]) -> None:
        """Call `listener(old, new)` whenever the engine's sync state changes, for as long as the node runs.

        The listener runs after the data and member changes of the same input were passed on.
        """
        self._sync_listeners.append(listener)

    def renew_connections(self) -> None:
        """Reconnect to peers, so that new certificates take effect."""
        self._channels.replace_all()
        self.step(lambda _: self.protocol.links.reconnect_all())

    def redirect_peers(self, addresses: Mapping[str, str]) -> None:
        """Dial other addresses in place of these, on new connections. Tests partition a cluster this way."""
        self._channels.redirects = addresses
        self.renew_connections()

    def set_addresses(self, peer_address: str, client_address: str) -> None:
        """Change the addresses that this node advertises."""
        self.step(partial(self.engine.set_addresses, peer_address, client_address))
        self.step(lambda _: self.protocol.refresh_identity())

    async def stop(self) -> None:
        """Close the links, cancel the calls in flight, and stop all background tasks of the node."""
        self.step(self.protocol.links.close)
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
        await self.streams.stop()
        await self.background.stop()
        await self._channels.close()
        self._submit_to_disk()

    def now(self) -> float:
        """Return the monotonic time that the engine uses, in seconds."""
        return self._loop.time()

    async def sleep_about(self, seconds: float) -> None:
        """Sleep until the last heartbeat within `seconds`, or for `seconds` if there is none.

        Waking up is most of an idle node's CPU time, so periodic checks share the wakeups of the heartbeats.
        """
        limit, until_next = seconds + 0.01, self.engine.view.failure_detection.next_heartbeat - self.now()
        aligned = limit - (limit - until_next) % self.engine.settings.detector.heartbeat_interval
        await asyncio.sleep(math.ceil(1000 * aligned) / 1000 if aligned > 0.01 else seconds)

    def step(self, work: Callable[[float], T]) -> T:
        """Apply an input to the engine and execute its effects immediately. All engine changes must go through this.

        Args:
            work: the input, called with the current time. Effects are executed even if it raises.
        """
        self.inputs_started += 1
        try:
            return work(self._loop.time())
        finally:
            self.inputs_finished += 1
            self._dispatch_effects()

    def write(self, work: Callable[[float], T]) -> T:
        """Apply a client's write to the engine, and defer its effects to the end of this event loop iteration.

        The writes of one message therefore share one commit and one push. `wait_submitted` waits until the storage has
        received them. Only `RunningNode.apply_write` calls this.
        """
        self.inputs_started += 1
        unix_time, now = time.time(), self._loop.time()
        try:
            # The loop's clock counts whole milliseconds, which could reverse two writes at different nodes.
            error = unix_time - now - self.engine.store.wall_offset
            self.engine.correct_write_time(error if abs(error) <= MAX_UNCHECKED_CLOCK_STEP else 0.0)
            self.engine.hits.flush(now)
            return work(now)
        finally:
            self.inputs_finished += 1
            if not self._is_dispatch_pending and not self._can_wait_for_timer(now):
                self._is_dispatch_pending = True
                # unsupervised: `_dispatch_effects` never raises
                self._loop.call_soon(self._dispatch_effects)

    def _can_wait_for_timer(self, now: float) -> bool:
        """Whether only the next push needs a write, and the timer is already set for that push."""
        engine = self.engine
        if self._storage is not None or self.on_input is not None or engine.store.changes.is_watched:
            return False
        deadline = self._timer_deadline
        return now < deadline <= now + engine.settings.rumor_interval and deadline <= engine.view.broadcast.deadline()

    async def wait_submitted(self) -> None:
        """Wait until all writes so far have been submitted to the storage."""
        if self._is_dispatch_pending:
            await asyncio.sleep(0)  # the dispatch was scheduled earlier, so it runs first

    def _dispatch_effects(self) -> None:
        """Execute the engine's effects and set its timer. Never raises: if one part fails, the others still run."""
        self._is_dispatch_pending = False
        if not self._was_ready and not self._stopped and self.engine.ready:
            self._call_guarded(
                self._become_ready
            )  # first, so that its writes are stored and sent with the member record
        self._call_guarded(self._submit_to_disk)
        self._call_guarded(self._on_applied)
        if self._stopped:
            return
        for effect in self.protocol.take_effects(self._loop.time()):
            self._call_guarded(self._execute_effect, effect)
        if self.engine.sync_state is not self._sync_state:
            old, self._sync_state = self._sync_state, self.engine.sync_state
            for listener in self._sync_listeners:
                self._call_guarded(listener, old, self._sync_state)
        if self.on_input is not None:
            self._call_guarded(self.on_input)
        self._call_guarded(self._set_timer)

    def _call_guarded(self, action: Callable[..., object], *args: object) -> None:
        try:
            action(*args)
        except Exception as error:  # noqa: BLE001  the failure is unrelated to the caller that supplied the input
            self.background.report_failure("driving the engine", error)

    def _become_ready(self) -> None:
        self._on_ready()
        self._was_ready = True

    def _set_timer(self) -> None:
        deadline = self.protocol.deadline()
        if self._timer_deadline != deadline:
            if self._timer is not None:
                self._timer.cancel()
            # The loop's clock has millisecond resolution. Round up, or a timer that fires a fraction early would be set
            # again in a busy loop.
            now = self._loop.time()
            delay = math.ceil(1000 * max(deadline - now, 0.0)) / 1000
            if now > self._timer_due:  # under load, a message often overtakes the timer and does its work
                self.engine.record_loop_lag(now - self._timer_due, now)
            self._timer_due = now + delay
            # unsupervised: it only records the lag and sets an event
            self._timer = self._loop.call_later(delay, self._on_timer)
            self._timer_deadline = deadline  # tracked here because uvloop's handles do not expose it

    def _on_timer(self) -> None:
        now = self._loop.time()
        self.engine.record_loop_lag(now - self._timer_due, now)
        self._timer_due = math.inf
        self._timer_fired.set()

    async def _tick_loop(self) -> None:
        """Tick the protocol whenever its timer fires."""
        while True:
            await self._timer_fired.wait()
            self._timer_fired.clear()
            await run_in_slices(self._tick)

    def _tick(self) -> bool:
        """Run the timers that are due. Returns whether work remains, such as further batches of expired keys."""
        self._timer_deadline = 0.0  # forces the timer to be set again
        self.step(self.protocol.tick)
        return not self._stopped and self._timer_deadline <= self.engine.store.now

    def _execute_effect(self, effect: Output) -> None:  # noqa: PLR0912  one for each effect
        if isinstance(effect, WriteFrames):
            self._send_on_link(effect)
        elif isinstance(effect, Exchange):
            self.background.run("calling peers", partial(self._run_call, effect), ends=True)
        elif isinstance(effect, HostProbe):
            self.background.run("calling peers", partial(self._run_host_probe, effect), ends=True)
        elif isinstance(effect, CommitRequest):
            self.background.run("calling peers", partial(self._run_commit, effect), ends=True)
        elif isinstance(effect, Dial):
            self.streams.dial(effect.link, self._channels.redirects)
        elif isinstance(effect, DiscardChannels):
            self._channels.discard(effect.address)
        elif isinstance(effect, Close):
            self.streams.close(effect.link)
        elif isinstance(effect, MessageRejected):
            self.log_peer_error("refused a peer's message", effect.link.address, str(effect.error))
        elif isinstance(effect, Notice):
            self._log_notice(effect)
        elif isinstance(effect, MemberChange):
            self._drop_reaped_seed(effect.node_id)
            self._on_member_change(effect)
        elif isinstance(effect, DecisionProgress):
            self.on_decision_progress(effect)
        elif isinstance(effect, Renewed):
            self._log.info("this node has a new generation", generation=effect.origin.generation)
        else:
            self._on_step_down(effect.reason)

    def _submit_to_disk(self) -> None:
        """Submit the store's pending changes to the storage."""
        if self._storage is not None and self._urgent is not None:
            if not (self._was_ready or self._stopped or self._export_pacer.try_export(self.now())):
                return
            changes = self.engine.store.take_changes()
            if changes is not None:
                self._urgent.track(changes, self._storage.submit(changes, self.engine.store.wall_offset))
            if self.is_commit_urgent:
                self.is_commit_urgent = False
                self._storage.flush()

    def _push_urgent(self, records: list[Record]) -> None:
        self.step(lambda _: self.engine.push_urgent(records))

    @property
    def is_disk_lagging(self) -> bool:
        """Whether batched hits arrive faster than a working disk stores them, so that their callers should wait."""
        return self._storage is not None and self._storage.pending > LAGGING_DISK_CHANGES and not self._storage.error

    def check_disk_backlog(self) -> None:
        """Reject data from a peer while the disk is too far behind."""
        if self._storage is not None:
            self._storage.check_backlog()

    async def wait_own_writes_durable(self) -> None:
        """Wait until this node's own writes are on disk, so that its state may be revealed to peers.

        Raises:
            LocalError: the disk is failing or too slow.
        """
        if self._storage is not None:
            await self._storage.wait_own_saved()

    async def wait_all_durable(self, writers: int = 1) -> None:
        """Wait until everything that the store holds is on disk, including the writes of peers.

        Args:
            writers: the number of calls on whose behalf this waits.

        Raises:
            LocalError: the disk is failing.
        """
        if self._storage is not None:
            await self.wait_submitted()
            await self._storage.wait_saved(self._storage.ticket, writers=writers)

    async def wait_for_call(self, timeout: float) -> bool:  # noqa: ASYNC109  a timeout is a normal result here
        """Wait up to `timeout` seconds for any call to a peer to finish. Returns whether one did."""
        self._call_finished.clear()
        try:
            async with asyncio.timeout(timeout):
                await self._call_finished.wait()
        except TimeoutError:
            return False
        return True

    def log_peer_error(self, event: str, peer: str, error: str, **fields: object) -> None:
        """Log a warning about a peer, suppressing repeats of the same error."""
        if self._error_limiter.should_log((peer, error)):
            self._log.warning(event, peer=peer, error=error, **fields)
            self._recent_errors.append((self.now(), peer, error))

    def recent_peer_errors(self) -> list[tuple[str, str]]:
        """Return the last few (peer, error) pairs of the past minute."""
        since = self.now() - 2 * _LOG_REPEAT_INTERVAL
        return list(dict.fromkeys((peer, error) for at, peer, error in self._recent_errors if at > since))

    # Links

    @property
    def queued_bytes(self) -> int:
        """The bytes of link messages that wait for the disk or the network."""
        return self._unsaved_bytes + self.streams.queued_bytes

    def _send_on_link(self, effect: WriteFrames) -> None:
        """Send a message on a link. If it could reveal unsaved local writes, queue it until they are on disk."""
        storage, message = self._storage, effect.message
        is_about_link = isinstance(message, Heartbeat | Checkpoint | RelayedProbe | None)
        if storage is None or (storage.is_own_saved and not self._unsaved) or is_about_link:
            self.streams.write(effect)
            return
        if isinstance(message, Records) and all(map(self._may_reveal, message.records)):
            self.streams.write(effect)
        elif (
            len(self._unsaved) < MAX_UNSAVED_MESSAGES and self._unsaved_bytes < MAX_UNSAVED_BYTES
        ):  # else left to anti-entropy
            if isinstance(message, Records) and any(record.kind is Kind.EVENT for record in message.records):
                storage.flush()  # subscribers wait for events, although their publisher does not
            elif not storage.is_own_saved:
                storage.flush_paced()
            self._unsaved.append((storage.own_ticket, effect))
            self._unsaved_bytes += sum(map(len, effect.frames))
            self._has_unsaved.set()

    def _may_reveal(self, record: Record) -> bool:
        """Whether a record is on this node's disk, or is another node's and so does not depend on that disk."""
        own = self.engine.store.origin
        is_own = (
            record.origin.node_id == own.node_id and record.origin <= own
        )  # a later origin is that of a chosen group
        return not is_own or (self._storage is not None and self._storage.has_saved(record))

    def send_saved_records(self) -> None:
        """Send the saved records that share a waiting message with unsaved ones, because the disk is failing.

        Their writers have had a response, and now need them at another node.
        """
        for _, effect in list(self._unsaved):
            self._send_saved_part(effect)

    def _send_saved_part(self, effect: WriteFrames) -> None:
        message, peer = effect.message, effect.link.origin
        if isinstance(message, Records) and peer and (saved := list(filter(self._may_reveal, message.records))):
            self.step(lambda _: self.protocol.links.send(peer.node_id, Records(saved)))

    async def _send_when_durable(self, storage: Storage) -> None:
        while True:
            await self._has_unsaved.wait()
            ticket, effect = self._unsaved[0]
            try:
                await storage.wait_saved(ticket, flush=False)
                self.streams.write(effect)
            except ProtocolError:  # the disk is failing, and peers must not see writes that it lacks
                self._send_saved_part(effect)
            finally:
                self._unsaved.popleft()
                self._unsaved_bytes -= sum(map(len, effect.frames))
                if not self._unsaved:
                    self._has_unsaved.clear()

    # Calls

    async def _run_call(self, exchange: Exchange) -> None:
        """Make a call and report its outcome to the engine, exactly once."""
        call = exchange.call
        error, answered, foreign, is_local_fault = "", False, False, False
        has_details = False  # the status has error details from a gossip-grpc node
        rejecter = Rejecter.OWN_CLUSTER
        try:
            await self._run_exchange(exchange)
        except grpc.aio.AioRpcError as failure:
            has_details = DETAILS_KEY in (failure.trailing_metadata() or ())
            answered = has_details or failure.code() not in _NO_RESPONSE_CODES
            error = str(failure.details()) if has_details else f"{failure.code().name}: {failure.details()}"
            rejecter = Rejecter.STRANGER if is_from_foreign_server(failure) else rejecter
            foreign = failure.code() is grpc.StatusCode.FAILED_PRECONDITION or rejecter is Rejecter.STRANGER
            is_local_fault = (
                failure.code() is grpc.StatusCode.ABORTED
            )  # state changed after the comparison; retry next round
        except TimeoutError as failure:
            error = str(failure) or "no answer in time"
        except (ProtocolError, DecodeError) as failure:
            error, answered = str(failure), True
            if isinstance(failure, ProtocolError):
                is_local_fault = failure.reason in (Reason.DISK_FAILED, Reason.BROKEN_TRANSFER)
                has_details = failure.reason in FOREIGN_REASONS
                rejecter = Rejecter.STRANGER if failure.reason is Reason.FOREIGN_CLUSTER else rejecter
        except (Exception, asyncio.CancelledError) as failure:
            if is_cancelled():
                raise
            self.background.report_failure("calling peers", failure, peer=call.peer.address)
            error, answered, is_local_fault = repr(failure), True, True
        if error:
            refusal = error if (has_details and not is_local_fault) or rejecter is Rejecter.STRANGER else ""
            if tls_error := tls.explain_tls_failure(error):
                rejecter = Rejecter.UNKNOWN
                self.log_peer_error("no secure connection to a peer", call.peer.address, tls_error)
                refusal = tls_error if await self._is_tls_mismatch(call.peer.address) else ""
            elif self._is_join_overdue() and call.peer.node_id is None and not answered:
                self.log_peer_error(
                    "a seed does not respond; check that a node runs there, and listens on an address that this host "
                    "can reach (--peer-listen)",
                    call.peer.address,
                    error,
                )
            if answered and not is_local_fault:
                self.log_peer_error("a peer refused the call, or sent an invalid response", call.peer.address, error)
            if not any(call.peer.address in resolved for resolved in self._resolved.values()):
                refusal = ""  # an address remembered from disk may belong to an unrelated server by now
            report_failure = partial(
                self.protocol.on_call_failure,
                call,
                error,
                answered=answered,
                foreign=foreign,
                refusal=refusal,
                rejecter=rejecter,
            )
            self._call_guarded(self.step, report_failure)  # guarded, so that a failure here does not rerun the call
        self._call_finished.set()
        is_dead = self.engine.view.membership.status(call.peer.node_id or "") is MemberState.DEAD
        if error and (is_dead or isinstance(call.request, PathProbe)):
            self._channels.discard(call.peer.address)  # or gRPC would keep redialling it

    def _is_metered(self, address: str) -> bool:
        """Whether this node is a branch with TLS, and no member of its zone has the address."""
        own, members = self.engine.view.lifecycle.member, map(member_of, self.engine.store.members().values())
        is_local = any((member.zone, member.peer_address) == (own.zone, address) for member in members)
        return self._certificates is not None and is_branch(own) and not is_local

    async def _is_tls_mismatch(self, address: str) -> bool:
        """Whether a TLS mismatch is the reason why the connection failed.

        If this node uses TLS, gRPC's error is conclusive. Otherwise gRPC only reports a closed connection, which a
        proxy without a backend also causes, so the address is tested with a TLS handshake.
        """
        return self._certificates is not None or (not self.engine.ready and await accepts_tls(address))

    def _is_join_overdue(self) -> bool:
        return not self.engine.ready and self.now() >= self._started_at + _SEED_STARTUP_GRACE

    async def _run_exchange(self, exchange: Exchange) -> None:
        call = exchange.call
        is_urgent = isinstance(call.request, PushRequest) and call.request.is_urgent
        if self._storage is not None and not isinstance(call.request, ProbeRequest) and not is_urgent:
            self._storage.check_backlog()
            if isinstance(call.request, PushRequest):  # a pull reveals none of this node's writes
                self._submit_to_disk()  # include writes of the current loop iteration
                await self._storage.wait_own_saved(max_wait=None)
        address = call.peer.address
        if isinstance(call.request, PathProbe):
            self._channels.discard(address)  # gRPC fails calls at once for a while after a failed attempt
        count_traffic = partial(self.engine.view.sites.record_traffic, call.peer.node_id or "")
        while (request := exchange.next_request()) is not None:
            timeout = exchange.timeout_of(request)
            if not isinstance(call.request, PullRequest):
                method = PUSH if isinstance(call.request, PushRequest) else PROBE
                raw = await self._channels.call_unary(method, address, request, timeout)
                count_traffic(sent=len(request), received=len(raw))
                exchange.on_response(raw, self.now())
                continue
            async with contextlib.aclosing(self._channels.pull(address, request, timeout)) as responses:
                unsent = len(request)  # a call that gets no response may never have left this host
                async for raw in responses:
                    count_traffic(sent=unsent, received=len(raw))
                    unsent = 0
                    self.step(partial(exchange.on_response, raw))  # each chunk is merged immediately
                    if exchange.done:
                        break
                    await asyncio.sleep(0)  # yield to other tasks, some of which need several loop iterations
        self.step(exchange.finish)

    async def run_push(self, peer: Peer, request: PushRequest) -> PushReply | None:
        """Run a push that the engine has not asked for. Returns None if it fails."""
        exchange = self.protocol.begin_push(Call(peer, request), request)
        with contextlib.suppress(grpc.aio.AioRpcError, TimeoutError, ProtocolError, DecodeError):
            await self._run_exchange(exchange)
        return exchange.reply

    async def _run_commit(self, request: CommitRequest) -> None:
        is_done = False
        with contextlib.suppress(ProtocolError):
            await self.wait_all_durable()
            is_done = True
        self._call_guarded(self.step, partial(self.engine.on_commit, request, is_done=is_done))
        self._call_finished.set()

    async def _run_host_probe(self, probe: HostProbe) -> None:
        self._call_guarded(self.step, partial(self.engine.on_host_result, probe, await probe_host(probe)))

    async def run_probe(self, exchange: ProbeExchange) -> bool:
        """Run a probe on behalf of a peer or client. Returns whether the target was reached."""
        try:
            await self._run_exchange(exchange)
        except (grpc.aio.AioRpcError, TimeoutError, ProtocolError, DecodeError):
            return False
        return exchange.reached

    def add_seed(self, node_id: str, address: str) -> None:
        """Use a node as an additional seed, until it is reaped or newer ones displace it."""
        self._remembered_seeds = dict([*self._remembered_seeds.items(), (node_id, address)][-MAX_REMEMBERED_SEEDS:])
        self._on_seeds_resolved({**self._resolved, address: [address]})
        self.step(self._set_seeds)

    def _drop_reaped_seed(self, node_id: str) -> None:
        """Stop using a remembered member as a seed once it has been reaped."""
        if node_id in self._remembered_seeds and node_id not in self.engine.store.members():
            del self._remembered_seeds[node_id]
            self._set_seeds(self.now())

    # Seeds

    async def _resolve_loop(self, seed: str) -> None:
        while True:
            await self._resolve_seed(seed)
            is_resolved = seed in self._resolved
            await self.sleep_about(SEED_RESOLVE_INTERVAL if is_resolved else SEED_RETRY_INTERVAL)

    async def _resolve_seed(self, seed: str) -> None:
        """Resolve a seed and pass its addresses to the engine. If the lookup fails, the previous addresses are kept."""
        try:
            resolved = await look_up_address(seed)
        except OSError as error:
            self.log_peer_error("a seed's name cannot be resolved; trying again", seed, str(error))
            return
        for stale_error in [entry for entry in self._recent_errors if entry[1] == seed and seed not in resolved]:
            self._recent_errors.remove(stale_error)
        has_changed = self._resolved.get(seed) != resolved
        self._resolved[seed] = resolved
        if has_changed:
            self._on_seeds_resolved(self._resolved)
            self.step(self._set_seeds)

    def _remember_members(self) -> None:
        """Use the members loaded from disk as additional seeds, since no configured seed may exist any more."""
        own_id = self.engine.store.origin.node_id
        members = {name: member_of(record).peer_address for name, record in self.engine.store.members().items()}
        members.pop(own_id, None)
        self._remembered_seeds = dict(random.sample(sorted(members.items()), min(len(members), MAX_REMEMBERED_SEEDS)))
        self._set_seeds(self.now())

    def _set_seeds(self, now: float) -> None:
        resolved = [address for seed_addresses in self._resolved.values() for address in seed_addresses]
        unresolved = sum(seed not in self._resolved for seed in self._seeds)
        hosts = (found for seed, found in self._resolved.items() if not is_srv_name(seed))
        twins = [(min(found), max(found)) for found in hosts if sorted("[" in one for one in found) == [False, True]]
        remembered = self._remembered_seeds.values()
        self.engine.set_seeds(resolved, now, remembered=remembered, unresolved=unresolved, twins=twins)

    async def _housekeeping_loop(self) -> None:
        while True:
            await self.sleep_about(HOUSEKEEPING_INTERVAL)
            self._on_seeds_resolved(self._resolved)
            self.step(self._set_seeds)
            # Behind a load balancer, only a new connection may lead to another node.
            await self._channels.close_idle(self.engine.view.membership.directory.unreached_seeds())
            self.set_wall_clock(MAX_UNCHECKED_CLOCK_STEP)

    def _log_notice(self, notice: Notice) -> None:
        getattr(self._log, notice.level)(notice.event, **notice.facts)
