"""Serves calls about keys.

PutMany validates a whole batch before it writes any of it. It writes each batch without suspending, so a caller that
disconnects cannot leave a partial batch. Other calls run between batches.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Any

from gossip_grpc.core.conditions.changes import find_last_writes
from gossip_grpc.core.model.limits import MAX_BATCH, RESERVED_PREFIX, is_internal_key
from gossip_grpc.core.model.records import Dot, Lease, Record
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LocalError, NotFoundError, ProtocolError
from gossip_grpc.gen.gossip.v1 import (
    common_pb2,
    kv_pb2,
    kv_pb2_grpc,
    peer_pb2,
)
from gossip_grpc.node.calls.entry_pages import read_entry_page
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from gossip_grpc.node.conditions.messages import check_read_keys, encode_entries
from gossip_grpc.node.history.recorder import HistoryRecorder
from gossip_grpc.node.peers.protocol import check_size
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.removals import cover_earlier_writes
from gossip_grpc.node.watch.encoded_keys import EncodedKeyCache
from gossip_grpc.node.watch.key_views import KeyValueView
from gossip_grpc.node.wire import common
from gossip_grpc.node.wire.common import decode_ttl, encode_timestamp
from gossip_grpc.process.security.access import Data

_MAX_DELETE_BATCH = 1_000
"""The most entries in DeleteMany, which deletes them without suspending."""

_ENTRIES_PER_STEP = 1_000
"""Number of entries that are validated before yielding to other tasks."""


class KeyValueServicer(kv_pb2_grpc.KeyValueServiceServicer):
    """Serves KeyValueService."""

    def __init__(self, node: RunningNode, history: HistoryRecorder) -> None:
        self._node = node
        self.conditional_writes = ConditionalWrites(node, history)
        self._encoded_keys = EncodedKeyCache()
        node.memory.add_part("listings", lambda: self._encoded_keys.memory_bytes)
        node.budget.caches.append(self._encoded_keys.scale)
        node.budget.sweeps.append(self._encoded_keys.clear)

    async def Get(self, request: kv_pb2.KeyValueServiceGetRequest, context: Any) -> kv_pb2.KeyValueServiceGetResponse:
        if request.linearizable:
            return await self._get_linearizable(request, context)
        await self._node.sessions.wait_for_session(request, context)
        record, response = self.read_record(request.key, self._node.driver.now()), kv_pb2.KeyValueServiceGetResponse()
        entry, session = common.fill_entry(response.entry, record), response.session
        session.clock = record.clock
        session.dots.append(entry.dot)
        return response

    async def _get_linearizable(
        self, request: kv_pb2.KeyValueServiceGetRequest, context: Any
    ) -> kv_pb2.KeyValueServiceGetResponse:
        self._check_client_key(request.key)
        found = await self._read_at_deciding_member([request.key], request.session, context)
        if not found.entries:
            token = {"session": common.format_token(found.session)} if found.session.ByteSize() else {}
            raise NotFoundError(f"there is no value for {request.key!r}", metadata={"is_linearizable": "true", **token})
        return kv_pb2.KeyValueServiceGetResponse(entry=found.entries[0], session=found.session, is_linearizable=True)

    async def GetMany(
        self, request: kv_pb2.KeyValueServiceGetManyRequest, context: Any
    ) -> kv_pb2.KeyValueServiceGetManyResponse:
        node = self._node
        keys = check_read_keys(request.keys, node.limits)
        if request.linearizable:
            return await self._read_at_deciding_member(keys, request.session, context)
        await node.sessions.wait_for_session(request, context)
        store, now = node.engine.store, node.driver.now()
        entries = encode_entries([record for key in keys if (record := store.registers.read(key, now)) is not None])
        session = common.encode_keys_session(store, find_last_writes(store, keys), len(set(keys)))
        return kv_pb2.KeyValueServiceGetManyResponse(entries=entries, session=session)

    async def _read_at_deciding_member(
        self, keys: Sequence[str], session: common_pb2.Session, context: Any
    ) -> kv_pb2.KeyValueServiceGetManyResponse:
        call = peer_pb2.DecideRequest(request=kv_pb2.KeyValueServiceApplyRequest(session=session), reads=keys)
        decided = await self.conditional_writes.decide(call, context)
        return kv_pb2.KeyValueServiceGetManyResponse(entries=decided.entries, session=decided.response.session)

    def read_record(self, key: str, now: float) -> Record:
        """Return the visible record of a key.

        Raises:
            NotFoundError: there is none. If the key may have been deleted, the metadata has a token for that.
        """
        store = self._node.engine.store
        record = store.registers.read(key, now)
        if record is None or key.startswith(RESERVED_PREFIX):  # a stored key of a client is valid
            self._check_client_key(key)
        if record is None:
            session = common.encode_keys_session(store, find_last_writes(store, [key]), 1)
            metadata = {} if session is None else {"session": common.format_token(session)}
            raise NotFoundError(f"there is no value for {key!r} at this node", metadata=metadata)
        return record

    async def Put(self, request: kv_pb2.KeyValueServicePutRequest, context: Any) -> kv_pb2.KeyValueServicePutResponse:
        def put(now: float) -> tuple[kv_pb2.KeyValueServicePutResponse, list[Dot]]:
            record, response = self.apply_put(request, now), kv_pb2.KeyValueServicePutResponse()
            if type(lease := record.content) is Lease and lease.expires_at:
                response.expire_time.CopyFrom(encode_timestamp(lease.expires_at))
            return response, [record.dot]

        return await self._node.write(request, context, put)

    def apply_put(self, request: kv_pb2.KeyValueServicePutRequest, now: float) -> Record:
        """Validate and apply a put. Call it inside `RunningNode.apply_write`."""
        limits = self._node.limits
        key, ttl = request.key, decode_ttl(request)
        value = common.decode_value(request.value)
        limits.check_key(key)
        limits.check_value(value)
        if request.flags:
            return self._node.engine.writes.put_many(
                [PutEntry(key, value, ttl, request.node_bound, request.flags)], now
            )[0]
        return self._node.engine.writes.put(key, value, now, ttl=ttl, node_bound=request.node_bound)

    async def Delete(
        self, request: kv_pb2.KeyValueServiceDeleteRequest, context: Any
    ) -> kv_pb2.KeyValueServiceDeleteResponse:
        def delete(now: float) -> tuple[kv_pb2.KeyValueServiceDeleteResponse, list[Dot]]:
            self._check_client_key(request.key)
            (found,), dots = self._delete_keys([request.key], now)
            return kv_pb2.KeyValueServiceDeleteResponse(found=found), dots

        return await self._node.write(request, context, delete)

    async def Touch(
        self, request: kv_pb2.KeyValueServiceTouchRequest, context: Any
    ) -> kv_pb2.KeyValueServiceTouchResponse:
        def touch(now: float) -> tuple[kv_pb2.KeyValueServiceTouchResponse, list[Dot]]:
            engine, key, response = self._node.engine, request.key, kv_pb2.KeyValueServiceTouchResponse()
            self._check_client_key(key)
            if not (ttl := decode_ttl(request)):
                raise LocalError("ttl is not set; give the time for which the key must live", field="ttl")
            if (record := engine.writes.touch(key, ttl, now)) is None:
                if not (last_writes := find_last_writes(engine.store, [key])):
                    common.add_purged_writes(response.session, engine.store)
                return response, [write.dot for write in last_writes]
            response.found = True
            if type(lease := record.content) is Lease:
                response.expire_time.CopyFrom(encode_timestamp(lease.expires_at))
            return response, [record.dot]

        return await self._node.write(request, context, touch)

    async def DeleteMany(
        self, request: kv_pb2.KeyValueServiceDeleteManyRequest, context: Any
    ) -> kv_pb2.KeyValueServiceDeleteManyResponse:
        def delete(now: float) -> tuple[kv_pb2.KeyValueServiceDeleteManyResponse, list[Dot]]:
            if not 1 <= (count := len(request.entries)) <= _MAX_DELETE_BATCH:
                raise LocalError(f"entries has {count} items; give 1 to {_MAX_DELETE_BATCH}", field="entries")
            keys = [entry.key for entry in request.entries]
            for index, key in enumerate(keys):
                self._check_client_key(key, f"entries[{index}].key")
            found, dots = self._delete_keys(keys, now)
            return kv_pb2.KeyValueServiceDeleteManyResponse(found=found), dots[-1:]

        response = await self._node.write(request, context, delete)
        cover_earlier_writes(response.session)
        return response

    def _delete_keys(self, keys: list[str], now: float) -> tuple[list[bool], list[Dot]]:
        """Delete keys. Returns whether each had a value, and the dots of the tombstones."""
        store = self._node.engine.store
        stored = (record for record in find_last_writes(store, keys) if not record.is_tombstone)
        has_value = {record.slot: True for record in stored if not store.leases.has_expired(record, now)}
        tombstones = self._node.engine.writes.apply_batch((), keys, now)
        return [has_value.pop(key, False) for key in keys], [record.dot for record in tombstones]

    async def Apply(
        self, request: kv_pb2.KeyValueServiceApplyRequest, context: Any
    ) -> kv_pb2.KeyValueServiceApplyResponse:
        return await self.conditional_writes.apply(request, context)

    async def List(
        self, request: kv_pb2.KeyValueServiceListRequest, context: Any
    ) -> kv_pb2.KeyValueServiceListResponse:
        await self._node.sessions.wait_for_session(request, context)
        parts = self._node.guard.find_readable(context, Data.KV, request.prefix)
        if not request.linearizable:
            return await read_entry_page(self._node, self._encoded_keys, request, parts)
        call = peer_pb2.DecideRequest(list=request, readable=parts)
        call.list.ClearField("session")
        call.request.session.CopyFrom(request.session)
        return (await self.conditional_writes.decide(call, context)).page

    async def PutMany(
        self, requests: AsyncIterator[kv_pb2.KeyValueServicePutManyRequest], context: Any
    ) -> kv_pb2.KeyValueServicePutManyResponse:
        """Write a stream of entries, batch by batch.

        Raises:
            ProtocolError: a batch was rejected. Earlier batches stay written. In the metadata, `written` counts their
                entries, and `session` is their token.
        """
        node = self._node
        written = durable = 0
        first = True
        last: list[Record] = []
        durability = common_pb2.DURABILITY_UNSPECIFIED
        try:
            async for request in requests:
                if first:
                    await node.sessions.wait_for_session(request, context)
                    durability = node.resolve_durability(request.durability)
                    first = False
                entries = await _decode_batch(node, request)
                if written:  # the disk has been writing the previous batch while this one was read
                    await node.wait_durable(durability)
                durable, waits_for_disk = written, durability == common_pb2.DURABILITY_DISK
                if waits_for_disk and context is not None:
                    await node.admit_bulk_write(context)
                put_batch = partial(node.engine.writes.put_many, entries)
                last = node.apply_write(put_batch, context, waits_for_disk=waits_for_disk)[-1:]
                written += len(entries)
                await asyncio.sleep(0)
            await node.wait_durable(durability)
        except ProtocolError as error:
            written = await _count_durable(node, durability, written, durable)
            error.metadata["written"] = str(written)
            if written:
                error.metadata["session"] = common.format_token(_encode_upload_session(node, last))
            raise
        session = _encode_upload_session(node, last)
        return kv_pb2.KeyValueServicePutManyResponse(session=session, written=written, durability=durability)

    def Watch(
        self, request: kv_pb2.KeyValueServiceWatchRequest, context: Any
    ) -> AsyncIterator[kv_pb2.KeyValueServiceWatchResponse]:
        parts = self._node.guard.find_readable(context, Data.KV, request.prefix)
        view = partial(KeyValueView, parts=parts, cache=self._encoded_keys, in_columns=request.allow_columns)
        return self._node.watch(view, request, context)

    def _check_client_key(self, key: str, field: str = "key") -> None:
        """Reject a key that no client can have written, such as that of a service instance."""
        self._node.limits.check_key(key, field, held=not is_internal_key(key))


def _encode_upload_session(node: RunningNode, last: list[Record]) -> common_pb2.Session:
    """Return the token of an upload, from its last write."""
    session = common.encode_session([record.dot for record in last], node.engine.store.clock.time)
    cover_earlier_writes(session)
    return session


async def _count_durable(
    node: RunningNode, durability: common_pb2.Durability.ValueType, written: int, durable: int
) -> int:
    """Return how many entries have the promised durability. The last batch counts only if waiting for it succeeds."""
    try:
        if written > durable:
            await node.wait_durable(durability)
    except ProtocolError:
        return durable
    return written


async def _decode_batch(node: RunningNode, request: kv_pb2.KeyValueServicePutManyRequest) -> list[PutEntry]:
    """Validate and decode the entries of a batch."""
    check_size(request.ByteSize())
    limits = node.limits
    count = len(request.entries)
    if not 1 <= count <= MAX_BATCH:
        raise LocalError(f"entries has {count} items; give 1 to {MAX_BATCH} in a batch", field="entries")
    entries: list[PutEntry] = []
    for index, entry in enumerate(request.entries):
        if index % _ENTRIES_PER_STEP == _ENTRIES_PER_STEP - 1:
            await asyncio.sleep(0)
        path = f"entries[{index}]"
        key = entry.key
        limits.check_key(key, f"{path}.key")
        value = common.decode_value(entry.value, f"{path}.value")
        limits.check_value(value, f"{path}.value")
        ttl = decode_ttl(entry, f"{path}.ttl")
        entries.append(PutEntry(key, value, ttl, entry.node_bound, entry.flags))
    return entries
