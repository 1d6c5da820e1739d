"""The table of a node's clients: who they are, what they have open, and how much of the node they use.

A client is a host, a credential and a name, however many connections it has. So the processes of one service share one
turn, and clients behind a multiplexing proxy are told apart by their names. gRPC reports no connection events, so a
client is forgotten a minute after its last call. This module does not depend on gRPC.

Each call is charged to its lane, its client, and its token or host (memory_budget.py). A call beyond its share is
refused at once. Only a large request waits, unread, for room (bodies.py).
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, Self
from urllib.parse import unquote

from gossip_grpc.common.client_names import CLIENT, parse_client, printable
from gossip_grpc.errors import ProtocolError, Reason
from gossip_grpc.node.calls.caller import Caller
from gossip_grpc.node.memory_budget import Account, Charge, MemoryBudget, Use, open_account
from gossip_grpc.node.response_budget import ResponseBudget
from gossip_grpc.node.server.access.admission import SMALL_MESSAGE_BYTES
from gossip_grpc.node.server.access.audit import AuditLog
from gossip_grpc.node.server.access.callers import forwarded_address
from gossip_grpc.node.server.access.guard import AccessGuard, Credential
from gossip_grpc.node.server.fairness.bodies import BodyQueue
from gossip_grpc.node.server.fairness.fair_queue import FairQueue, Flow
from gossip_grpc.node.server.fairness.slow_readers import GRPCIO_CALL_BYTES, SlowReaders, UnreadCalls

CALL_BYTES, BATCHED_CALL_BYTES = 16 << 10, 8 << 10
"""Approximate memory of an open call without its request: with a task of its own, and in a batch."""

WAIT_BYTES = 18 << 10
"""The same for a watch, or for another call that waits."""

REQUEST_COPIES = 4
"""The multiple of its size that a large or lasting request takes: in pieces, whole, as a message, and as values."""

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
_IDENTIFYING_METADATA = frozenset({"authorization", CLIENT, "user-agent", "x-forwarded-for"})


class Identity(NamedTuple):
    """What tells one client from another. The client chooses `name` and `library`, so they are untrusted."""

    host: str
    name: str
    library: str
    credential: Credential

    @property
    def owner(self) -> str:
        """What the client cannot choose."""
        return self.credential.name or self.host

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
        held: its part of the memory budget.
        owner: the part of all clients with its credential, or else with its host.
    """

    def __init__(self, identity: Identity, flow: Flow, owner: Account, now: float) -> None:
        self.identity = identity
        self.flow = flow
        self.address = ""
        self.first_seen = self.last_seen = now
        self.held, self.owner = open_account(), owner
        self.calls = self.rejections = self.streams = self.held_rejections = 0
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

    __slots__ = ("accounts", "calls", "flow")

    def __init__(self, client: Client) -> None:
        self.flow = Flow(client.flow)
        self.accounts = open_account(), client.held, client.owner
        self.calls = 0


@dataclass(slots=True)
class _Connection:
    peer: str
    client: Client
    last_seen: float = 0.0


class ClientTable:
    """The clients of one node, on all of its ports.

    Args:
        guard: identifies credentials; None if there are none.
        budget: the node's memory for calls.

    Attributes:
        max_receive_bytes: the largest message of grpcio, which tells the size of a request only once it is read.
    """

    def __init__(self, guard: AccessGuard | None = None, budget: MemoryBudget | None = None) -> None:
        self.budget = budget or MemoryBudget()
        self.max_receive_bytes = 0
        self.queue = FairQueue()
        self.bodies = BodyQueue(self.budget)
        self.responses = ResponseBudget(SlowReaders().drop_reader, self.budget)
        self.unread = UnreadCalls(self.budget, GRPCIO_CALL_BYTES)
        self._owners: dict[str, Account] = {}
        self._guard = guard or AccessGuard(None, None, AuditLog(""))
        self._clients: dict[Identity, Client] = {}
        self._connections: dict[int, _Connection] = {}  # by a hash, because metadata can be large and secret
        self._window_start = time.monotonic()

    def open_call(self, caller: Caller, method: str, *, is_essential: bool = False) -> Call:
        """Return the place of a call in the queue. Use it as a context manager."""
        connection = self._identify(caller)
        return Call(self, connection.client, (connection.peer, method), is_essential=is_essential)

    def accept_call(self, caller: Caller, method: str, *, is_essential: bool = False) -> Call:
        """Like `open_call`, for a call that gRPC has just delivered."""
        connection = self._identify(caller)
        self.queue.new_calls += 1
        connection.client.calls += 1
        return Call(self, connection.client, (connection.peer, method), is_essential=is_essential)

    def can_start_now(self, client: Client, key: tuple[str, str]) -> bool:
        """Whether a call is the only one of its lane, has room, and may skip the queue; see `FairQueue.start_now`."""
        has_room = key not in client.lanes and 4 * self.budget.used < self.budget.capacity
        return has_room and self.queue.can_start_now(client.flow)

    @contextmanager
    def open_lane(self, client: Client, key: tuple[str, str], request_bytes: int) -> Iterator[Flow]:
        """Count a call that `can_start_now` has admitted, because it has to wait."""
        with Call(self, client, key) as call:
            call.charge.add_bytes(CALL_BYTES + request_bytes)
            yield client.lanes[key].flow

    def find_client(self, caller: Caller) -> Client:
        """Return a caller's entry, and add it if it is new."""
        return self._identify(caller).client

    def open_wait_charge(self, caller: Caller | None) -> Charge:
        """Return a charge of the caller's client, for something that may outlive its call. Release it afterwards."""
        if caller is None:  # the application of an embedded node
            return Charge(self.budget, Use.WAITS, (open_account(), open_account(), open_account()))
        client = self.find_client(caller)
        return Charge(self.budget, Use.WAITS, (open_account(), client.held, client.owner))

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
        has_calls = self.budget.held[Use.CALLS] > 0 or self.budget.held[Use.ESSENTIAL_CALLS] > 0
        return has_calls or any(each.last_seen >= since for each in self._connections.values())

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
        self._owners = {identity.owner: client.owner for identity, client in self._clients.items()}

    def _identify(self, caller: Caller) -> _Connection:
        peer, now = caller.peer(), time.monotonic()
        if now >= self.budget.measure_at:
            self.budget.measure(now)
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
            owner = self._owners.setdefault(identity.owner, open_account())
            client = self._clients[identity] = Client(identity, Flow(self.queue.root), owner, now)
        client.address = address
        return client


class Call:
    """One open call, or all calls of a batch. As a context manager, it is closed on exit.

    Args:
        is_essential: whether the call frees room or keeps something alive, and so has room when others have none.

    Attributes:
        charge: the memory of the call, without a large request.
    """

    __slots__ = ("_body", "_is_stream", "_key", "_lane", "_table", "charge", "client")

    def __init__(self, table: ClientTable, client: Client, key: tuple[str, str], *, is_essential: bool = False) -> None:
        self.client = client
        self._table, self._key = table, key
        self._lane = lane = client.lanes.get(key) or client.lanes.setdefault(key, Lane(client))
        lane.calls += 1
        self.charge = Charge(table.budget, Use.ESSENTIAL_CALLS if is_essential else Use.CALLS, lane.accounts)
        self._body: Charge | None = None
        self._is_stream = False

    @property
    def responses(self) -> ResponseBudget:
        return self._table.responses

    def open_charge(self, use: Use) -> Charge:
        """Return a further charge in the call's accounts, which the caller must release."""
        return Charge(self._table.budget, use, self._lane.accounts)

    async def admit_request(self, size: int, *, copies: int = REQUEST_COPIES, unread_bytes: int = 0) -> None:
        """Take the memory for a request of `size` bytes before it is read. A large one may have to wait.

        Args:
            unread_bytes: what the transport buffers meanwhile, unless the call is charged for that already.

        Raises:
            LimitError: there is no room, and waiting would not help or has no room either.
        """
        if size <= SMALL_MESSAGE_BYTES:
            self.charge.reserve(2 * size)
        else:
            await self._table.bodies.admit(self._open_body(), copies * size, lambda: self.charge.reserve(unread_bytes))

    def reserve_idle_read(self, size: int) -> None:
        """Take the memory for requests that may arrive at any time, or raise LimitError."""
        self._body = self.open_charge(Use.IDLE_READS)
        self._body.reserve(size)

    def _open_body(self) -> Charge:
        if self._body is None:
            self._body = self.open_charge(
                Use.ESSENTIAL_BODIES if self.charge.use is Use.ESSENTIAL_CALLS else Use.BODIES
            )
        return self._body

    def resize_request(self, size: int) -> None:
        """Charge for a large request of this size instead, whether or not there is room. 0 ends its charge."""
        if self._body is not None:
            self._table.bodies.resize(self._body, REQUEST_COPIES * size)

    def start_waiting(self, size: int) -> None:
        """Charge `size` for a call that may last long, instead of all that it has held so far.

        Raises:
            LimitError: the client has its share of such calls.
        """
        self.release()
        self.charge.use = Use.WAITS
        self.charge.reserve(size)

    def start_stream(self) -> None:
        """Count the call among its client's response streams."""
        self._is_stream = True
        self.client.streams += 1

    def release(self) -> None:
        """Release all memory of the call."""
        self.charge.add_bytes(-self.charge.size)
        if self._body is not None:
            self._table.bodies.resize(self._body, 0)

    def run[T](self, work: Coroutine[Any, Any, T], *, is_stream: bool = False) -> Awaitable[T]:
        """Await `work` in the client's turns; see `FairQueue.run`."""
        return self._table.queue.run(self._lane.flow, work, is_stream=is_stream)

    async def delay_rejection(self, caller: Caller) -> None:
        """Hold back a rejection, so that a client which retries at once is slowed down.

        Most of a rejected call's cost is inside gRPC, where no step measures it. A flood of rejections that has no
        room to wait is not held back.
        """
        self.release()
        if not (charge := self.open_charge(Use.REJECTIONS)).has_share(WAIT_BYTES):
            return
        charge.add_bytes(WAIT_BYTES)
        client, remaining = self.client, caller.time_remaining()
        client.held_rejections += 1
        try:
            delay = min(client.held_rejections * REJECTION_DELAY, MAX_REJECTION_DELAY)
            await asyncio.sleep(delay if remaining is None else min(delay, remaining / 2))
        finally:
            client.held_rejections -= 1
            charge.add_bytes(-WAIT_BYTES)

    def close(self) -> None:
        """Release the call's bytes and its lane."""
        self.release()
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
