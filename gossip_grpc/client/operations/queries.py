"""Operations on queries: ask, respond and answer."""

import math
from collections.abc import Iterable, Mapping
from inspect import iscoroutinefunction

from gossip_grpc.client import arguments as checked
from gossip_grpc.client.calls import ClientCall, Stream, StreamHealth, unary_call
from gossip_grpc.client.operations.fields import enum_reader, read_sync, read_value
from gossip_grpc.client.results import Answer, AnswerStatus, Json, QueryResult, SyncStatus, Value
from gossip_grpc.common.queries import DEFAULT_QUERY_TIMEOUT
from gossip_grpc.errors import GossipError, UnavailableError
from gossip_grpc.gen.gossip.v1 import query_pb2

RESULT_GRACE = 2.0
"""Seconds after a query's timeout at which the client gives up on the asking node."""

_read_status = enum_reader(query_pb2.AnswerStatus, AnswerStatus)


def check_callback(field: str, given: object, *, may_be_async: bool) -> None:
    """Check that an argument is a function."""
    if not callable(given):
        raise checked.invalid_argument(field, f"must be a function, not {type(given).__name__}")
    if iscoroutinefunction(given) and not may_be_async:
        raise checked.invalid_argument(field, "must not be async; use AsyncClient or Node for that")


class AnswerCollector:
    """Builds the call of one query, and its result. As a context manager, it marks errors after the query was sent."""

    def __init__(
        self,
        name: str,
        payload: Value | Json,
        nodes: str | Iterable[str] | None,
        tags: Mapping[str, str] | None,
        timeout: float | None,
    ) -> None:
        given: object = () if nodes is None else nodes
        names = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
        if nodes is not None and not names:
            raise checked.invalid_argument("nodes", "is empty; name at least one member, or pass None to ask all")
        if tags is not None and not tags:
            raise checked.invalid_argument("tags", "is empty; name at least one tag, or pass None to ask all")
        seconds = checked.check_timeout(timeout) or DEFAULT_QUERY_TIMEOUT
        request = query_pb2.QueryServiceAskRequest(
            name=checked.check_text("name", name),
            payload=checked.encode_content("payload", payload),
            node_ids=[checked.check_text("nodes", node) for node in names],
            tags=None if tags is None else checked.check_tags(tags),
            timeout=checked.encode_duration("timeout", seconds),
        )
        self.call = Stream(lambda stubs: stubs.query.Ask, request, self._read_response, timeout=seconds + RESULT_GRACE)
        self._has_names = bool(names)
        self._header = query_pb2.QueryServiceAskResponse()
        self._answers: list[Answer] = []

    def _read_response(self, response: query_pb2.QueryServiceAskResponse) -> list[Answer]:
        if response.node_ids:
            self._header = response
        answers = [
            Answer(one.node_id, _read_status(one.status), read_value(one.payload), one.error)
            for one in response.answers
        ]
        self._answers += answers
        return answers

    def build_result(self) -> QueryResult:
        """Return the result. Raises UnavailableError if a proxy has ended the stream early."""
        sync = read_sync(self._header)
        if sync is None or len(self._answers) < len(self._header.node_ids):
            raise UnavailableError("the stream was closed before all members had answered")
        is_ok = all(one.ok for one in self._answers) and (self._has_names or sync.status is SyncStatus.IN_SYNC)
        return QueryResult(tuple(self._answers), is_ok, tuple(self._header.skipped_node_ids), sync)

    def __enter__(self) -> AnswerCollector:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if isinstance(error, GossipError) and self._header.node_ids:
            error.may_have_taken_effect = True
            error.args = (f"{error}; the query was sent, so handlers may have run",)


def receive_queries(name: str, waiting: StreamHealth) -> Stream[query_pb2.QueryServiceRespondResponse]:
    """Receive the queries of a name while the stream is open. See responders.py."""
    return Stream(
        lambda stubs: stubs.query.Respond,
        query_pb2.QueryServiceRespondRequest(name=name),
        lambda response: response,
        reconnect=math.inf,
        waiting=waiting,
        is_endless=True,
    )


def send_answer(request: query_pb2.QueryServiceAnswerRequest, timeout: float) -> ClientCall[bool]:
    """Answer a query that `receive_queries` has delivered, and return whether the node has accepted the answer."""
    return unary_call(lambda stubs: stubs.query.Answer, request, lambda response: response.accepted, timeout=timeout)
