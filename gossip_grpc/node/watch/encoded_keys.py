"""Shares the encoded pages of listings and chunks of snapshots between the clients that read the same keys.

Encoding a key takes ten times as long as finding its record. So each call still reads its own records from the store,
and reuses a message only if that message was built from the same records. Records are immutable, so a message is never
stale, needs no invalidation, and has no key that the caller's own prefix did not select.
"""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Any, NamedTuple

from gossip_grpc.core.model.records import Record, bytes_of_values, value_of

MAX_CACHE_BYTES = 8 << 20
"""The memory of all messages and their records: about 6,000 keys of 100 bytes."""

KEY_OVERHEAD_BYTES = 1_100
"""The memory of a key in a message and of its record, which may have left the store, apart from their text."""


class _CachedMessage(NamedTuple):
    records: list[Record]
    message: Any
    size: int


class EncodedKeyCache:
    """The recently sent messages of one node. Callers share them, and must not modify them.

    Attributes:
        memory_bytes: an estimate of the cache's memory.
    """

    def __init__(self) -> None:
        self.memory_bytes = 0
        self._max_bytes = MAX_CACHE_BYTES
        self._messages: OrderedDict[tuple[Hashable, str], _CachedMessage] = OrderedDict()  # least recently used first

    def find_message(self, scope: Hashable, records: list[Record]) -> Any:
        """Return the message of these records, or None. `scope` has everything else that the message depends on."""
        name = (scope, records[0].slot)
        cached = self._messages.get(name)
        if cached is None or cached.records != records:  # compares identities first
            return None
        self._messages.move_to_end(name)
        return cached.message

    def add_message(self, scope: Hashable, records: list[Record], message: Any) -> None:
        """Keep a message for `find_message`, unless it would displace most others."""
        name = (scope, records[0].slot)
        if (outdated := self._messages.pop(name, None)) is not None:
            self.memory_bytes -= outdated.size
        if (size := _estimate_memory(records)) > self._max_bytes // 2:
            return
        self._messages[name] = _CachedMessage(records, message, size)
        self.memory_bytes += size
        self._trim()

    def scale(self, fraction: float) -> None:
        """Use only a fraction of `MAX_CACHE_BYTES`, because the node is short of memory."""
        self._max_bytes = int(fraction * MAX_CACHE_BYTES)
        self._trim()

    def clear(self) -> None:
        """Drop all messages."""
        self._messages.clear()
        self.memory_bytes = 0

    def _trim(self) -> None:
        while self.memory_bytes > self._max_bytes:
            self.memory_bytes -= self._messages.popitem(last=False)[1].size


def _estimate_memory(records: list[Record]) -> int:
    """A value is in its record and in the message. A snapshot also repeats each key, and its writer's name."""
    names = bytes_of_values([record.slot + record.origin.node_id for record in records])
    values = bytes_of_values([value_of(record) or "" for record in records])
    return (len(records) + 2) * KEY_OVERHEAD_BYTES + 3 * names + 2 * values  # a message and a scope count as two keys
