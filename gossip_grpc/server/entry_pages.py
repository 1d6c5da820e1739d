"""Reads a page of keys as a snapshot, so that an atomic batch cannot change the page halfway."""

from __future__ import annotations

from collections.abc import Iterator

from gossip_grpc.core.model.records import Record
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.server.running_node import PAGE_BYTES, RunningNode
from gossip_grpc.watch.encoded_keys import EncodedKeyCache
from gossip_grpc.watch.views import LAST_RESERVED
from gossip_grpc.wire.common import fill_entry


async def read_entry_page(
    node: RunningNode, cache: EncodedKeyCache, request: kv_pb2.KeyValueServiceListRequest
) -> kv_pb2.KeyValueServiceListResponse:
    """Return a page of visible keys, which other calls may share.

    Records are immutable, so collecting them in one step is enough. Encoding takes far longer, and yields in between.
    """
    prefix, last, limit = node.decode_page_request("kv", request)
    if not (records := _collect_records(node, prefix, last or LAST_RESERVED, limit)):
        return kv_pb2.KeyValueServiceListResponse()
    page: kv_pb2.KeyValueServiceListResponse | None = cache.find_message((prefix, limit), records)
    if page is None:
        page = await _encode_page(node, request, records)
        cache.add_message((prefix, limit), records, page)
    return page


def _collect_records(node: RunningNode, prefix: str, last: str, limit: int) -> list[Record]:
    """Return at least one record more than the page can hold, which tells whether another page follows."""
    registers, now = node.engine.store.registers, node.driver.now()
    records = registers.read_range(prefix, last, limit + 1, PAGE_BYTES, now)
    if len(records) == 1:  # a page holds its first record, however large
        records += registers.read_range(prefix, records[0].slot, 1, PAGE_BYTES, now)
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
