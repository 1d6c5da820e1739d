"""Serves calls about sets."""

from collections.abc import AsyncIterator, Iterator
from functools import partial
from itertools import compress, islice
from typing import Any

from gossip_grpc.common.session_tokens import MAX_ENTRIES, MAX_EXACT_DOTS
from gossip_grpc.core.model.limits import MAX_ELEMENTS
from gossip_grpc.core.model.records import Dot, Kind, Record, Value, value_sort_key
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import (
    common_pb2,
    set_pb2,
    set_pb2_grpc,
)
from gossip_grpc.node.calls.page_tokens import ListedData
from gossip_grpc.node.calls.pages import LIST_BATCH_SIZE, fill_page
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.server.servicers.removals import write_removal
from gossip_grpc.node.watch.key_views import SetView, iter_keys
from gossip_grpc.node.wire import common
from gossip_grpc.node.wire.common import decode_ttl
from gossip_grpc.process.security.access import Data

_MAX_REMOVAL_LOOKUPS = 20_000
"""The most slots in which Remove looks for earlier removals. Each writer of an element has its own."""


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


def _with_dots[
    W: (set_pb2.SetServiceAddResponse, set_pb2.SetServiceAddEphemeralResponse, set_pb2.SetServiceRemoveResponse)
](response: W, records: list[Record]) -> tuple[W, list[Dot]]:
    """Return a response with the dots of its last writes. Its session covers the others, as a client's token would."""
    response.session.complete.extend(map(common.encode_dot, records[-MAX_EXACT_DOTS - 1 : -MAX_EXACT_DOTS]))
    return response, [record.dot for record in records[-MAX_EXACT_DOTS:]]
