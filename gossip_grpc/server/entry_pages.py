"""Reads a page of keys as a snapshot, so that an atomic batch cannot change the page halfway."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from gossip_grpc.core.model.records import Record, value_of
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.server.running_node import PAGE_BYTES, RunningNode
from gossip_grpc.watch.encoded_keys import EncodedKeyCache
from gossip_grpc.watch.views import LAST_RESERVED
from gossip_grpc.wire.common import fill_entry


async def read_entry_page(
    node: RunningNode, cache: EncodedKeyCache, request: kv_pb2.KeyValueServiceListRequest, parts: Sequence[str]
) -> kv_pb2.KeyValueServiceListResponse:
    """Return a page of the visible keys in some parts of the request's prefix. Other calls may share the page.

    Records are immutable, so collecting them in one step is enough. Encoding takes far longer, and yields in between.
    """
    prefix, last, limit = node.decode_page_request("kv", request)
    if not (records := _collect_records(node, parts, last or LAST_RESERVED, limit)):
        return kv_pb2.KeyValueServiceListResponse()
    page: kv_pb2.KeyValueServiceListResponse | None = cache.find_message((prefix, limit), records)
    if page is None:
        page = await _encode_page(node, request, records)
        cache.add_message((prefix, limit), records, page)
    return page


def _collect_records(node: RunningNode, prefixes: Sequence[str], last: str, limit: int) -> list[Record]:
    """Return at least one record more than the page can hold, which tells whether another page follows."""
    registers, now = node.engine.store.registers, node.driver.now()
    records: list[Record] = []
    room = PAGE_BYTES
    for number, prefix in enumerate(prefixes, 1):
        found = registers.read_range(prefix, last, limit + 1 - len(records), room, now)
        records += found
        if len(records) == len(found) == 1:  # a page holds its first record, however large
            records += (following := registers.read_range(prefix, records[0].slot, 1, PAGE_BYTES, now))
            found += following
        if number < len(prefixes):
            room -= sum(len(value_of(record) or "") for record in found)
            if len(records) > limit or (room < 0 and len(records) > 1):
                break
    return records


async def _encode_page(
    node: RunningNode, request: kv_pb2.KeyValueServiceListRequest, records: list[Record]
) -> kv_pb2.KeyValueServiceListResponse:
    page = kv_pb2.KeyValueServiceListResponse()
    entries = page.entries

    def add_entries(_prefix: str, _last: str | None) -> Iterator[tuple[str, kv_pb2.Entry]]:
        for record in records[len(entries) :]:
            yield record.slot, fill_entry(entries.add(), record)

    fitting, page.next_page_token = await node.list_page("kv", request, add_entries)
    del entries[len(fitting) :]
    return page
