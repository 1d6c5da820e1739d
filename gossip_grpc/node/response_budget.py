"""Bounds the memory of the responses that a node has built and that its clients have not read yet.

A call reserves room *before* it builds a large response, and keeps it until the response has left the process. A call
that finds no room builds nothing and waits, so waiting is free. Room is taken while

    used by the node + used by the call's lane + HEADROOM_FACTOR * size <= limit

The limit is `MAX_RESPONSE_BYTES`, or what the node's memory budget has left for responses.
A *lane* has one client's calls of one method on one connection. So a lane gets at most half, and large responses leave
room for smaller ones. Streams leave `UNARY_SHARE` besides, because other calls have short deadlines. Waiting clients
take turns. If none of them has got room for a while, slow readers lose theirs.

The code that builds a response finds its call's `Reservation` through the functions at the end. Without one, as for an
embedded node's own calls, there is always room. This module does not depend on gRPC.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable
from contextvars import ContextVar
from typing import Any

from gossip_grpc.node.memory_budget import MemoryBudget, Use

MAX_RESPONSE_BYTES = 64 << 20
"""The most encoded bytes of all unread responses. More would only wait longer for the network."""

RESPONSE_COPIES = 3
"""The multiple of its size that a response takes, with the copies that encoding and TLS make."""

FREE_RESPONSE_BYTES = 4 << 10
"""A response up to this size needs no room. It counts as part of its call, which takes several times as much."""

HEADROOM_FACTOR, UNARY_SHARE = 4, 1 / 8

CONTENDED_PATIENCE, PATIENCE = 3.0, 30.0
"""Seconds for which a reader may keep its room while another lane gets none, and while any call waits."""

MAX_ENCODED_BYTES, MIN_ENCODED_BYTES = 8 << 20, 1 << 10
"""The encodings that streams share, and the smallest one that is worth keeping."""

_current: ContextVar[Reservation | None] = ContextVar("reservation", default=None)


class NoRoomError(Exception):
    """A read must be repeated after `Reservation.wait_for_room`."""


class ResponseBudget:
    """The room for the responses of one port, or of all client ports.

    Args:
        drop_reader: ends the call of a caller at a peer, and frees its unsent response of some size.
        memory: the budget from which the responses draw.

    Attributes:
        used: the reserved bytes.
        encoded_bytes: the bytes of the encodings that streams share.
    """

    def __init__(self, drop_reader: Callable[[Any, str, int], None], memory: MemoryBudget | None = None) -> None:
        self.used = self.encoded_bytes = 0
        self._memory = memory or MemoryBudget()
        self._memory.caches.append(self._scale_encodings)
        self._memory.sweeps.append(self._clear_encodings)
        self._max_encoded_bytes = MAX_ENCODED_BYTES
        self.unread: dict[Reservation, float] = {}  # since when, oldest first
        self.sharers: dict[int, dict[Reservation, None]] = {}  # by the identity of their bytes; the first one pays
        self._drop_reader = drop_reader
        self._lanes: Counter[Hashable] = Counter()
        self._waiting: dict[Hashable, dict[Hashable, dict[Reservation, asyncio.Future[None]]]] = {}  # in turn order
        self._encodings: OrderedDict[tuple[int, Hashable], tuple[Any, bytes]] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None
        self._has_granted = False

    @property
    def limit(self) -> int:
        """The encoded bytes that unread responses may have now."""
        return min(MAX_RESPONSE_BYTES, self.used + self._memory.find_room(Use.RESPONSES) // RESPONSE_COPIES)

    def has_room(self, call: Reservation, size: int) -> bool:
        """Whether a call may take `size` more bytes. For 0, whether it may start although it cannot wait later."""
        limit = self.limit
        if not size:
            return 2 * self._lanes[call.lane] <= limit
        headroom = min(HEADROOM_FACTOR * size, limit // 2)
        share = 1 - UNARY_SHARE if call.is_stream else 1
        return self.used + self._lanes[call.lane] + headroom <= limit * share

    def add_bytes(self, lane: Hashable, size: int) -> None:
        """Count bytes whether or not there is room, or release them with a negative size."""
        self.used += size
        self._memory.add_bytes(Use.RESPONSES, RESPONSE_COPIES * size)
        if total := self._lanes[lane] + size:
            self._lanes[lane] = total
        else:
            del self._lanes[lane]
        if size < 0:
            while self._waiting and self._grant_next():
                self._has_granted = True

    def encode_once(self, message: Any, form: Hashable, encode: Callable[[Any], bytes]) -> bytes:
        """Encode a message that other streams may send too, and that never changes."""
        key = id(message), form  # unique, because the cache keeps the message alive
        if (found := self._encodings.get(key)) is not None:
            self._encodings.move_to_end(key)
            return found[1]
        if len(data := encode(message)) >= MIN_ENCODED_BYTES:
            self._encodings[key] = message, data
            self.encoded_bytes += len(data)
            self._trim_encodings()
        return data

    def _clear_encodings(self) -> None:
        self._encodings.clear()
        self.encoded_bytes = 0

    def _scale_encodings(self, fraction: float) -> None:
        self._max_encoded_bytes = int(fraction * MAX_ENCODED_BYTES)
        self._trim_encodings()

    def _trim_encodings(self) -> None:
        """The newest one stays, because the other watchers of its change are about to need it."""
        while self.encoded_bytes > self._max_encoded_bytes and len(self._encodings) > 1:
            self.encoded_bytes -= len(self._encodings.popitem(last=False)[1][1])

    async def wait_for_turn(self, waiter: Reservation) -> None:
        """Wait until the budget has called `waiter.take_wanted`."""
        client, lane = waiter.client, waiter.lane
        granted = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(client, {}).setdefault(lane, {})[waiter] = granted
        if self._timer is None:
            self._schedule_check()
        try:
            await granted
        finally:
            self._remove_waiter(client, lane, waiter)

    def _remove_waiter(self, client: Hashable, lane: Hashable, waiter: Reservation) -> None:
        """Also sends its lane and its client to the back."""
        if waiter in self._waiting.get(client, {}).get(lane, ()):
            lanes = self._waiting.pop(client)
            waiters = lanes.pop(lane)
            del waiters[waiter]
            if waiters:
                lanes[lane] = waiters
            if lanes:
                self._waiting[client] = lanes
        if not self._waiting and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _find_next(self) -> tuple[Reservation, asyncio.Future[None]] | None:
        """Return the waiter whose turn it is. A lane that lacks room and has some already is skipped."""
        for lanes in self._waiting.values():
            for lane, waiters in lanes.items():
                waiter, granted = next(iter(waiters.items()))
                if lane not in self._lanes or self.has_room(waiter, waiter.wanted):
                    return waiter, granted
        return None

    def _grant_next(self) -> bool:
        if (found := self._find_next()) is None or not self.has_room(found[0], found[0].wanted):
            return False
        waiter, granted = found
        self._remove_waiter(waiter.client, waiter.lane, waiter)
        if not granted.done():  # or its caller has given up
            waiter.take_wanted()
            granted.set_result(None)
        return True

    def _schedule_check(self) -> None:
        loop, self._has_granted = asyncio.get_running_loop(), False
        # unsupervised: it schedules the next check first
        self._timer = loop.call_later(CONTENDED_PATIENCE, self._drop_slow_readers, loop.time())

    def _drop_slow_readers(self, since: float) -> None:
        now = asyncio.get_running_loop().time()
        is_contended = self._find_next() is not None
        is_stuck = is_contended and not self._has_granted
        self._schedule_check()
        if now - since > 2 * CONTENDED_PATIENCE:  # the node has stalled, and not its readers
            return
        payers = [each for each in self.unread if each.size > FREE_RESPONSE_BYTES]
        # Concurrent calls share a slow link, so all finish late. A stream may stall while its neighbours are read.
        slow = [each for each in payers if now - self.unread[each] >= PATIENCE and (is_contended or each.is_stream)]
        if is_stuck and not slow:
            # The older half may be about to finish, if the node's own network is what is slow.
            overdue = [each for each in payers if now - self.unread[each] >= CONTENDED_PATIENCE / 2]
            slow = overdue[len(overdue) // 2 :]
        for reader in [sharer for each in slow for sharer in each.list_sharers()]:
            self._drop_reader(reader.caller, reader.lane[1], reader.size)
            reader.close()


class Reservation:
    """The room of one call. Close it once the call's last response has left the process, or has been dropped.

    Args:
        client: clients take turns.
        caller: has the call's address as `peer()`.

    Attributes:
        size: the bytes that the budget counts for it.
        reserved: the bytes of the responses that the call may build now.
        wanted: the bytes for which it must wait.
        is_stream: whether the call streams its responses.
    """

    # These defaults are in the class, because most calls never change them.
    size = reserved = wanted = 0
    is_stream = False
    _lane: tuple[Hashable, str, str] | None = None
    _shared: bytes | None = None
    _task: asyncio.Task[Any] | None = None

    def __init__(self, budget: ResponseBudget, client: Hashable, caller: Any, method: str) -> None:
        self.budget, self.client, self.caller, self._method = budget, client, caller, method

    @property
    def lane(self) -> tuple[Hashable, str, str]:
        """The client, the peer and the method. Found only when needed, because grpcio formats the address each time."""
        if self._lane is None:
            self._lane = self.client, self.caller.peer(), self._method
        return self._lane

    def bind_task(self, *, is_stream: bool = True) -> None:
        """Make the functions of this module use this reservation in the current task."""
        self._task, self.is_stream = asyncio.current_task(), is_stream
        _current.set(self)

    def unbind_task(self) -> None:
        """Undo `bind_task`."""
        self._task = None

    def is_bound(self) -> bool:
        """Other tasks may have inherited the context."""
        return self._task is asyncio.current_task()

    def try_reserve(self, size: int) -> bool:
        """Take room for responses of this size in all. Otherwise give up all room, and return False."""
        if size <= max(self.reserved, FREE_RESPONSE_BYTES) or self.caller is None:
            return True
        if self.budget.has_room(self, size - self.reserved):
            self.reserved = size
            self._resize(size)
            return True
        self.release()
        self.wanted = size
        return False

    def shrink(self, size: int) -> None:
        """Give up the room that an estimate has taken beyond this size."""
        self.reserved = size if size > FREE_RESPONSE_BYTES else 0
        self._resize(self.reserved)

    async def wait_for_room(self) -> None:
        """Wait for the room that `try_reserve` has not found. Without that, wait until the lane is within its half."""
        if self.budget.has_room(self, self.wanted):
            self.take_wanted()
        else:
            await self.budget.wait_for_turn(self)

    def take_wanted(self) -> None:
        """Reserve the room that was lacking."""
        if self.caller is not None:
            self.reserved, self.wanted = self.wanted, 0
            self._resize(self.reserved)

    def encode(self, message: Any, form: Hashable, encode: Callable[[Any], bytes]) -> bytes:
        """Encode a stream's response. One that was built in reserved room is probably sent to other streams too."""
        return self.budget.encode_once(message, form, encode) if self.reserved else encode(message)

    def start_write(self, data: bytes, *, is_shared: bool = False) -> None:
        """Count a response until `end_write`. `is_shared` means that the transport makes no copy of it."""
        if self.caller is None:
            return
        self.budget.unread.setdefault(self, asyncio.get_running_loop().time())
        size = max(self.reserved, len(data))
        if is_shared and len(data) > FREE_RESPONSE_BYTES:
            self._shared = data
            (sharers := self.budget.sharers.setdefault(id(data), {}))[self] = None
            if len(sharers) > 1:
                size = self.reserved = size - len(data)
        self._resize(size)

    def end_write(self) -> None:
        """Stop counting the response, but keep the reserved room."""
        if (data := self._shared) is not None:
            self._shared, sharers = None, self.budget.sharers[id(data)]
            has_paid = next(iter(sharers)) is self
            del sharers[self]
            if not sharers:
                del self.budget.sharers[id(data)]
            elif has_paid:
                payer = next(iter(sharers))
                payer._resize(payer.size + len(data))  # noqa: SLF001  of this class
        if not self.reserved:
            self.budget.unread.pop(self, None)
        self._resize(self.reserved)

    def list_sharers(self) -> list[Reservation]:
        """Return the readers that keep this one's response in memory, and have had as long to read it."""
        if self._shared is None:
            return [self]
        unread, since = self.budget.unread, asyncio.get_running_loop().time() - CONTENDED_PATIENCE / 2
        return [each for each in self.budget.sharers[id(self._shared)] if unread[each] <= since]

    def release(self) -> None:
        """Give up all room."""
        self.reserved = 0
        self.end_write()

    def close(self) -> None:
        """Further calls do nothing. A context may keep this object, which therefore lets go of its call."""
        if self._lane is not None or self in self.budget.unread:
            self.release()
        self.caller = self._task = None

    def _resize(self, size: int) -> None:
        if change := size - self.size:
            self.size = size
            self.budget.add_bytes(self.lane, change)


def try_reserve_room(size: int) -> bool:
    """Take room for a stream's next responses. Build them only if this returns True, and then await `finish_step`."""
    if size <= FREE_RESPONSE_BYTES or (reservation := _current.get()) is None or not reservation.is_bound():
        return True
    return reservation.try_reserve(size)


async def finish_step() -> None:
    """Give up the room of the responses that were sent, or wait for the room that was lacking."""
    if (reservation := _current.get()) is None or not (reservation.wanted or reservation.reserved):
        return
    if not reservation.is_bound():
        return
    if reservation.wanted:
        await reservation.wait_for_room()
    else:
        reservation.release()


def require_room(size: int) -> None:
    """Take room for the response of a read, before other tasks run while it is half built.

    Raises:
        NoRoomError: the handler will be called again.
    """
    if not try_reserve_room(size):
        raise NoRoomError
