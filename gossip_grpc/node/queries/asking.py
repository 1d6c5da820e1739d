"""The asking node's side of a query: collects exactly one answer for each addressed member, by the deadline."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Collection, Iterator
from contextlib import contextmanager
from functools import partial

from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.common.queries import MAX_PAYLOAD_BYTES, RemoteClock
from gossip_grpc.core.members.membership import MemberState, Peer
from gossip_grpc.core.model.limits import FairQuota
from gossip_grpc.errors import LimitError, ProtocolError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2, query_pb2
from gossip_grpc.gen.gossip.v1.query_pb2 import Query, QueryAnswer
from gossip_grpc.node.peers.channels import QUERY
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.member_calls import MemberCallError, UnsupportedError
from gossip_grpc.node.queries.relay import QueryRelay
from gossip_grpc.node.queries.relayed_calls import relay_call
from gossip_grpc.node.queries.responders import (
    LocalResponders,
    check_peer_query,
    limit_answer,
    set_time_left,
    stopping_error,
)

MAX_ASKED_QUERIES = 128
"""The most queries that one node asks concurrently."""

MAX_UNREAD_BYTES = 64 << 20
"""The total size of the answers that wait for slow callers. Beyond it, their payloads are dropped."""

MAX_RESPONSE_BYTES = 256 << 10
"""The size from which answers are split into several responses."""

RELAY_TIMEOUT = 1.5
"""Seconds after which members that have not answered are called directly; at most a third of the query's timeout."""

POLL_INTERVAL = 0.25
"""Seconds between checks for members that have died, and between attempts to call a member."""

DEADLINE_MARGIN = 0.02
"""A call that fails this close to the query's deadline has only run out of time, and says nothing about the member."""

FORWARD_TIMEOUT = 5.0
"""Seconds that a member has to accept a forwarded answer."""

NO_PATH_ERROR = "no open link leads to the member's site, and this site cannot dial it; retry when the sites reconnect"


class NodeQueries:
    """The queries of one node.

    Attributes:
        unread_bytes: the size of the answers that callers have not read yet.
    """

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.responders = LocalResponders(driver.background.node_id)
        self.relay = QueryRelay(driver, self.responders)
        driver.members.relay = partial(relay_call, self.relay, driver.background.node_id)
        self.unread_bytes = 0
        self.max_unread_bytes = MAX_UNREAD_BYTES
        self.is_closed = False
        self._quota = FairQuota(MAX_ASKED_QUERIES)

    @contextmanager
    def admit_query(self, client: str) -> Iterator[None]:
        """Count a client's query while it is in flight. Raises LimitError if there are too many."""
        if not self._quota.try_acquire(client):
            raise LimitError(
                f"the node already has {self._quota.used} queries in flight; nothing was asked. Retry when some have "
                "ended, or ask through another node",
                reason=Reason.QUERY_LIMIT,
            )
        try:
            yield
        finally:
            self._quota.release(client)

    async def deliver_answer(self, answer: query_pb2.QueryServiceAnswerRequest) -> bool:
        """Pass a responder's answer to the member that has delivered the query. Returns whether it was accepted."""
        if answer.node_id in ("", self.driver.background.node_id):
            return self.responders.accept_answer(answer)
        limit_answer(answer)
        request = peer_pb2.QueryRequest(target_node_id=answer.node_id, forwarded_answer=answer)
        try:
            return (await _call_directly(self.driver, request, FORWARD_TIMEOUT)).accepted
        except MemberCallError, RemoteError:
            return False

    async def handle_call(self, request: peer_pb2.QueryRequest) -> peer_pb2.QueryResponse:
        """Serve a direct call of an asking node, or a forwarded answer. Raises RemoteError if it is rejected."""
        driver, answer = self.driver, None
        driver.step(lambda _: driver.protocol.check_caller(request.sender))
        run = driver.engine.store.run
        if request.target_node_id != driver.background.node_id:
            raise RemoteError(f"this address now belongs to {driver.background.node_id}", field="target_node_id")
        if request.HasField("forwarded_answer"):
            return peer_pb2.QueryResponse(accepted=self.responders.accept_answer(request.forwarded_answer))
        if request.HasField("query") and request.run == run:
            check_peer_query(request.query)
            first_sent_at = request.first_sent_seconds if request.HasField("first_sent_seconds") else None
            answer = await self.responders.fetch_answer(request.query, first_sent_at)
        return peer_pb2.QueryResponse(clock_seconds=seconds_since_boot(), run=run, answer=answer)

    def close(self) -> None:
        """End all queries and responders, because the node is stopping."""
        self.is_closed = True
        self.responders.close()


class AskedQuery:
    """One query that this node asks. Its `start_by_seconds` is the deadline."""

    def __init__(self, node: NodeQueries, query: Query, addressed: Collection[str]) -> None:
        self._node = node
        self._query = query
        self._started_at = seconds_since_boot()
        self._deadline = query.start_by_seconds
        self._pending = dict.fromkeys(addressed, "the member has not responded")  # with the error for a timeout
        self._sent: set[str] = set()
        self._membership = node.driver.engine.view.membership
        self._calls: dict[str, asyncio.Task[None]] = {}
        self._unread: deque[QueryAnswer] = deque()
        self._has_answers = asyncio.Event()

    async def collect_answers(self, *, is_private: bool) -> AsyncGenerator[list[QueryAnswer]]:
        """Send the query, and yield the answers as they arrive.

        Other members relay a query that `is_private` only to members of other sites that this node cannot call.
        """
        node = self._node
        node.relay.own_queries[self._query.id] = self._on_report
        # A task, so that a slow caller delays neither the direct calls nor the deadline.
        monitor = node.driver.background.run("running queries", self._monitor_members, ends=True)
        monitor.add_done_callback(lambda _: self._has_answers.set())
        try:
            self._report_deaths()
            set_time_left(self._query, self._deadline)
            is_direct = is_private and all(map(self._membership.topology.may_have_path, self._pending))
            self._sent = node.relay.send_query(self._query, self._pending, self._pending if is_direct else None)
            self._call_members(self._pending.keys() - self._sent)
            while self._pending or self._unread:
                if self._unread:
                    yield self._take_batch()
                elif node.is_closed:
                    raise stopping_error()
                else:
                    self._has_answers.clear()
                    await self._has_answers.wait()
        finally:
            del node.relay.own_queries[self._query.id]
            self._pending.clear()
            for task in (monitor, *self._calls.values()):
                task.cancel()
            node.unread_bytes -= sum(answer.ByteSize() for answer in self._unread)

    def _take_batch(self) -> list[QueryAnswer]:
        batch, size = [], 0
        while self._unread and size < MAX_RESPONSE_BYTES:
            batch.append(self._unread.popleft())
            size += batch[-1].ByteSize()
        self._node.unread_bytes -= size
        return batch

    async def _monitor_members(self) -> None:
        relay_deadline = self._started_at + min(RELAY_TIMEOUT, (self._deadline - self._started_at) / 3)
        for deadline in (relay_deadline, self._deadline):
            while (left := deadline - seconds_since_boot()) > 0:
                await asyncio.sleep(min(left + 0.001, POLL_INTERVAL))
                self._report_deaths()
            uncalled = [name for name in self._pending.keys() - self._sent if self._membership.is_remote(name)]
            if uncalled and deadline == relay_deadline:  # only some members of their site accept calls
                set_time_left(self._query, self._deadline)
                self._sent |= self._node.relay.send_query(self._query, uncalled, None)
            self._call_members(list(filter(self._membership.topology.may_have_path, self._pending)))
        for name, error in list(self._pending.items()):
            self._add_answer(QueryAnswer(node_id=name, status=query_pb2.ANSWER_STATUS_TIMED_OUT, error=error))

    def _report_deaths(self) -> None:
        for name in list(self._pending):
            info = self._node.driver.engine.view.membership.member_info(name)
            if info is None or info.status in (MemberState.DEAD, MemberState.LEFT):
                error = "the member has left" if info and info.status is MemberState.LEFT else "the member is dead"
                self._add_answer(QueryAnswer(node_id=name, status=query_pb2.ANSWER_STATUS_DIED, error=error))

    def _on_report(self, report: peer_pb2.QueryReport) -> None:
        for answer in report.answers:
            self._add_answer(answer)
        self._call_members(report.call_directly)

    def _add_answer(self, answer: QueryAnswer) -> None:
        if self._pending.pop(answer.node_id, None) is None:
            return
        if answer.ByteSize() > min(2 * MAX_PAYLOAD_BYTES, self._node.max_unread_bytes - self._node.unread_bytes):
            error = "the answer was dropped, because the asking node holds too much unread data; read answers faster"
            answer = QueryAnswer(node_id=answer.node_id, status=query_pb2.ANSWER_STATUS_FAILED, error=error)
        self._node.unread_bytes += answer.ByteSize()
        self._unread.append(answer)
        self._has_answers.set()

    def _call_members(self, names: Collection[str]) -> None:
        for name in names:
            if name in self._pending and name not in self._calls:
                call = partial(self._call_member, name)
                self._calls[name] = self._node.driver.background.run("running queries", call, ends=True)

    async def _call_member(self, name: str) -> None:
        while name in self._pending:
            try:
                self._add_answer(await self._fetch_answer(name))
                return
            except UnsupportedError:
                error = "the server at the address of the member does not implement queries"
                self._add_answer(QueryAnswer(node_id=name, status=query_pb2.ANSWER_STATUS_UNSUPPORTED, error=error))
            except MemberCallError as failure:
                if not self._membership.topology.may_have_path(name):
                    # Only the attempt can show this, because a node that has just joined has no bridges yet.
                    status = query_pb2.ANSWER_STATUS_FAILED
                    self._add_answer(QueryAnswer(node_id=name, status=status, error=NO_PATH_ERROR))
                elif seconds_since_boot() < self._deadline - DEADLINE_MARGIN:
                    self._record_progress(name, f"the member is unreachable: {failure}")
            except ProtocolError as failure:
                self._record_progress(name, str(failure))
            await asyncio.sleep(POLL_INTERVAL)

    def _record_progress(self, name: str, error_on_timeout: str) -> None:
        if name in self._pending:
            self._pending[name] = error_on_timeout

    async def _fetch_answer(self, name: str) -> QueryAnswer:
        """Read a member's clock, and then send it the query with a deadline on that clock."""
        if name == self._query.asked_by:
            self._record_progress(name, "the handler has not finished in time")
            return await self._node.responders.fetch_answer(self._query)
        reading, clock = await self._send_request(peer_pb2.QueryRequest(target_node_id=name)), RemoteClock()
        clock.record_reading(reading.clock_seconds, seconds_since_boot())
        request = peer_pb2.QueryRequest(target_node_id=name, run=reading.run, query=self._query)
        request.query.start_by_seconds = clock.to_remote(self._deadline)
        set_time_left(request.query, self._deadline)
        if name in self._sent:
            request.first_sent_seconds = clock.to_remote(self._started_at)
        self._sent.add(name)
        self._record_progress(name, "the handler has not finished in time")
        answer = (await self._send_request(request)).answer
        if answer.node_id != name:
            raise RemoteError("the member has restarted during the query")
        return answer

    async def _send_request(self, request: peer_pb2.QueryRequest) -> peer_pb2.QueryResponse:
        return await _call_directly(self._node.driver, request, self._deadline - seconds_since_boot())


async def _call_directly(driver: Driver, request: peer_pb2.QueryRequest, seconds: float) -> peer_pb2.QueryResponse:
    if (address := driver.engine.view.membership.directory.address(request.target_node_id)) is None:
        raise RemoteError("the member was removed")
    peer = Peer(address, request.target_node_id)
    return await driver.members.call_address(peer, QUERY, request, peer_pb2.QueryResponse, driver.now() + seconds)
