"""Passes the queries that reach this node to its responders: each at most once, and none after its deadline."""

import asyncio
import re
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from dataclasses import dataclass, field

from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.common.queries import MAX_ERROR_LENGTH, MAX_PAYLOAD_BYTES, MAX_QUERY_TIMEOUT, MAX_RUNNING_HANDLERS
from gossip_grpc.core.model.limits import is_name
from gossip_grpc.errors import LocalError, NotReadyError, Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import common_pb2, query_pb2
from gossip_grpc.gen.gossip.v1.query_pb2 import Query, QueryAnswer

MAX_RUNNING_QUERIES = 512
"""The most queries that wait for the responders of one node."""

MAX_REMEMBERED_QUERIES = 20_000
"""The most IDs of unexpired queries that a node remembers, at about 500 bytes each."""

ANSWER_RETENTION, MAX_RETAINED_BYTES = 5.0, 16 << 20
"""For how many seconds, and up to which total size, answers are kept in case a relay loses them."""

CLOCK_INTERVAL = 60.0
"""Idle seconds after which a responder receives the node's clock again."""

CALL_ID_PREFIX, MAX_CALL_BYTES = "call.", 2 << 20
"""How the ID of a query begins that carries a call between members (relayed_calls.py), and its largest payload."""

_QUERY_NAME = re.compile(r"[A-Za-z0-9._/-]{1,128}")

OnAnswer = Callable[[QueryAnswer], None]


def check_query_name(name: str) -> None:
    """Raise LocalError if a client has given an invalid name."""
    if not _QUERY_NAME.fullmatch(name):
        raise LocalError(f"name is {name[:130]!r}; expected 1 to 128 characters of A-Za-z0-9._/-", field="name")


def check_peer_query(query: Query) -> None:
    """Raise RemoteError if a peer has sent an invalid query."""
    query.DiscardUnknownFields()
    has_names = is_name(query.id) and is_name(query.asked_by) and _QUERY_NAME.fullmatch(query.name)
    max_bytes = MAX_CALL_BYTES if is_call(query) else MAX_PAYLOAD_BYTES
    if not has_names or payload_size(query.payload) > max_bytes or timeout_of(query) > MAX_QUERY_TIMEOUT:
        raise RemoteError("query has an invalid name or ID, or exceeds the size or timeout limit", field="query")


def is_call(query: Query) -> bool:
    """Whether a query carries a call between members."""
    return query.id.startswith(CALL_ID_PREFIX)


def payload_size(payload: common_pb2.Value) -> int:
    """Return the size of text or data in bytes."""
    return len(payload.data or payload.text.encode())


def limit_answer(request: query_pb2.QueryServiceAnswerRequest) -> None:
    """Truncate an answer's error, and replace an oversized payload with an error."""
    request.DiscardUnknownFields()
    request.error = request.error[:MAX_ERROR_LENGTH]
    if (size := payload_size(request.payload)) > MAX_PAYLOAD_BYTES:
        request.error = f"the answer has {size:,} bytes; at most {MAX_PAYLOAD_BYTES:,} are allowed"
        request.ClearField("payload")


def timeout_of(query: Query) -> float:
    """Return the seconds that were left when a query was sent."""
    return query.timeout.seconds + query.timeout.nanos / 1e9


def set_time_left(query: Query, deadline: float) -> None:
    """Update a query's timeout just before it is sent."""
    query.timeout.FromNanoseconds(max(int((deadline - seconds_since_boot()) * 1e9), 0))


def stopping_error() -> NotReadyError:
    """Return the error that ends queries and responders at shutdown."""
    return NotReadyError("the node is stopping", reason=Reason.STOPPING)


@dataclass(eq=False, slots=True)
class _ResponderStream:
    name: str
    running: set[str] = field(default_factory=set)
    unsent: dict[str, tuple[Query, float]] = field(default_factory=dict)  # each with its deadline
    has_news: asyncio.Event = field(default_factory=asyncio.Event)
    expired: int = 0  # queries that have timed out since its last answer

    def load(self) -> tuple[bool, int]:
        """The sort key for the next query. Expired queries count, or a hung responder would look idle."""
        return len(self.running) >= MAX_RUNNING_HANDLERS, len(self.running) + self.expired


class LocalResponders:
    """The responders of one node, and the queries that they have received.

    Attributes:
        built_in: the node's own responders, by query name. They are idempotent, so their queries are not remembered.
        serve_call: the responder for calls between members, which are sent only once.
    """

    def __init__(self, node_id: str) -> None:
        self.built_in: dict[str, Callable[[Query, OnAnswer], None]] = {}
        self.serve_call: Callable[[Query, OnAnswer], None] | None = None
        self._node_id = node_id
        self._loop = asyncio.get_running_loop()
        self._started_at = seconds_since_boot()
        self._is_closed = False
        self._streams: dict[str, list[_ResponderStream]] = {}
        self._running: dict[str, tuple[_ResponderStream, OnAnswer]] = {}
        self._seen: set[str] = set()
        self._retained: dict[str, bytes] = {}
        self._retained_bytes = 0

    def run_query(self, query: Query, on_answer: OnAnswer) -> bool:
        """Start a query that a relay has delivered. Returns False if it is a duplicate, or may have expired."""
        now = seconds_since_boot()
        if query.id in self._seen or not now < query.start_by_seconds:
            return False
        if (respond := self.serve_call if is_call(query) else self.built_in.get(query.name)) is not None:
            respond(query, on_answer)
            return True
        if len(self._seen) >= MAX_REMEMBERED_QUERIES:
            error = f"the member has {MAX_REMEMBERED_QUERIES:,} unexpired queries; ask less often or lower the timeout"
            on_answer(self._build_failure(query_pb2.ANSWER_STATUS_BUSY, error))
            return True
        # A rejection is remembered too, or a delayed copy could run after "nothing has run" was reported.
        self._seen.add(query.id)
        # unsupervised: it only drops state. The margin covers the coarse clock of the event loop.
        self._loop.call_later(timeout_of(query) + 0.05, self._expire_query, query.id)
        stream = min(self._streams.get(query.name, ()), key=_ResponderStream.load, default=None)
        if stream is None:
            answer = self._build_failure(query_pb2.ANSWER_STATUS_NO_RESPONDER, f"nothing responds to {query.name}")
        elif len(stream.running) >= MAX_RUNNING_HANDLERS or len(self._running) >= MAX_RUNNING_QUERIES:
            limits = f"{MAX_RUNNING_HANDLERS} per responder, {MAX_RUNNING_QUERIES} per member"
            answer = self._build_failure(query_pb2.ANSWER_STATUS_BUSY, f"too many handlers are running ({limits})")
        else:
            self._running[query.id] = stream, on_answer
            stream.running.add(query.id)
            # A copy, because a part of a message keeps the whole message in memory.
            stream.unsent[query.id] = Query.FromString(query.SerializeToString()), now + timeout_of(query)
            stream.has_news.set()
            return True
        self._retain_answer(query.id, answer)
        on_answer(answer)
        return True

    async def fetch_answer(self, query: Query, first_sent_at: float | None = None) -> QueryAnswer:
        """Return the answer to a query, which is started unless it has arrived before.

        Args:
            query: the query.
            first_sent_at: the earliest time at which another copy may have arrived; None if there is no other.
        """
        answers: asyncio.Queue[QueryAnswer] = asyncio.Queue()
        if query.id in self._running:
            self._running[query.id] = self._running[query.id][0], answers.put_nowait
        elif query.id in self._retained:
            return QueryAnswer.FromString(self._release_answer(query.id))
        elif query.id in self._seen:
            return self._build_failure(
                query_pb2.ANSWER_STATUS_FAILED, "the member has answered, but the answer was lost"
            )
        elif first_sent_at is not None and first_sent_at < self._started_at:
            return self._build_failure(query_pb2.ANSWER_STATUS_DIED, "the member has restarted during the query")
        elif not self.run_query(query, answers.put_nowait):
            return self._build_failure(query_pb2.ANSWER_STATUS_TIMED_OUT, "the query arrived too late to run")
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_of(query)):
                answer = await answers.get()
            self._release_answer(query.id)
            return answer
        return self._build_failure(query_pb2.ANSWER_STATUS_TIMED_OUT, "the handler has not finished in time")

    async def stream_queries(self, name: str) -> AsyncGenerator[query_pb2.QueryServiceRespondResponse]:
        """Register a responder until the generator is closed, and yield its queries."""
        stream = _ResponderStream(name)
        self._streams.setdefault(name, []).append(stream)
        try:
            yield query_pb2.QueryServiceRespondResponse(clock_seconds=seconds_since_boot(), is_first=True)
            while not self._is_closed:
                query = None
                if not stream.unsent:
                    stream.has_news.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(CLOCK_INTERVAL):
                            await stream.has_news.wait()
                if stream.unsent:
                    query, deadline = stream.unsent.pop(next(iter(stream.unsent)))
                    query.node_id = self._node_id
                    set_time_left(query, deadline)
                yield query_pb2.QueryServiceRespondResponse(query=query, clock_seconds=seconds_since_boot())
            raise stopping_error()
        finally:
            self._streams[name].remove(stream)
            if not self._streams[name]:
                del self._streams[name]
            self._fail_running(stream, query_pb2.ANSWER_STATUS_FAILED, "the responder disconnected before it answered")

    def accept_answer(self, request: query_pb2.QueryServiceAnswerRequest) -> bool:
        """Pass on a responder's answer. Returns False if no such query is waiting for one."""
        if request.id not in self._running or self._running[request.id][0].name != request.name:
            return False
        limit_answer(request)
        answer = self._build_failure(query_pb2.ANSWER_STATUS_FAILED, request.error)
        if request.is_busy:
            answer.status, answer.error = query_pb2.ANSWER_STATUS_BUSY, "too many handlers are still running"
        else:
            if request.HasField("payload"):
                answer.payload.CopyFrom(request.payload)
            if not request.error:
                answer.status = query_pb2.ANSWER_STATUS_OK
        self._finish_query(request.id, answer)
        return True

    def close(self) -> None:
        """End the streams of all responders."""
        self._is_closed = True
        for streams in self._streams.values():
            for stream in streams:
                self._fail_running(stream, query_pb2.ANSWER_STATUS_DIED, "the member has left")
                stream.has_news.set()

    def _fail_running(self, stream: _ResponderStream, status: query_pb2.AnswerStatus.ValueType, error: str) -> None:
        for query_id in list(stream.running):
            self._finish_query(query_id, self._build_failure(status, error))

    def _build_failure(self, status: query_pb2.AnswerStatus.ValueType, error: str) -> QueryAnswer:
        return QueryAnswer(node_id=self._node_id, status=status, error=error)

    def _finish_query(self, query_id: str, answer: QueryAnswer | None) -> None:
        stream, on_answer = self._running.pop(query_id)
        stream.running.remove(query_id)
        stream.unsent.pop(query_id, None)
        if answer is None:
            stream.expired += 1
        else:
            stream.expired = 0
            self._retain_answer(query_id, answer)
            on_answer(answer)

    def _expire_query(self, query_id: str) -> None:
        self._seen.remove(query_id)
        self._release_answer(query_id)
        if query_id in self._running:
            self._finish_query(query_id, None)

    def _retain_answer(self, query_id: str, answer: QueryAnswer) -> None:
        raw = self._retained[query_id] = answer.SerializeToString()
        self._retained_bytes += len(raw)
        while self._retained_bytes > MAX_RETAINED_BYTES:
            self._release_answer(next(iter(self._retained)))
        # unsupervised: it only drops state
        self._loop.call_later(ANSWER_RETENTION, self._release_answer, query_id)

    def _release_answer(self, query_id: str) -> bytes:
        raw = self._retained.pop(query_id, b"")
        self._retained_bytes -= len(raw)
        return raw
