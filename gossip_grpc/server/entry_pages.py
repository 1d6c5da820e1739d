"""Reads a page of keys as a snapshot, so that an atomic batch cannot change the page halfway."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from operator import attrgetter

from gossip_grpc.core.model.records import Record, value_of
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.server.running_node import PAGE_BYTES, RunningNode
from gossip_grpc.watch.views import LAST_RESERVED
from gossip_grpc.wire.common import encode_entry


class EntryPage:
    """The source of one page for `RunningNode.list_page`.

    Records are immutable, so collecting them in one step is enough. Encoding takes far longer, and yields in between.
    """

    def __init__(self, node: RunningNode, page_size: int) -> None:
        self._node = node
        self._page_size = page_size
        self._records: list[Record] | None = None

    def read_entries(self, prefix: str, last: str | None) -> Iterator[tuple[str, kv_pb2.Entry]]:
        """Yield the entries after a key, as they were at the first call."""
        last = last or LAST_RESERVED
        if self._records is None:
            self._records = self._collect_records(prefix, last)
        for record in self._records[bisect_right(self._records, last, key=attrgetter("slot")) :]:
            yield record.slot, encode_entry(record)

    def _collect_records(self, prefix: str, last: str) -> list[Record]:
        """Return at least one record more than the page can hold, which tells whether another page follows."""
        registers, now = self._node.engine.store.registers, self._node.driver.now()
        limit, size = self._node.limits.page_size(self._page_size), 0
        records: list[Record] = []
        for key in registers.keys.after(prefix, last):
            if (record := registers.read(key, now)) is not None:
                records.append(record)
                if len(records) > limit or size > PAGE_BYTES:
                    break
                size += len(value_of(record) or "")
        return records
