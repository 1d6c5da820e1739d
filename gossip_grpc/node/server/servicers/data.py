"""Serves calls about keys, sets and events.

PutMany validates a whole batch before it writes any of it. It writes each batch without suspending, so a caller that
disconnects cannot leave a partial batch. Other calls run between batches.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from functools import partial
from itertools import compress, islice
from typing import Any

from gossip_grpc.common.session_tokens import MAX_ENTRIES, MAX_EXACT_DOTS
from gossip_grpc.core.conditions.changes import find_last_writes
from gossip_grpc.core.crdt.events import event_of
from gossip_grpc.core.crdt.received_events import range_of
from gossip_grpc.core.model.limits import MAX_BATCH, MAX_ELEMENTS, MAX_TOPICS, RESERVED_PREFIX, is_internal_key
from gossip_grpc.core.model.records import Dot, Kind, Lease, Record, Value, value_sort_key
from gossip_grpc.core.writing.writes import PutEntry
from gossip_grpc.errors import LocalError, NotFoundError, ProtocolError
from gossip_grpc.gen.gossip.v1 import (
    common_pb2,
    event_pb2,
    event_pb2_grpc,
    kv_pb2,
    kv_pb2_grpc,
    peer_pb2,
    set_pb2,
    set_pb2_grpc,
)
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.calls.entry_pages import read_entry_page
from gossip_grpc.node.calls.page_tokens import ListedData
from gossip_grpc.node.calls.pages import LIST_BATCH_SIZE, fill_page
from gossip_grpc.node.conditions.forwarding import ConditionalWrites
from gossip_grpc.node.conditions.messages import check_read_keys, encode_entries
from gossip_grpc.node.history.recorder import HistoryRecorder
from gossip_grpc.node.new_features import require_upgraded_members
from gossip_grpc.node.peers.protocol import check_size
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.removals import cover_earlier_writes, write_batch_removal, write_removal
from gossip_grpc.node.watch.encoded_keys import EncodedKeyCache
from gossip_grpc.node.watch.views import EventView, KeyValueView, SetView, iter_keys
from gossip_grpc.node.wire import common
from gossip_grpc.node.wire.common import decode_ttl, encode_timestamp
from gossip_grpc.process.runtime.logs import get_logger
from gossip_grpc.process.security.access import Data

_MAX_DELETE_BATCH = 1_000
"""The most entries in DeleteMany, which deletes them without suspending."""

_MAX_REMOVAL_LOOKUPS = 20_000
"""The most slots in which Remove looks for earlier removals. Each writer of an element has its own."""

_ENTRIES_PER_STEP = 1_000
"""Number of entries that are validated before yielding to other tasks."""


class KeyValueServicer(kv_pb2_grpc.KeyValueServiceServicer):
    """Serves KeyValueService."""

    def __init__(self, node: RunningNode, history: HistoryRecorder) -> None:
        self._node = node
        self.conditional_writes = ConditionalWrites(node, history)
        self._encoded_keys = EncodedKeyCache()
        node.memory.add_part("listings", lambda: self._encoded_keys.memory_bytes)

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
            _check_flags(self._node, [request])
            return self._node.engine.writes.put_many(
                [PutEntry(key, value, ttl, request.node_bound, request.flags)], now
            )[0]
        return self._node.engine.writes.put(key, value, now, ttl=ttl, node_bound=request.node_bound)

    async def Delete(
        self, request: kv_pb2.KeyValueServiceDeleteRequest, context: Any
    ) -> kv_pb2.KeyValueServiceDeleteResponse:
        earlier: Record | None = None

        def delete(now: float) -> tuple[kv_pb2.KeyValueServiceDeleteResponse, list[Dot]]:
            nonlocal earlier
            self._check_client_key(request.key)
            stored = self._node.engine.store.get(Kind.REGISTER, request.key)
            (found,), dots = self._delete_keys([request.key], now)
            if stored is not None and stored.dot in dots:
                earlier = stored
            response = kv_pb2.KeyValueServiceDeleteResponse(found=found)
            if not dots:
                common.add_purged_writes(response.session, self._node.engine.store)
            return response, dots

        response = await self._node.write(request, context, delete)
        if earlier is not None:
            # Mirrors hide the puts below this clock, even those that win over the tombstone.
            response.session.clock = earlier.clock
        return response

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
            response = kv_pb2.KeyValueServiceDeleteManyResponse(found=found)
            if len(dots) < len(set(keys)):
                common.add_purged_writes(response.session, self._node.engine.store)
            return response, dots

        return await write_batch_removal(self._node, request, context, delete)

    def _delete_keys(self, keys: list[str], now: float) -> tuple[list[bool], list[Dot]]:
        """Delete keys. Returns whether each had a value, and the dots of their tombstones, old or new."""
        store = self._node.engine.store
        stored = {key: record for key in keys if (record := store.get(Kind.REGISTER, key)) is not None}
        has_value = {key for key, record in stored.items() if not store.leases.has_expired(record, now)}
        deleted = {record.slot: record for record in self._node.engine.writes.apply_batch((), keys, now)}
        first_index = {key: index for index, key in reversed(list(enumerate(keys)))}
        found = [key in deleted and key in has_value and first_index[key] == index for index, key in enumerate(keys)]
        return found, [deleted.get(key, record).dot for key, record in stored.items()]

    async def Apply(
        self, request: kv_pb2.KeyValueServiceApplyRequest, context: Any
    ) -> kv_pb2.KeyValueServiceApplyResponse:
        _check_flags(self._node, request.puts)
        return await self.conditional_writes.apply(request, context)

    async def List(
        self, request: kv_pb2.KeyValueServiceListRequest, context: Any
    ) -> kv_pb2.KeyValueServiceListResponse:
        await self._node.sessions.wait_for_session(request, context)
        parts = self._node.guard.find_readable(context, Data.KV, request.prefix)
        if not request.linearizable:
            return await read_entry_page(self._node, self._encoded_keys, request, parts)
        require_upgraded_members(self._node.engine.store, "a linearizable listing")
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
        return self._node.watch(partial(KeyValueView, parts=parts, cache=self._encoded_keys), request, context)

    def _check_client_key(self, key: str, field: str = "key") -> None:
        """Reject a key that no client can have written, such as that of a service instance."""
        self._node.limits.check_key(key, field, held=not is_internal_key(key))


def _check_flags(node: RunningNode, puts: Iterable[Any]) -> None:
    store = node.engine.store
    if store.marks.outdated and any(put.flags for put in puts):
        require_upgraded_members(store, "an entry with flags")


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
    _check_flags(node, request.entries)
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


def _with_dots[
    W: (set_pb2.SetServiceAddResponse, set_pb2.SetServiceAddEphemeralResponse, set_pb2.SetServiceRemoveResponse)
](response: W, records: list[Record]) -> tuple[W, list[Dot]]:
    """Return a response with the dots of its last writes. Its session covers the others, as a client's token would."""
    response.session.complete.extend(map(common.encode_dot, records[-MAX_EXACT_DOTS - 1 : -MAX_EXACT_DOTS]))
    return response, [record.dot for record in records[-MAX_EXACT_DOTS:]]


class SetServicer(set_pb2_grpc.SetServiceServicer):
    """Serves SetService."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node

    async def Get(self, request: set_pb2.SetServiceGetRequest, context: Any) -> set_pb2.SetServiceGetResponse:
        await self._node.sessions.wait_for_session(request, context)
        node = self._node
        node.limits.check_key(request.key, held=True)
        limit = node.limits.page_size(request.page_size)
        start = await node.page_tokens.admit_token(f"set {request.key}", request.page_token)
        sets, key, response = node.engine.store.sets, request.key, set_pb2.SetServiceGetResponse()
        first = (start.last[0], start.last[1:]) if start.last else None
        read: list[Record] = []
        iter_elements = sets.iter_hidden if request.only_hidden else sets.iter_elements

        def add_elements(last: Value | None) -> Iterator[tuple[Value, common_pb2.Value]]:
            ordered = iter_elements(key, first if last is None else value_sort_key(last), node.driver.now())
            elements = list(islice(ordered, min(limit + 1 - len(response.elements), LIST_BATCH_SIZE)))
            read.extend(sets.list_additions(key, elements))
            add = response.elements.add
            return ((element, add(text=element) if type(element) is str else add(data=element)) for element in elements)

        page, following = await fill_page(add_elements, None, limit)
        del response.elements[len(page) :]
        if following is not None:
            kind, data = value_sort_key(page[-1][0])
            listed = ListedData((Kind.SET_ELEMENT,), key)
            response.next_page_token = node.page_tokens.issue_token(start, bytes([kind]) + data, listed)
        response.size = 0 if request.only_hidden else sets.size(key, node.driver.now())
        if session := common.encode_read_session(read):
            response.session.CopyFrom(session)
        return response

    async def Contains(
        self, request: set_pb2.SetServiceContainsRequest, context: Any
    ) -> set_pb2.SetServiceContainsResponse:
        await self._node.sessions.wait_for_session(request, context)
        sets, now = self._node.engine.store.sets, self._node.driver.now()
        elements = self._decode_all_elements(request, held=True)
        found = sets.contains_each(request.key, elements, now)
        session = common.encode_read_session(sets.list_additions(request.key, compress(elements, found)))
        return set_pb2.SetServiceContainsResponse(found=found, session=session)

    async def Add(self, request: set_pb2.SetServiceAddRequest, context: Any) -> set_pb2.SetServiceAddResponse:
        def add(now: float) -> tuple[set_pb2.SetServiceAddResponse, list[Dot]]:
            added, records = self._add_elements(request, now)
            return _with_dots(set_pb2.SetServiceAddResponse(added=added), records)

        return await self._node.write(request, context, add)

    async def AddEphemeral(
        self, request: set_pb2.SetServiceAddEphemeralRequest, context: Any
    ) -> set_pb2.SetServiceAddEphemeralResponse:
        def add(now: float) -> tuple[set_pb2.SetServiceAddEphemeralResponse, list[Dot]]:
            ttl = decode_ttl(request)
            if not ttl and not request.node_bound:
                raise LocalError(
                    "ttl is not set; give ttl or node_bound, or call Add for permanent elements", field="ttl"
                )
            added, records = self._add_elements(request, now, ttl=ttl, node_bound=request.node_bound)
            return _with_dots(set_pb2.SetServiceAddEphemeralResponse(added=added), records)

        return await self._node.write(request, context, add)

    def _add_elements(
        self, request: Any, now: float, *, ttl: int = 0, node_bound: bool = False
    ) -> tuple[int, list[Record]]:
        """Add a request's elements. Returns how many were new, and the writes."""
        engine, key, elements = self._node.engine, request.key, self._decode_elements(request)
        added = engine.store.sets.contains_each(key, elements, now).count(False)
        return added, engine.writes.set_add(key, elements, now, ttl=ttl, node_bound=node_bound)

    async def Remove(self, request: set_pb2.SetServiceRemoveRequest, context: Any) -> set_pb2.SetServiceRemoveResponse:
        engine = self._node.engine

        def remove(now: float) -> tuple[set_pb2.SetServiceRemoveResponse, list[Dot]]:
            elements = self._decode_elements(request, held=True)
            store = engine.store
            stored = store.sets.stored_additions(request.key, elements)
            removed = len({record.slot[1] for record in stored if not store.leases.has_expired(record, now)})
            held = {record.slot[1] for record in stored}
            earlier = self._find_removals(request.key, [element for element in elements if element not in held])
            records = engine.writes.set_remove(request.key, elements, now)
            response, dots = _with_dots(set_pb2.SetServiceRemoveResponse(removed=removed), records)
            if len(held) + len(earlier) < len(elements):
                common.add_purged_writes(response.session, store)
            return response, earlier[: MAX_ENTRIES - len(dots)] + dots

        return await write_removal(self._node, request, context, remove)

    def _find_removals(self, key: str, gone: list[Value]) -> list[Dot]:
        """Return the earlier removals of the elements that are gone already, so that the session covers them too."""
        store = self._node.engine.store
        if not gone:
            return []
        origins = sorted(store.coverage.recent_origins(), key=lambda origin: -origin.generation)
        slots = islice(((key, element, origin) for origin in origins for element in gone), _MAX_REMOVAL_LOOKUPS)
        return [record.dot for slot in slots if (record := store.get(Kind.SET_ELEMENT, slot)) is not None]

    async def List(self, request: set_pb2.SetServiceListRequest, context: Any) -> set_pb2.SetServiceListResponse:
        await self._node.sessions.wait_for_session(request, context)
        store = self._node.engine.store
        parts = self._node.guard.find_readable(context, Data.SET, request.prefix)

        def sets(_: str, last: str | None) -> Iterator[tuple[str, set_pb2.SetSummary]]:
            for key in iter_keys(store.sets.keys, parts, last):
                if size := store.sets.size(key, self._node.driver.now()):
                    yield key, set_pb2.SetSummary(key=key, size=size)

        def hidden_sets(_: str, last: str | None) -> Iterator[tuple[str, set_pb2.SetSummary]]:
            for key in iter_keys(store.sets.hidden_keys, parts, last):
                if any(store.sets.iter_hidden(key, None, self._node.driver.now())):
                    yield key, set_pb2.SetSummary(key=key)

        items, token = await self._node.list_page(
            "sets",
            request,
            hidden_sets if request.only_hidden else sets,
            ListedData((Kind.SET_ELEMENT,), request.prefix),
        )
        return set_pb2.SetServiceListResponse(sets=items, next_page_token=token)

    def Watch(
        self, request: set_pb2.SetServiceWatchRequest, context: Any
    ) -> AsyncIterator[set_pb2.SetServiceWatchResponse]:
        parts = self._node.guard.find_readable(context, Data.SET, request.prefix)
        return self._node.watch(partial(SetView, parts=parts), request, context)

    def _decode_elements(self, request: Any, *, held: bool = False) -> list[Value]:
        return list(dict.fromkeys(self._decode_all_elements(request, held=held)))

    def _decode_all_elements(self, request: Any, *, held: bool) -> list[Value]:
        limits = self._node.limits
        limits.check_key(request.key, held=held)
        if not 1 <= len(request.elements) <= MAX_ELEMENTS:
            raise LocalError(f"elements has {len(request.elements)} items; give 1 to {MAX_ELEMENTS}", field="elements")
        elements = [message.text or message.data for message in request.elements]
        surely_valid = limits.max_element_bytes // 4  # a character has up to four bytes
        for index, element in enumerate(elements):
            if not 0 < len(element) <= surely_valid:
                path = f"elements[{index}]"
                limits.check_element(common.decode_value(request.elements[index], path), path, held=held)
        return elements


class EventServicer(event_pb2_grpc.EventServiceServicer):
    """Serves EventService."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node
        self._log = get_logger(node_id=node.config.node_id)
        node.keys.notices.on_gap = self._log_gap

    def _log_gap(self, cause: str) -> None:
        self._log.warning("events may be lost", cause=cause)

    async def Publish(
        self, request: event_pb2.EventServicePublishRequest, context: Any
    ) -> event_pb2.EventServicePublishResponse:
        engine, limits = self._node.engine, self._node.limits

        def publish(now: float) -> tuple[event_pb2.EventServicePublishResponse, list[Dot]]:
            topic, request_id = request.topic, request.request_id
            payload = common.decode_value(request.payload, "payload")
            limits.check_topic(topic)
            limits.check_payload(payload)
            limits.check_prefix(request.ordering_key, "ordering_key", held=False)
            limits.check_request_id(request_id)
            before = engine.store.events.find_published(topic, request_id)
            if before is not None and event_of(before).payload != payload:
                raise LocalError(
                    f"request_id {request_id!r} has published another payload to this topic; use a new id for each "
                    "event",
                    field="request_id",
                )
            record = before or engine.writes.publish(topic, payload, request.ordering_key, now, request_id=request_id)
            response = event_pb2.EventServicePublishResponse(repeated_request=before is not None)
            response.session.events.append(common.encode_event_range(range_of(record)))
            return response, [record.dot]

        return await self._node.write(request, context, publish, on_disk=False)

    async def Subscribe(
        self, request: event_pb2.EventServiceSubscribeRequest, context: Any
    ) -> AsyncIterator[event_pb2.EventServiceSubscribeResponse]:
        await self._node.sessions.wait_for_session(request, context, is_stream=True)
        node = self._node
        topics = node.guard.find_topics(context, request)
        if not 1 <= len(topics) <= MAX_TOPICS:
            raise LocalError(f"topics has {len(topics)} items; give 1 to {MAX_TOPICS}", field="topics")
        for index, topic in enumerate(topics):
            node.limits.check_pattern(topic, f"topics[{index}]")
        if request.start not in event_pb2.SubscriptionStart.values():
            raise LocalError(f"start is {request.start}; give NOW (1) or RETAINED (2)", field="start")
        retained = request.start == event_pb2.SUBSCRIPTION_START_RETAINED
        resumed = request.resume_token != ""
        before = common.decode_last(request.before, "before") if retained or resumed else None
        view = EventView(
            node.engine.store,
            topics,
            requested=request.topics,
            retained=retained or resumed,
            before=before,
            report_position=request.report_position,
        )
        node.keys.notices.tracks_positions |= request.report_position
        responses = node.keys.watch(
            view,
            request.resume_token,
            client_of(context),
            report_sync=request.report_sync,
            allow_batches=request.allow_batches,
            batch_interval=request.batch_interval_milliseconds / 1000,
        )
        async with contextlib.aclosing(responses):
            async for response in responses:
                yield response
                del response  # an idle stream must not keep it
