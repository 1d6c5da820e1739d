"""The two built-in queries about copies, each with its asking and its responding side.

Their payloads are `Session` messages.
"""

import asyncio
import random
import secrets
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial

from google.protobuf.message import DecodeError

from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.common.session_tokens import EventRange
from gossip_grpc.core.copies.retirement import Retirements
from gossip_grpc.core.copies.unconfirmed import ProgressQuery, UnconfirmedCounts
from gossip_grpc.core.copies.waits import (
    QUERY_TIMEOUT,
    RESPONSE_WAIT,
    CopyAnswer,
    CopyQuery,
    Durability,
    find_event_objection,
)
from gossip_grpc.core.model.records import Dot
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import LocalError, NotReadyError, ProtocolError
from gossip_grpc.gen.gossip.v1 import common_pb2, query_pb2
from gossip_grpc.node.calls.session_waits import SessionWaits
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.queries.asking import AskedQuery, NodeQueries
from gossip_grpc.node.queries.responders import OnAnswer
from gossip_grpc.node.storage.writer import Storage
from gossip_grpc.node.wire import common

CONFIRM_IN_MEMORY, CONFIRM_ON_DISK = "gossip-grpc/copies/memory", "gossip-grpc/copies/disk"
"""Asks whether a member holds some writes. The second query also lets the member save them, if it has a disk."""

REPORT_PROGRESS = "gossip-grpc/copies/other-site"
"""Asks up to which sequences some origins' writes are known to exist outside the asking node's site."""

HANDOVER_CLOCK = 1
"""The `clock` in the payload of a handover's query. Other queries have none."""

MAX_QUERY_DOTS = 300
"""The most write IDs in one query. Even with the longest node IDs, they fit into its payload."""

MAX_RUNNING_RESPONSES = 1_000
"""The most queries that a node works on at a time. Further ones get the answer BUSY, and are asked again."""

_MISSED = b"missed:"
"""Begins the answer of a member that has missed events. A `Session` with those events follows."""

_DURABILITIES: dict[bytes | None, Durability] = {b"memory": Durability.MEMORY, b"disk": Durability.DISK}


class CopyRequests:
    """Asks other members about their copies, and answers their questions.

    Attributes:
        retirements: decides whether this node counts as a copy.
        counts: knows what other sites have.
    """

    def __init__(self, driver: Driver, storage: Storage | None, sessions: SessionWaits, queries: NodeQueries) -> None:
        self.retirements = Retirements(driver.engine, has_disk=storage is not None)
        self.counts = UnconfirmedCounts(driver.engine, random.SystemRandom(), has_disk=storage is not None)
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

    async def ask_for_copy(self, query: CopyQuery) -> CopyAnswer:
        """Ask a member whether it holds some writes."""
        if query.member == self._driver.background.node_id:
            with suppress(LocalError):
                return await self._commit_store()
            return Durability.UNSPECIFIED
        name = CONFIRM_ON_DISK if query.on_disk else CONFIRM_IN_MEMORY
        clock = HANDOVER_CLOCK if query.is_handover else 0
        parts = (self._ask(query.member, name, part._replace(clock=clock)) for part in _split_session(query.writes))
        answers = await asyncio.gather(*parts)
        if missed := tuple(events for answer in answers for events in _decode_missed(answer or b"")):
            return missed
        return min(_DURABILITIES.get(answer, Durability.UNSPECIFIED) for answer in answers)

    async def ask_for_progress(self, query: ProgressQuery) -> Session:
        """Return how far the writes of a query are at another site, as far as its member knows."""
        confirmed: list[Dot] = []
        for part in _split_session(Session(complete=query.ends)):
            try:
                confirmed += _decode_writes(await self._ask(query.member, REPORT_PROGRESS, part) or b"").complete
            except ProtocolError, DecodeError:
                break
        return Session(complete=tuple(confirmed))

    async def _ask(self, name: str, query_name: str, writes: Session) -> bytes | None:
        """Return the payload of a member's answer, or None if the query has failed. This is the only transport."""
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
            except ProtocolError, DecodeError, TimeoutError:
                answer.status = query_pb2.ANSWER_STATUS_FAILED
            reply(answer)

        self._running += 1
        self._driver.background.run("running queries", run, ends=True).add_done_callback(self._end_response)

    def _end_response(self, _: object) -> None:
        self._running -= 1

    async def _confirm_copy(self, query: query_pb2.Query, writes: Session) -> bytes:
        await self._sessions.wait(writes._replace(clock=0), RESPONSE_WAIT)  # a question must not move this node's clock
        objection = find_event_objection(self._driver.engine.store.events, writes.events)
        if isinstance(objection, tuple):
            return _MISSED + common.encode_whole_session(Session(events=objection)).SerializeToString()
        if objection is not None:
            raise NotReadyError("the member has not received the events yet")
        durability = await self._commit_store() if query.name == CONFIRM_ON_DISK else Durability.MEMORY
        self._check_staying(query, is_handover=writes.clock == HANDOVER_CLOCK)
        return durability.name.lower().encode()

    async def _commit_store(self) -> Durability:
        """Save all that the store holds, if the node has a disk, and return where it is then."""
        await self._driver.disk.wait_all_durable()
        return Durability.MEMORY if self._storage is None else Durability.DISK

    async def _report_progress(self, query: query_pb2.Query, writes: Session) -> bytes:
        self._check_staying(query)
        return common.encode_whole_session(self.counts.report_progress(query.asked_by, writes)).SerializeToString()

    def _check_staying(self, query: query_pb2.Query, *, is_handover: bool = False) -> None:
        if not self._driver.step(partial(self.retirements.may_confirm, query.asked_by, is_handover=is_handover)):
            raise NotReadyError("the member is joining or leaving")


def _decode_writes(raw: bytes) -> Session:
    return common.decode_session(common_pb2.Session.FromString(raw))


def _decode_missed(answer: bytes) -> tuple[EventRange, ...]:
    with suppress(ProtocolError, DecodeError):
        if answer.startswith(_MISSED):
            return _decode_writes(answer.removeprefix(_MISSED)).events
    return ()


def _split_session(writes: Session) -> list[Session]:
    """Split the writes into at least one part, each of which fits into a query."""
    size = MAX_QUERY_DOTS // 3
    starts = range(0, max(len(writes.dots), len(writes.complete), len(writes.events), 1), size)
    parts = (slice(start, start + size) for start in starts)
    return [Session(0, writes.dots[part], writes.complete[part], writes.events[part]) for part in parts]
