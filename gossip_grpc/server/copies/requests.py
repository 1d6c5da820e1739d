"""The two built-in queries about copies, each with its asking and its responding side.

Their payloads are `Session` messages. A node of release 0.7.0 relays these queries, but has no responder for them.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import partial

from google.protobuf.message import DecodeError

from gossip_grpc.core.model.records import Dot
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import NotReadyError, ProtocolError
from gossip_grpc.gen.gossip.v1 import common_pb2, query_pb2
from gossip_grpc.peers.driver import Driver
from gossip_grpc.platforms.clocks import seconds_since_boot
from gossip_grpc.queries.asking import AskedQuery, NodeQueries
from gossip_grpc.queries.responders import OnAnswer
from gossip_grpc.server.session_waits import SessionWaits
from gossip_grpc.storage.writer import Storage
from gossip_grpc.wire import common

CONFIRM_IN_MEMORY, CONFIRM_ON_DISK = "gossip-grpc/copies/memory", "gossip-grpc/copies/disk"
"""Asks whether a member holds some writes. The second query also lets the member save them, if it has a disk."""

REPORT_PROGRESS = "gossip-grpc/copies/other-site"
"""Asks up to which sequences some origins' writes are known to exist outside the asking node's site."""

RESPONSE_WAIT = 0.5
"""Seconds for which a member waits for missing writes, before it responds that it lacks them."""

QUERY_TIMEOUT = 6.0
"""Seconds for a query, including a slow link and the member's commit."""

MAX_QUERY_DOTS = 300
"""The most write IDs in one query. Even with the longest node IDs, they fit into its payload."""

MAX_RUNNING_RESPONSES = 1_000
"""The most queries that a node works on at a time. Further ones get the answer BUSY, and are asked again."""


class CopyRequests:
    """Asks other members about their copies, and answers their questions.

    Attributes:
        is_retiring: whether this node is about to leave, so that it must not count as a copy.
    """

    def __init__(self, driver: Driver, storage: Storage | None, sessions: SessionWaits, queries: NodeQueries) -> None:
        self.is_retiring = False
        self._driver = driver
        self._storage = storage
        self._sessions = sessions
        self._queries = queries
        self._running = 0
        queries.responders.built_in |= {
            CONFIRM_IN_MEMORY: partial(self._start_response, self._confirm_copy),
            CONFIRM_ON_DISK: partial(self._start_response, self._confirm_copy),
            REPORT_PROGRESS: partial(self._start_response, self._report_progress),
        }

    # Asking

    async def ask_for_copy(self, name: str, writes: Session, *, on_disk: bool) -> common_pb2.Durability.ValueType:
        """Return where a member holds some writes; UNSPECIFIED if it does not confirm them now."""
        answer = None
        for part in _split_session(writes):
            if (answer := await self._ask(name, CONFIRM_ON_DISK if on_disk else CONFIRM_IN_MEMORY, part)) is None:
                return common_pb2.DURABILITY_UNSPECIFIED
        return common_pb2.DURABILITY_DISK if answer == b"disk" else common_pb2.DURABILITY_MEMORY

    async def ask_for_progress(self, name: str, ends: list[Dot]) -> list[Dot]:
        """Return how far the writes up to these IDs are at another site, as far as a member knows."""
        confirmed: list[Dot] = []
        for part in _split_session(Session(complete=tuple(ends))):
            try:
                confirmed += _decode_writes(await self._ask(name, REPORT_PROGRESS, part) or b"").complete
            except (ProtocolError, DecodeError):
                break
        return confirmed

    async def _ask(self, name: str, query_name: str, writes: Session) -> bytes | None:
        """Return the payload of a member's answer, or None if the query has failed."""
        query = query_pb2.Query(
            id=secrets.token_hex(12),
            name=query_name,
            payload=common_pb2.Value(data=common.encode_whole_session(writes).SerializeToString()),
            asked_by=self._driver.background.node_id,
            start_by_seconds=seconds_since_boot() + QUERY_TIMEOUT,
        )
        is_local = not self._driver.engine.view.membership.is_remote(name)
        try:
            async with aclosing(AskedQuery(self._queries, query, [name]).collect_answers(is_private=is_local)) as found:
                (answer,) = await anext(found)
        except NotReadyError:  # this node is stopping
            return None
        return answer.payload.data if answer.status == query_pb2.ANSWER_STATUS_OK else None

    # Responding

    def _start_response(
        self, respond: Callable[[query_pb2.Query, Session], Awaitable[bytes]], query: query_pb2.Query, reply: OnAnswer
    ) -> None:
        answer = query_pb2.QueryAnswer(node_id=self._driver.background.node_id, status=query_pb2.ANSWER_STATUS_BUSY)
        if self._running >= MAX_RUNNING_RESPONSES:
            reply(answer)
            return

        async def run() -> None:
            try:
                async with asyncio.timeout(QUERY_TIMEOUT):
                    answer.payload.data = await respond(query, _decode_writes(query.payload.data))
                answer.status = query_pb2.ANSWER_STATUS_OK
            except (ProtocolError, DecodeError, TimeoutError):
                answer.status = query_pb2.ANSWER_STATUS_FAILED
            reply(answer)

        self._running += 1
        self._driver.background.run("running queries", run, ends=True).add_done_callback(self._end_response)

    def _end_response(self, _: object) -> None:
        self._running -= 1

    async def _confirm_copy(self, query: query_pb2.Query, writes: Session) -> bytes:
        await self._sessions.wait(writes, RESPONSE_WAIT)
        storage = self._storage if query.name == CONFIRM_ON_DISK else None
        if storage is not None:
            await self._driver.wait_submitted()
            await storage.wait_saved(storage.ticket)
        self._check_staying()  # last, or two nodes that leave together could each rely on the other
        return b"memory" if storage is None else b"disk"

    async def _report_progress(self, query: query_pb2.Query, writes: Session) -> bytes:
        self._check_staying()
        engine = self._driver.engine
        coverage, known = engine.store.coverage, engine.confirmations.by_other_site.sequences
        is_other_site = engine.view.membership.is_remote(query.asked_by)
        ends = (
            Dot(origin, coverage.sequence(origin) if is_other_site else known.get(origin, 0))
            for origin, _ in writes.complete
        )
        confirmed = Session(complete=tuple(end for end in ends if end.sequence))
        return common.encode_whole_session(confirmed).SerializeToString()

    def _check_staying(self) -> None:
        engine = self._driver.engine
        if self.is_retiring or engine.leaving or not engine.ready:
            raise NotReadyError("the member is joining or leaving")


def _decode_writes(raw: bytes) -> Session:
    """Decode a payload. Its clock is dropped, because a question must not move this node's clock."""
    return common.decode_session(common_pb2.Session.FromString(raw))._replace(clock=0)


def _split_session(writes: Session) -> list[Session]:
    """Split the writes into at least one part, each of which fits into a query."""
    size = MAX_QUERY_DOTS // 2
    starts = range(0, max(len(writes.dots), len(writes.complete), 1), size)
    return [Session(0, writes.dots[start : start + size], writes.complete[start : start + size]) for start in starts]
