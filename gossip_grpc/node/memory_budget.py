"""Divides a node's memory limit between the node itself, its data, and the calls in progress.

    limit = NODE_BYTES + max_data_bytes + the budget for calls

Whatever a client can make the node hold draws bytes from the budget, at every port. Each `Use` may fill the budget up
to its ceiling, and has its floor even if the other uses have taken more. The highest ordinary ceiling and the floors
add up to the whole budget, so no use can starve another, and none can overdraw the budget.

Within a use, a client gets more only while it holds less than a multiple of what would remain free (dynamic thresholds:
Choudhury and Hahne, 1998). So a client that holds little always finds room, however many others there are.

Caches take a share of what the calls leave free. The sizes of data are estimates, so the budget also shrinks if the
process has less memory left than the division expects. This module does not depend on gRPC.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from gossip_grpc.common.platforms.process_data import MemoryLimits
from gossip_grpc.core.replica.capacity import HARD_SHARE
from gossip_grpc.errors import LimitError, Reason

NODE_BYTES = 80 << 20
"""Python, the libraries, the disk's cache and the links to peers."""

MIN_BUDGET_SHARE = 1 / 8
"""The part of the limit that calls always have. It is free, because data stops growing at `capacity.SOFT_SHARE`."""

MAX_BACKLOG_BYTES = 256 << 20
"""The most that one client's short calls hold in a large budget. A longer queue would only miss its deadlines."""

FULL_CACHE_BYTES = 320 << 20
"""With this much of the budget free, the caches have their full sizes, which add up to 40 % of it."""

LONE_SHARE, MIN_LONE_BYTES = 1 / 4, 8 << 20
"""A request or a result that takes up to this share of the budget, or this many bytes, is never too large."""

MEASURE_INTERVAL = 0.1
"""The fewest seconds between two measurements of the process."""

SWEEP_INTERVAL = 60.0
"""Seconds between two sweeps of the caches that cannot tell when a record is gone."""

OWNER_FACTOR = 4
"""How much more than one client all clients of a token or host may hold, since a client chooses its own name."""


class Use(IntEnum):
    """What holds bytes of the budget. The essential uses are those of calls that free room or keep something alive.

    The uses from `WAITS` on last long. `IDLE_READS` is the room for the next message of a stream that grpcio reads.
    """

    CALLS = 0
    BODIES = 1
    ESSENTIAL_CALLS = 2
    ESSENTIAL_BODIES = 3
    RESPONSES = 4
    REJECTIONS = 5
    WAITS = 6
    IDLE_READS = 7


_WAITS = Use.WAITS  # an enum lookup is slow


class _Rule(NamedTuple):
    ceiling: float
    floor: float
    factor: int  # the multiple of the free room that a client may hold
    subject: str


_RULES = (
    _Rule(0.75, 0.08, 1, "open calls"),
    _Rule(0.75, 0.0, 1, "large requests"),
    _Rule(0.75, 0.1, 1, "deletes, releases and renewals"),
    _Rule(0.75, 0.0, 1, "large requests"),
    _Rule(0.75, 0.05, 1, "unread responses"),
    _Rule(0.25, 0.02, 1, "rejected calls"),
    _Rule(0.7, 0.0, 8, "watches and waiting calls"),
    _Rule(0.3, 0.0, 8, "streams of requests"),
)
"""By `Use`. Bodies need no floor, because one body at a time is always admitted (fairness/bodies.py)."""


class Division(NamedTuple):
    """A memory limit, and its parts for data and for calls, in bytes."""

    limit: int
    data: int
    calls: int


def divide_memory(limit: int, max_data_bytes: int = 0) -> Division:
    """Divide a process's memory limit. `max_data_bytes` is the setting, whose 0 selects half of the limit."""
    data = max_data_bytes or limit // 2
    return Division(limit, data, max(limit - data - NODE_BYTES, int(MIN_BUDGET_SHARE * limit)))


type Account = list[int]
"""The bytes that a lane, a client, a token or the whole node holds, by `Use`."""


def open_account() -> Account:
    """Return an empty account."""
    return [0] * len(Use)


class MemoryBudget:
    """The memory for the calls of one node.

    Args:
        max_data_bytes: the setting.

    Attributes:
        capacity: the division's part for calls, or less if the process is short of memory.
        used: the bytes of all uses and gauges.
        held: the bytes of each use.
        gauges: return the bytes of things that are bounded by their own part of `division`, such as connections.
        caches: called with the fraction of its full size that each cache may have.
        sweeps: each empties such a cache, which would otherwise keep deleted values in an idle node.
        on_resize: called after the process's memory limit has changed.
    """

    def __init__(self, max_data_bytes: int = 0) -> None:
        self.limits = MemoryLimits()
        self.division = divide_memory(self.limits.smallest, max_data_bytes)
        self.capacity = self.division.calls
        self.used = 0
        self.held = open_account()
        self.gauges: list[Callable[[], int]] = []
        self.caches: list[Callable[[float], None]] = []
        self.sweeps: list[Callable[[], None]] = []
        self.on_resize: list[Callable[[], None]] = []
        self.measure_at = self._sweep_at = 0.0
        self._max_data_bytes = max_data_bytes
        self._gauged = 0

    def find_room(self, use: Use) -> int:
        """Return the bytes that are free for a use. They are negative if it has more than it could get now."""
        rule, capacity = _RULES[use], self.capacity
        return int(max(rule.ceiling * capacity - self.used, rule.floor * capacity - self.held[use]))

    def has_share(self, use: Use, size: int, lane: Account, client: Account, owner: Account) -> bool:
        """Whether a call may take `size` more bytes. A lane gets less than its client, to spare the other lanes."""
        if use < _WAITS and client[use] and client[use] + size > MAX_BACKLOG_BYTES:
            return False
        if 16 * (self.used + size) < self.capacity:  # no rule below could fail
            return True
        allowed = _RULES[use].factor * (self.find_room(use) - size)
        own = client[use] if use >= _WAITS else client[use] + lane[use]
        return own <= allowed and owner[use] <= OWNER_FACTOR * allowed

    def add_bytes(self, use: Use, size: int) -> None:
        """Count bytes whether or not there is room, or release them with a negative size."""
        self.held[use] += size
        self.used += size

    def explain_refusal(self, use: Use, client: Account) -> LimitError:
        """Return the error for a call that `has_share` has refused."""
        is_lasting = use >= _WAITS
        return LimitError(
            f"this client has {client[use] / 2**20:,.1f} MiB of {_RULES[use].subject} at the node, which is all that "
            f"it gets while {self.used / 2**20:,.0f} of the node's {self.capacity / 2**20:,.0f} MiB of memory for "
            "calls are in use; nothing was done; "
            + ("use another node" if is_lasting else "make fewer concurrent calls and retry in a second")
            + ", or raise the node's memory limit",
            reason=Reason.WATCH_LIMIT if is_lasting else Reason.QUEUE_LIMIT,
        )

    def check_size(self, size: int, subject: str, *, freed: int = 0) -> None:
        """Raise LimitError if the process has no memory for one thing of this size, even with `freed` bytes more."""
        most = max(int(LONE_SHARE * self.capacity), MIN_LONE_BYTES)
        if size > most and size > (most := max(most, self.measure_headroom() + freed)):
            raise LimitError(
                f"{subject} needs {size / 2**20:,.0f} MiB of memory, and the node's memory limit leaves "
                f"{most / 2**20:,.0f} MiB for it; nothing was done; split it into several calls, or raise that limit",
                reason=Reason.MESSAGE_LIMIT,
            )

    def measure_headroom(self) -> int:
        """Return the bytes by which the process can safely grow now."""
        used, limit = self.limits.measure_tightest()
        return int(HARD_SHARE * limit) - used

    def measure(self, now: float) -> None:
        """Follow the process, the gauges and the room for caches. Call this before an admission, at `measure_at`."""
        self.measure_at = now + MEASURE_INTERVAL
        gauged, self._gauged = self._gauged, sum(gauge() for gauge in self.gauges)
        self.used += self._gauged - gauged
        # What lasts is part of the measurement. Other bytes may be promised to requests that have yet to arrive.
        available = self.measure_headroom() + self.held[Use.WAITS] + self._gauged
        self.capacity = min(self.division.calls, max(available, int(MIN_BUDGET_SHARE * self.division.limit)))
        fraction = min(max(self.capacity - self.used, self.capacity / 8) / FULL_CACHE_BYTES, 1.0)
        for scale in self.caches:
            scale(fraction)

    def sweep_caches(self, now: float) -> None:
        """Run the sweeps, if they are due."""
        if now >= self._sweep_at:
            self._sweep_at = now + SWEEP_INTERVAL
            for sweep in self.sweeps:
                sweep()

    def follow_limit(self, now: float) -> None:
        """Divide the memory again if the process's limit has changed, as when its container is resized."""
        self.limits = MemoryLimits()
        if self.limits.smallest != self.division.limit:
            self.division = divide_memory(self.limits.smallest, self._max_data_bytes)
            for callback in self.on_resize:
                callback()
        self.measure(now)


class Charge:
    """The bytes that one call holds for one use, in the accounts of its lane, its client and its token or host."""

    __slots__ = ("accounts", "budget", "size", "use")

    def __init__(self, budget: MemoryBudget, use: Use, accounts: tuple[Account, Account, Account]) -> None:
        self.budget, self.use, self.accounts = budget, use, accounts
        self.size = 0

    def has_share(self, size: int) -> bool:
        """Whether the call may take `size` more bytes."""
        return self.budget.has_share(self.use, size, *self.accounts)

    def add_bytes(self, size: int) -> None:
        """Count bytes whether or not there is room, or release them with a negative size."""
        use, budget, (lane, client, owner) = self.use, self.budget, self.accounts
        self.size += size
        lane[use] += size
        client[use] += size
        owner[use] += size
        budget.held[use] += size
        budget.used += size

    def reserve(self, size: int) -> None:
        """Take `size` more bytes, or raise LimitError."""
        if not self.has_share(size):
            raise self.explain_refusal()
        self.add_bytes(size)

    def explain_refusal(self) -> LimitError:
        """Return the error for bytes that `has_share` has refused."""
        return self.budget.explain_refusal(self.use, self.accounts[1])
