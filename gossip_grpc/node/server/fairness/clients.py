"""The table of a node's clients: who they are, what they have open, and how much of the node they use.

A client is a host, a credential and a name, however many connections it has. So the processes of one service share one
turn, and clients behind a multiplexing proxy are told apart by their names. gRPC reports no connection events, so a
client is forgotten a minute after its last call. This module does not depend on gRPC.

If a client has too much open, this project's libraries get QUEUE_LIMIT, because they then keep their calls to
themselves for a while. Any other library would pass the error on to its application, so its calls wait unread instead.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Awaitable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, Self
from urllib.parse import unquote

from gossip_grpc.common.client_names import CLIENT, parse_client, printable
from gossip_grpc.errors import LimitError, ProtocolError, Reason
from gossip_grpc.node.calls.caller import Caller
from gossip_grpc.node.response_budget import ResponseBudget
from gossip_grpc.node.server.access.admission import SMALL_MESSAGE_BYTES
from gossip_grpc.node.server.access.audit import AuditLog
from gossip_grpc.node.server.access.callers import forwarded_address
from gossip_grpc.node.server.access.guard import AccessGuard, Credential
from gossip_grpc.node.server.fairness.fair_queue import FairQueue, Flow
from gossip_grpc.node.server.fairness.slow_readers import SlowReaders, UnreadCalls

MAX_QUEUED_BYTES = 256 << 20
"""A call finds no room if the open calls of its lane, of its client and of the node add up to this many bytes.

One lane can therefore fill a third, and one client half, and there is always room for a client that has little open
(dynamic thresholds: Choudhury and Hahne, 1998). A single connection with its 1,000 calls stays below the limit.
"""

CALL_BYTES = 16 << 10
"""Approximate memory of an open gRPC or HTTP call, without its request."""

MAX_WAITING_CALLS = 12_000
"""A call is rejected if this many wait for room, counting those of its own client twice.

Waiting is not free: HTTP/2 lets a client send 64 KiB of each call before the node reads any of it.
"""

MAX_CLIENTS, MAX_CONNECTIONS = 10_000, 20_000
"""Entries of the table. Further clients share one entry, and older connections are identified again."""

BUSY_PERIOD = 3.0
"""Seconds after the start of a call in which its client probably sends another. A pipeline is renewed every 2 s."""

FORGET_AFTER = 60.0
"""Seconds without a call after which a client is forgotten."""

RATE_WINDOW = 5.0
"""Rates cover between one and two times this many seconds."""

REJECTION_DELAY, MAX_REJECTION_DELAY = 0.005, 1.0
"""Seconds for which a rejection is held back, for each one of the same client that is being held, and at most."""

_REJECTIONS = frozenset(
    {
        Reason.UNAUTHENTICATED,
        Reason.PERMISSION_DENIED,
        Reason.FOREIGN_CLUSTER,
        *(reason for reason in Reason if reason.endswith("_LIMIT")),
    }
)
_LIBRARIES_THAT_BACK_OFF = ("gossip-grpc-python/", "gossip-grpc-go/")
_IDENTIFYING_METADATA = frozenset({"authorization", CLIENT, "user-agent", "x-forwarded-for"})


class Identity(NamedTuple):
    """What tells one client from another. The client chooses `name` and `library`, so they are untrusted."""

    host: str
    name: str
    library: str
    credential: Credential

    def __str__(self) -> str:
        about = [f"at {self.host}" if self.host else "", f"as {self.credential.name}" if self.credential.name else ""]
        return " ".join(filter(None, [repr(self.name or self.library or "unnamed"), *about]))


_OVERFLOW = Identity("", "(further clients)", "", Credential())


class _Totals(NamedTuple):
    time: float
    calls: int
    seconds: float


class Client:
    """One entry of the table.

    Attributes:
        address: the address of its newest connection.
        calls: its calls so far, including rejected ones.
        streams: its open response streams.
        can_back_off: whether its library retries after QUEUE_LIMIT.
    """

    def __init__(self, identity: Identity, flow: Flow, now: float) -> None:
        self.identity = identity
        self.flow = flow
        self.address = ""
        self.first_seen = self.last_seen = now
        self.can_back_off = identity.library.startswith(_LIBRARIES_THAT_BACK_OFF)
        self.calls = self.rejections = self.streams = self.open_bytes = self.held_rejections = self.waiting_calls = 0
        self.lanes: dict[tuple[str, str], Lane] = {}  # by peer and method, while they have an open call
        self._older = self._newer = _Totals(now, 0, 0.0)

    def start_window(self, now: float) -> None:
        """Drop the older half of the rates' window."""
        self._older, self._newer = self._newer, _Totals(now, self.calls, self.flow.seconds)

    def measure_rates(self, now: float) -> tuple[float, float]:
        """Return its recent share of the node's time, and its calls per second."""
        elapsed = max(now - self._older.time, 1.0)
        return min((self.flow.seconds - self._older.seconds) / elapsed, 1.0), (self.calls - self._older.calls) / elapsed


class Lane:
    """The open calls of one method on one connection."""

    __slots__ = ("calls", "client", "flow", "open_bytes")

    def __init__(self, client: Client) -> None:
        self.client = client
        self.flow = Flow(client.flow)
        self.calls = self.open_bytes = 0


@dataclass(slots=True)
class _Connection:
    peer: str
    client: Client
    last_seen: float = 0.0


class _Waiter(NamedTuple):
    call: Call
    size: int
    admitted: asyncio.Future[None]


class ClientTable:
    """The clients of one node, on all of its ports.

    Args:
        guard: identifies credentials; None if there are none.

    Attributes:
        open_bytes: the memory of all open calls, except those that wait for room.
        waiting_calls: the number of the latter.
    """

    def __init__(self, guard: AccessGuard | None = None) -> None:
        self.queue = FairQueue()
        self.responses = ResponseBudget(SlowReaders().drop_reader)
        self.unread = UnreadCalls()
        self.open_bytes = self.waiting_calls = 0
        self._waiters: dict[Lane, dict[_Waiter, None]] = {}  # both in the order of their turns
        self._is_admission_scheduled = False
        self._guard = guard or AccessGuard(None, None, AuditLog(""))
        self._clients: dict[Identity, Client] = {}
        self._connections: dict[int, _Connection] = {}  # by a hash, because metadata can be large and secret
        self._window_start = time.monotonic()

    def open_call(self, caller: Caller, method: str) -> Call:
        """Return the place of a call in the queue. Use it as a context manager."""
        connection = self._identify(caller)
        return Call(self, connection.client, (connection.peer, method))

    def accept_call(self, caller: Caller, method: str) -> Call:
        """Like `open_call`, for a call that gRPC has just delivered."""
        connection = self._identify(caller)
        self.queue.new_calls += 1
        connection.client.calls += 1
        return Call(self, connection.client, (connection.peer, method))

    def has_room(self, lane: Lane) -> bool:
        """Whether a new call of a lane may start now."""
        return lane not in self._waiters and self._is_below_limit(lane)

    def can_start_now(self, client: Client, key: tuple[str, str]) -> bool:
        """Whether a call is the only one of its lane, has room, and may skip the queue; see `FairQueue.start_now`."""
        has_room = key not in client.lanes and client.open_bytes + self.open_bytes < MAX_QUEUED_BYTES
        return has_room and self.queue.can_start_now(client.flow)

    @contextmanager
    def open_lane(self, client: Client, key: tuple[str, str], request_bytes: int) -> Iterator[Flow]:
        """Count a call that `can_start_now` has admitted, because it has to wait."""
        with Call(self, client, key) as call:
            call.add_bytes(CALL_BYTES + request_bytes)
            yield client.lanes[key].flow

    async def wait_for_room(self, lane: Lane, call: Call, size: int) -> None:
        """Wait until the lane's earlier calls have started and there is room, and then count `size` for the call."""
        waiter = _Waiter(call, size, asyncio.get_running_loop().create_future())
        self._waiters.setdefault(lane, {})[waiter] = None
        self.waiting_calls += 1
        lane.client.waiting_calls += 1
        try:
            await waiter.admitted
        finally:
            self.waiting_calls -= 1
            lane.client.waiting_calls -= 1
            self._remove_waiter(lane, waiter)

    def on_bytes_released(self) -> None:
        """Admit waiting calls soon. A commit ends many calls at once, which need only one pass over the lanes."""
        if self._waiters and not self._is_admission_scheduled:
            self._is_admission_scheduled = True
            # unsupervised: it only completes futures
            asyncio.get_running_loop().call_soon(self._admit_waiters)

    def _admit_waiters(self) -> None:
        self._is_admission_scheduled = False
        lanes = deque(self._waiters)
        while lanes:
            if self._is_below_limit(lane := lanes.popleft()):
                waiter = next(iter(self._waiters[lane]))
                self._remove_waiter(lane, waiter)
                if not waiter.admitted.done():  # or its caller has given up
                    waiter.call.add_bytes(waiter.size)
                    waiter.admitted.set_result(None)
                if lane in self._waiters:
                    self._waiters[lane] = self._waiters.pop(lane)
                    lanes.append(lane)

    def _remove_waiter(self, lane: Lane, waiter: _Waiter) -> None:
        if (waiters := self._waiters.get(lane)) is not None:
            waiters.pop(waiter, None)
            if not waiters:
                del self._waiters[lane]

    def _is_below_limit(self, lane: Lane) -> bool:
        return lane.open_bytes + lane.client.open_bytes + self.open_bytes < MAX_QUEUED_BYTES

    def find_client(self, caller: Caller) -> Client:
        """Return a caller's entry, and add it if it is new."""
        return self._identify(caller).client

    def count_failure(self, caller: Caller, error: ProtocolError) -> None:
        """Count an error if it is a rejection."""
        if error.reason in _REJECTIONS:
            self.find_client(caller).rejections += 1

    def list_busiest(self) -> list[Client]:
        """Return all clients, by their recent share of the node's time."""
        now = time.monotonic()
        return sorted(self._clients.values(), key=lambda client: client.measure_rates(now), reverse=True)

    def is_busy(self) -> bool:
        """Whether calls are open, or may be on their way."""
        since = time.monotonic() - BUSY_PERIOD
        return self.open_bytes > 0 or any(each.last_seen >= since for each in self._connections.values())

    def count_connections(self) -> Counter[Client]:
        """Count the connections on which each client has an open or a recent call."""
        since = time.monotonic() - 2 * RATE_WINDOW
        found = {(each.client, each.peer) for each in self._connections.values() if each.last_seen >= since}
        found.update((client, peer) for client in self._clients.values() for peer, _ in client.lanes)
        return Counter(client for client, _ in found)

    def sweep(self) -> None:
        """Advance the rates' window, and forget idle clients. Call this every few seconds."""
        now = time.monotonic()
        if 0 <= now - self._window_start < RATE_WINDOW:
            return
        self._window_start = now
        # A forgotten client has no connection left, because its connections are idle for at least as long.
        since = now - FORGET_AFTER
        self._connections = {key: each for key, each in self._connections.items() if each.last_seen >= since}
        for identity, client in list(self._clients.items()):
            if client.lanes or client.last_seen >= since:
                client.start_window(now)
            else:
                del self._clients[identity]

    def _identify(self, caller: Caller) -> _Connection:
        peer, now = caller.peer(), time.monotonic()
        metadata = [value for name, value in caller.invocation_metadata() or () if name in _IDENTIFYING_METADATA]
        key = hash((peer, self._guard.read_version(), *metadata))
        if (connection := self._connections.get(key)) is None:
            if len(self._connections) >= MAX_CONNECTIONS:
                self._connections = dict(list(self._connections.items())[MAX_CONNECTIONS // 2 :])
            connection = self._connections[key] = _Connection(peer, self._describe_client(caller, now))
        connection.last_seen = connection.client.last_seen = now
        return connection

    def _describe_client(self, caller: Caller, now: float) -> Client:
        metadata = dict(caller.invocation_metadata() or ())
        name, library = parse_client(str(metadata.get(CLIENT, "")))
        scheme, _, address = unquote(caller.peer()).partition(":")
        host = address.rpartition(":")[0].strip("[]")
        if forwarded := forwarded_address(caller):
            host = address = printable(forwarded)
        elif not host:
            host = address = scheme  # a Unix socket
        library = library or printable(str(metadata.get("user-agent", "")))
        identity = Identity(host, name, library, self._guard.identify_credential(caller))
        if identity not in self._clients and len(self._clients) >= MAX_CLIENTS:
            identity = _OVERFLOW
        if (client := self._clients.get(identity)) is None:
            client = self._clients[identity] = Client(identity, Flow(self.queue.root), now)
        client.address = address
        return client


class Call:
    """One open call, or all calls of a batch. As a context manager, it is closed on exit."""

    __slots__ = ("_bytes", "_is_stream", "_key", "_lane", "_table", "client")

    def __init__(self, table: ClientTable, client: Client, key: tuple[str, str]) -> None:
        self.client = client
        self._table, self._key = table, key
        self._lane = client.lanes.get(key) or client.lanes.setdefault(key, Lane(client))
        self._lane.calls += 1
        self._bytes = 0
        self._is_stream = False

    @property
    def responses(self) -> ResponseBudget:
        return self._table.responses

    def check_capacity(self) -> None:
        """Raise LimitError if this lane has no room for another call, and the call cannot wait for room either."""
        client, table = self.client, self._table
        can_wait = not client.can_back_off and client.waiting_calls + table.waiting_calls < MAX_WAITING_CALLS
        if not (can_wait or table.has_room(self._lane)):
            raise LimitError(
                f"this client has {self.client.open_bytes >> 20} MiB of calls queued at the node; nothing was done; "
                "make fewer concurrent calls, and retry in a second",
                reason=Reason.QUEUE_LIMIT,
            )

    async def reserve_bytes(self, size: int) -> None:
        """Wait until there is room, and count `size` bytes for the call. Call `check_capacity` first."""
        if self.client.can_back_off or self._table.has_room(self._lane):
            self.add_bytes(size)
        else:
            await self._table.wait_for_room(self._lane, self, size)

    def try_reserve(self, size: int) -> bool:
        """Count `size` bytes for a further call of a batch, unless there is no room."""
        if has_room := self._table.has_room(self._lane):
            self.add_bytes(size)
        return has_room

    def reserve_request(self) -> Awaitable[None]:
        """Like `reserve_bytes`, for a gRPC call whose request has not been read yet."""
        # Waiting calls start in bulk, and must not take the room of other clients once their requests are read.
        return self.reserve_bytes(CALL_BYTES if self.client.can_back_off else CALL_BYTES + SMALL_MESSAGE_BYTES)

    def add_bytes(self, size: int) -> None:
        """Count memory that the call holds, or release it with a negative size."""
        self._bytes += size
        self._lane.open_bytes += size
        self.client.open_bytes += size
        self._table.open_bytes += size
        if size < 0:
            self._table.on_bytes_released()

    def set_bytes(self, size: int) -> None:
        """Count this much memory for the call, instead of its earlier amount."""
        self.add_bytes(size - self._bytes)

    def start_stream(self) -> None:
        """Count the call as a response stream. From here on, the limits on watchers and pipelines bound its memory."""
        self.set_bytes(0)
        self._is_stream = True
        self.client.streams += 1

    def run[T](self, work: Coroutine[Any, Any, T], *, is_stream: bool = False) -> Awaitable[T]:
        """Await `work` in the client's turns; see `FairQueue.run`."""
        return self._table.queue.run(self._lane.flow, work, is_stream=is_stream)

    async def delay_rejection(self, caller: Caller) -> None:
        """Hold back a rejection, so that a client which retries at once is slowed down.

        Most of a rejected call's cost is inside gRPC, where no step measures it.
        """
        client, remaining = self.client, caller.time_remaining()
        client.held_rejections += 1
        try:
            delay = min(client.held_rejections * REJECTION_DELAY, MAX_REJECTION_DELAY)
            await asyncio.sleep(delay if remaining is None else min(delay, remaining / 2))
        finally:
            client.held_rejections -= 1

    def close(self) -> None:
        """Release the call's bytes and its lane."""
        self.add_bytes(-self._bytes)
        self.client.streams -= self._is_stream
        self._lane.calls -= 1
        if not self._lane.calls:
            self._lane.flow.is_closed = True
            del self.client.lanes[self._key]
            self.client.last_seen = time.monotonic()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
