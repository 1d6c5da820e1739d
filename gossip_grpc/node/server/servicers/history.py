"""The HistoryService: selects journals, reads a page from each, and merges the pages.

All journals list versions in one order, so a page token is a position in that order (see page_tokens.py).
"""

import asyncio
import json
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from gossip_grpc.core.members.contacts import Peer
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.core.messages import HostProbe
from gossip_grpc.core.model.records import UnreachableReason
from gossip_grpc.errors import LocalError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import history_pb2, history_pb2_grpc, peer_history_pb2_grpc
from gossip_grpc.gen.gossip.v1.history_pb2 import HistorySource, Version
from gossip_grpc.gen.gossip.v1.peer_history_pb2 import PeerHistoryServiceReadRequest as ReadRequest
from gossip_grpc.gen.gossip.v1.peer_history_pb2 import PeerHistoryServiceReadResponse as Page
from gossip_grpc.node.calls.page_tokens import PageStart
from gossip_grpc.node.history.recorder import MAX_NAMED_PREFIXES, READ_TIMEOUT, HistoryRecorder
from gossip_grpc.node.history.versions import position_of, trim_page
from gossip_grpc.node.peers.channels import READ_HISTORY
from gossip_grpc.node.peers.host_probes import probe_host
from gossip_grpc.node.peers.member_calls import MemberCallError
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.wire import common, members
from gossip_grpc.process.security.access import Data

GATHER_TIMEOUT = READ_TIMEOUT + 0.5
"""Seconds within which all selected members must have returned their pages."""

PROBE_TIMEOUT = 0.5
"""Seconds within which the host of a crashed member refuses a connection."""

MAX_PAGE_SECONDS = 1.0
"""Seconds after which a page ends rather than continue with the next of its caller's prefixes."""

MAX_CONCURRENT_READS = 32
"""The members that one call reads at a time, which bounds the memory of their pages."""


class HistoryServicer(history_pb2_grpc.HistoryServiceServicer):
    """Serves HistoryService."""

    def __init__(self, node: RunningNode, recorder: HistoryRecorder) -> None:
        self._node = node
        self._recorder = recorder

    async def Get(
        self, request: history_pb2.HistoryServiceGetRequest, context: Any
    ) -> history_pb2.HistoryServiceGetResponse:
        self._node.limits.check_key(request.key)
        selection = ReadRequest(key=request.key, with_values=True)
        versions, sources, token = await self._list_versions(request, context, selection, [request.key])
        return history_pb2.HistoryServiceGetResponse(versions=versions, sources=sources, next_page_token=token)

    async def ListChanges(
        self, request: history_pb2.HistoryServiceListChangesRequest, context: Any
    ) -> history_pb2.HistoryServiceListChangesResponse:
        versions, sources, token = await self._list_prefix(request, context, ReadRequest(lists_changes=True))
        return history_pb2.HistoryServiceListChangesResponse(versions=versions, sources=sources, next_page_token=token)

    async def ListDisplaced(
        self, request: history_pb2.HistoryServiceListDisplacedRequest, context: Any
    ) -> history_pb2.HistoryServiceListDisplacedResponse:
        versions, sources, token = await self._list_prefix(request, context, ReadRequest(only_displaced=True))
        return history_pb2.HistoryServiceListDisplacedResponse(
            versions=versions, sources=sources, next_page_token=token
        )

    async def _list_prefix(
        self, request: Any, context: Any, selection: ReadRequest
    ) -> tuple[list[Version], list[HistorySource], str]:
        self._node.limits.check_prefix(request.prefix)
        selection.key, selection.with_values = request.prefix, request.with_values
        selection.since_seconds = request.since_time.seconds + request.since_time.nanos / 1e9
        parts = self._node.guard.find_readable(context, Data.KV, request.prefix)
        return await self._list_versions(request, context, selection, parts)

    async def _list_versions(
        self, request: Any, context: Any, selection: ReadRequest, parts: Sequence[str]
    ) -> tuple[list[Version], list[HistorySource], str]:
        """Return one page of the selected journals, their states, and the token of the next page.

        Args:
            parts: the selection's key, or the parts of its prefix that the caller may read.
        """
        if request.all_nodes and request.node_id:
            raise LocalError("node_id and all_nodes exclude each other; give one of them", field="node_id")
        selection.limit = self._node.limits.page_size(request.page_size)
        kind = "changes" if selection.lists_changes else selection.only_displaced
        scope = f"history {kind} {request.all_nodes} {request.node_id} {selection.key}"
        node_id = request.node_id or self._node.config.node_id
        start = PageStart(scope, None, None)
        if (token := common.decode_page_token(scope, request.page_token)) is not None:
            node_id = _apply_token(token, selection)
            start = await self._node.page_tokens.admit_position(scope, selection.after_rank)
            selection.after_rank = start.last or b""
        await self._node.sessions.wait_for_session(request, context)
        names = self._select_members(None if request.all_nodes else node_id)
        page, sources, position = await self._gather_parts(names, selection, parts)
        for source in sources if len(parts) > 1 else ():
            source.prefixes[:] = parts[:MAX_NAMED_PREFIXES]
        is_partial = len(parts) > 1 and (token is not None or position is not None)
        if all(source.is_off for source in sources) and not is_partial:
            subject = "no member keeps a history of this" if len(sources) > 1 else f"{node_id} {sources[0].problem}"
            raise LocalError(
                f"{subject}; start the nodes with this release and with the prefix in history_prefixes "
                "(--history-prefixes)",
                reason=Reason.NO_HISTORY,
            )
        if position is None:
            return list(page.versions), sources, ""
        key, rank = position[0], self._node.page_tokens.encode_position(start, position[1])
        following = common.encode_page_token(scope, json.dumps([node_id, key, rank.hex()]).encode())
        return list(page.versions), sources, following

    def _select_members(self, node_id: str | None) -> list[str]:
        """Return the named member, or all that have not left permanently."""
        engine, own = self._node.engine, self._node.config.node_id
        if node_id is None:
            return sorted({own, *(name for name, one in engine.store.members().items() if not one.content.is_final)})
        if node_id != own:
            members.find_member(engine, node_id)
        return [node_id]

    async def _gather_parts(
        self, names: list[str], selection: ReadRequest, parts: Sequence[str]
    ) -> tuple[Page, list[HistorySource], tuple[str, bytes] | None]:
        """Read prefixes in order until a page is full. Also returns the position after which the next page starts."""
        merged, deadline = Page(), self._node.driver.now() + MAX_PAGE_SECONDS
        sources: dict[str, HistorySource] = {}
        for part in parts[max(bisect_right(parts, selection.after_key) - 1, 0) :]:
            if sources and self._node.driver.now() > deadline:
                return merged, list(sources.values()), (part, b"")
            selection.key = part
            page, found = await self._gather_pages(names, selection)
            for source in found:  # a prefix without a history must not hide the state of a journal
                known = sources.get(source.node_id, source)
                sources[source.node_id] = max(known, source, key=lambda each: (not each.is_off, bool(each.problem)))
            merged.versions.extend(page.versions)
            merged.has_more = page.has_more
            trim_page(merged, selection.limit)
            if merged.has_more and merged.versions:
                return merged, list(sources.values()), position_of(merged.versions[-1])
        return merged, list(sources.values()), None

    async def _gather_pages(self, names: list[str], selection: ReadRequest) -> tuple[Page, list[HistorySource]]:
        merged, turns = Page(), asyncio.Semaphore(MAX_CONCURRENT_READS)
        deadline = self._node.driver.now() + GATHER_TIMEOUT

        async def add_page(name: str) -> HistorySource:
            nonlocal merged
            async with turns:
                page = await self._read_member(name, selection, deadline)
            if page.versions:
                merged = _merge_pages(merged, page, selection.limit) if merged.versions else page
            # A copy, because a part of a message keeps the whole message in memory.
            return HistorySource.FromString(page.source.SerializeToString())

        sources = await asyncio.gather(*map(add_page, names))
        return merged, sources

    async def _read_member(self, name: str, selection: ReadRequest, deadline: float) -> Page:
        """Read a page of one member. A failure is reported in the page's source."""
        if name == self._node.config.node_id:
            return await self._recorder.read_page(selection)
        status, request = self._node.engine.view.membership.status(name), ReadRequest(target_node_id=name)
        if name in self._node.engine.view.membership.stopped:
            return await self._report_unreachable(name, "is stopped", selection)
        if status is MemberState.LEFT:
            return _build_failure(name, "has left")
        if status is MemberState.DEAD:
            return await self._report_unreachable(name, "is dead or partitioned", selection)
        request.MergeFrom(selection)
        try:
            page = await self._node.driver.members.call(name, READ_HISTORY, request, Page, deadline)
        except MemberCallError as error:
            return await self._report_unreachable(name, f"is unreachable: {error}", selection)
        return page

    async def _report_unreachable(self, name: str, problem: str, selection: ReadRequest) -> Page:
        """Tell a crashed member from one that may still accept writes, which an undo must not overwrite."""
        page, membership = _build_failure(name, problem), self._node.engine.view.membership
        if not selection.lists_changes or selection.after_key:
            return page
        page.source.may_be_partitioned = True
        # Between sites, a proxy or a NAT may refuse connections in place of a running node.
        if (address := membership.directory.address(name)) and not membership.is_remote(name):
            with suppress(TimeoutError):
                reason = await asyncio.wait_for(probe_host(HostProbe(Peer(address), PROBE_TIMEOUT)), PROBE_TIMEOUT)
                page.source.may_be_partitioned = reason is not UnreachableReason.REFUSED
        return page


class PeerHistoryServicer(peer_history_pb2_grpc.PeerHistoryServiceServicer):
    """Serves this node's journal to its peers."""

    def __init__(self, node: RunningNode, recorder: HistoryRecorder) -> None:
        self._node = node
        self._recorder = recorder

    async def Read(self, request: ReadRequest, context: Any) -> Page:
        driver, own = self._node.driver, self._node.config.node_id
        driver.step(lambda _: driver.protocol.check_caller(request.sender))
        if request.target_node_id != own:
            raise RemoteError(f"this address now belongs to {own}", field="target_node_id")
        request.limit = self._node.limits.page_size(request.limit)
        return await self._recorder.read_page(request)


def _build_failure(name: str, problem: str, *, is_off: bool = False) -> Page:
    return Page(source=HistorySource(node_id=name, problem=problem, is_off=is_off))


def _apply_token(token: bytes, selection: ReadRequest) -> str:
    """Start a selection after a token's position, and return the node whose journal the listing began with."""
    try:
        node_id, selection.after_key, rank = json.loads(token)
        selection.after_rank = bytes.fromhex(rank)
    except ValueError, TypeError, RecursionError:
        raise LocalError("page_token does not belong to this listing", field="page_token") from None
    return str(node_id)


def _merge_pages(first: Page, second: Page, limit: int) -> Page:
    """Merge two non-empty pages with the same start. The result ends where the first unfinished one ends."""
    ends = [position_of(page.versions[-1]) for page in (first, second) if page.has_more]
    end = min(ends, default=None)
    versions: dict[tuple[str, bytes], Version] = {}
    for version in (*first.versions, *second.versions):
        position = position_of(version)
        if end is None or position <= end:
            known = versions.setdefault(position, version)
            if known is not version:
                versions[position] = _merge_versions(known, version)
    merged = Page(versions=[versions[position] for position in sorted(versions)], has_more=end is not None)
    trim_page(merged, limit)
    return merged


def _merge_versions(one: Version, other: Version) -> Version:
    """Combine what two nodes know of a write: the first report of its end, and its author."""
    first, second = sorted(
        (one, other), key=lambda each: (not each.HasField("end_time"), each.end_time.ToNanoseconds())
    )
    if second.HasField("author"):
        first.author.CopyFrom(second.author)
    return first
