"""Decides whether a write fits into a store.

| limit | counts | protects |
| --- | --- | --- |
| `max_records` | records, and the bytes of large values | this node |
| `max_data_bytes` | the estimate of usage.py | this node |
| the memory limit of the process | what the operating system reports | this node, if the estimate is too low |

A write that adds nothing always fits, and so does a delete: its tombstone yields to live data (cleanup/eviction.py).
What keeps a cluster working has a *reserve*, which it may use even if other data has filled the store.

No limit applies to what peers send, because all members hold the same data. Nor does a member's limit restrict the
others, or one small worker could stop the cluster. So a member that is too small for the data stops instead.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.model.limits import EVENT_RESERVE, LOCK_RESERVE, SERVICE_RESERVE, WINDOW_ALLOWANCE, Limits
from gossip_grpc.core.model.records import Deletion, Kind, Record, value_bytes_of
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.replica.usage import BYTES_PER_RECORD, DataType, data_type_of
from gossip_grpc.errors import LimitError

type Draft = tuple[Kind, Hashable, Any, bool]
"""A planned write: its kind, slot and content, and whether it adds a record. A plain tuple is the cheapest to build."""

BYTE_RESERVES = {DataType.SERVICES: 0.1, DataType.EVENTS: 0.05, DataType.LOCKS: 0.05, DataType.RECEIPTS: 0.05}
"""The reserves, as fractions of the byte limit."""

SOFT_SHARE, HARD_SHARE = 0.85, 0.95
"""The shares of the process's memory limit from which the data may only reuse freed memory, and only half of that.

The allocator keeps much of the memory of deleted data, so a process can look full and yet have room.
"""

OVERFLOW = 1.1
"""The multiple of a byte limit that the data may reach by accident, as when several nodes accept the last writes."""

_USUAL_RECORD_BYTES = 2_048
"""More than most records take besides their values. Closer to a limit than that, a write is estimated exactly."""

_PENDING_COUNTER_DELETES = 2_000
"""The tombstones up to which a process at its limit deletes counters. They take about 2 MB until they are purged."""

_MAX_WINDOW_BYTES = 1_024
"""More than a new window takes with the longest key."""

_ADVICE = "`gossip-grpc status` shows which data fills it. Deleting data makes room within a minute"


class ProcessMemory(NamedTuple):
    """The bytes that a process uses, and the most that it may use."""

    used: int
    limit: int


class Capacity:
    """The limits of one store.

    Attributes:
        data_limit: the node's `max_data_bytes`.
        max_bytes: that limit, or less if the process is short of memory.
        memory: the last measurement.
        overflow: why the node must stop rather than take more of its cluster's data; empty while it need not.
    """

    def __init__(self, store: Store, limits: Limits) -> None:
        self.memory = ProcessMemory(0, 2**63)
        self._read_memory: Callable[[], ProcessMemory] = lambda: self.memory
        self.max_records = limits.max_records
        self.data_limit = self.max_bytes = limits.max_data_bytes
        self.overflow = ""
        self._store = store
        self._record_reserves = {
            DataType.SERVICES: SERVICE_RESERVE,
            DataType.LOCKS: LOCK_RESERVE,
            DataType.EVENTS: int(EVENT_RESERVE * limits.max_records),
        }
        self._fitted_bytes = store.usage.memory_bytes  # the most data that the process has held with room to spare
        self._loaded_bytes = store.usage.memory_bytes
        self._measured_bytes = 0  # the data at the last measurement
        self._trusted_bytes = 0  # up to this much data, the last measurement is good enough

    @property
    def is_short_of_memory(self) -> bool:
        """Whether the process was near its memory limit at the last measurement."""
        return self.memory.used >= SOFT_SHARE * self.memory.limit

    @property
    def free_records(self) -> int:
        """How many more keys of windows fit into the store."""
        free_bytes = self.max_bytes - self._store.usage.memory_bytes
        return min(self.max_records - self._store.weight, free_bytes // _MAX_WINDOW_BYTES)

    def watch_process(self, read_memory: Callable[[], ProcessMemory]) -> None:
        """Apply the memory limit of the node's process, given a function that measures it."""
        self._read_memory = read_memory
        self._measure_memory()

    def resize(self, data_limit: int) -> None:
        """Follow a change of the process's memory limit."""
        self.data_limit = data_limit
        self._fitted_bytes = min(self._fitted_bytes, self._store.usage.memory_bytes)
        self._measure_memory()

    def update(self) -> None:
        """Follow the process's memory. An idle node with enough room measures nothing."""
        if self._store.usage.memory_bytes != self._measured_bytes or self.is_short_of_memory:
            self._measure_memory()
            self.check_overflow(is_joining=False)

    def check_overflow(self, *, is_joining: bool) -> None:
        """Set `overflow` if this node is too small for the data that its peers have sent.

        A node that is as large as the others always stays, so that a full cluster can restart. A smaller one refuses a
        first sync that outgrows its limit. Later it stays until its process is about to run out of memory.
        """
        store = self._store
        if (data := store.usage.memory_bytes) <= OVERFLOW * self.data_limit:
            return
        members = ((member_of(one).max_data_bytes, name) for name, one in store.members().items())
        largest, name = max((one for one in members if one[1] != store.origin.node_id), default=(0, ""))
        if largest <= OVERFLOW * self.data_limit:
            return
        self._measure_memory()
        is_exhausted = self.memory.used >= HARD_SHARE * self.memory.limit
        if not (is_exhausted or (is_joining and data > OVERFLOW * self._loaded_bytes)):
            return
        self.overflow = (
            f"this node is too small for the cluster's data, which takes at least {data / 2**20:,.1f} MiB: its "
            f"max_data_bytes is {self.data_limit / 2**20:,.1f} MiB, and that of the member {name} is "
            f"{largest / 2**20:,.1f} MiB; give it as much memory as the others, or use a client instead of a node"
        )

    def _measure_memory(self) -> None:
        self.memory = used, limit = self._read_memory()
        self._measured_bytes = data = self._store.usage.memory_bytes
        headroom = int(SOFT_SHARE * limit) - used
        if headroom > 0:
            self._fitted_bytes = max(self._fitted_bytes, data)
            room = max(data + headroom, self._fitted_bytes)
        else:
            room = self._fitted_bytes if used < HARD_SHARE * limit else self._fitted_bytes // 2
        self.max_bytes = min(self.data_limit, room)
        # Small steps, because the data may take several times its estimate.
        self._trusted_bytes = min(self.max_bytes, data + max(headroom // 4, limit // 200))

    def check_drafts(self, drafts: Sequence[Draft]) -> None:
        """Raise `LimitError` unless all drafts fit."""
        more = size = 0
        for kind, slot, content, is_new in drafts:
            more += is_new
            size += value_bytes_of(kind, slot, content)
        store = self._store
        if store.usage.memory_bytes + size + len(drafts) * _USUAL_RECORD_BYTES > self._trusted_bytes:
            self._check_bytes(drafts)
        if store.weight + more + size // BYTES_PER_RECORD > self.max_records:
            self._check_records(drafts, more, size)

    def check_receipt(self, slot: Hashable, content: object) -> None:
        """Raise `LimitError` unless a receipt fits. Receipts do not count towards `max_records`."""
        if self._store.usage.memory_bytes + _USUAL_RECORD_BYTES > self._trusted_bytes:
            self._check_bytes([(Kind.COUNTER_RECEIPT, slot, content, True)])

    def _check_records(self, drafts: Sequence[Draft], more: int, size: int) -> None:
        store, usage = self._store, self._store.usage
        olds = (old for slot in {draft[:2] for draft in drafts} if (old := store.get(*slot)) is not None)
        more += max(size - sum(value_bytes_of(old.kind, old.slot, old.content) for old in olds), 0) // BYTES_PER_RECORD
        if not more:
            return
        data_type, used = data_type_of(*drafts[-1][:3]), store.weight
        if data_type is not DataType.WINDOWS:
            used -= store.windows.share_count  # anybody can create keys of a rate limit
        if data_type is not DataType.LOCKS:
            used -= min(usage.weight(DataType.LOCKS), LOCK_RESERVE)
        if used + more <= self.max_records or usage.weight(data_type) + more <= self._record_reserves.get(data_type, 0):
            return
        large, megabytes = store.size["large"], usage.value_bytes / 1e6
        values = f" and {megabytes:.1f} MB of values, which count as {large} more" if large else ""
        raise LimitError(
            f"the node holds {store.weight - large} records{values}, and max_records is {self.max_records}; "
            f"{_ADVICE}. Otherwise raise the limit, or use TTLs"
        )

    def _check_bytes(self, drafts: Sequence[Draft]) -> None:
        last_drafts = {draft[:2]: draft for draft in drafts}  # a slot shrinks only once
        if (growth := sum(map(self._estimate_growth, last_drafts.values()))) <= 0:
            return
        self._measure_memory()
        store, usage, data_type = self._store, self._store.usage, data_type_of(*drafts[-1][:3])
        room = self.max_bytes - usage.memory_bytes
        if data_type is not DataType.WINDOWS and not self.is_short_of_memory:
            room += min(store.windows.memory_bytes, int(WINDOW_ALLOWANCE * self.max_bytes))
        reserve = BYTE_RESERVES.get(data_type, 0.0) * self.data_limit
        if growth > room and usage.bytes_of_type(data_type) + growth > reserve:
            raise LimitError(f"{self.describe_bytes()}; {_ADVICE}. Otherwise use TTLs, or add memory")

    def _estimate_growth(self, draft: Draft) -> int:
        store, (kind, slot, content, _) = self._store, draft
        new, old = Record(kind, slot, store.origin, 0, 0, content), store.get(kind, slot)
        growth = store.usage.bytes_of(new) - (0 if old is None or old.is_tombstone else store.usage.bytes_of(old))
        if kind is Kind.COUNTER_RESET:  # unlike a tombstone, it cannot always be purged early (counter/purge.py)
            will_free = type(content) is Deletion and len(store.tombstones) < _PENDING_COUNTER_DELETES
            return growth if self.memory.used >= HARD_SHARE * self.memory.limit and not will_free else 0
        if old is not None and (new.is_tombstone or (old.is_lease and new.is_lease and old.origin != new.origin)):
            # The record of another origin is estimated differently, although a renewal adds nothing.
            return min(growth, value_bytes_of(kind, slot, content) - value_bytes_of(kind, slot, old.content))
        return 0 if new.is_tombstone else growth

    def describe_bytes(self) -> str:
        """Say how much memory the data takes, and which limit applies."""
        data = f"the node's data takes {self._store.usage.memory_bytes / 2**20:,.1f} MiB of memory"
        if self.max_bytes < self.data_limit:
            used, limit = self.memory
            return f"{data}, and its process uses {used / 2**20:,.0f} of the {limit / 2**20:,.0f} MiB that it may use"
        return f"{data}, and max_data_bytes is {self.data_limit / 2**20:,.1f} MiB"
