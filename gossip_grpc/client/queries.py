"""The `query` methods of clients and embedded nodes, in blocking and asyncio form."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import aclosing, closing
from inspect import isawaitable

from gossip_grpc.client.operations.queries import AnswerCollector, check_callback
from gossip_grpc.client.results import Answer, Json, QueryResult, Value
from gossip_grpc.client.runners import AsyncRunner, Runner
from gossip_grpc.client.streaming.read_ahead import read_ahead, read_ahead_async
from gossip_grpc.client.streaming.responders import AsyncQueryHandler, AsyncResponder, QueryHandler, Responder

__all__ = ["AsyncQueries", "Queries"]


class Queries:
    """Queries to the members of the cluster, available as `client.query`."""

    def __init__(self, client: Runner) -> None:
        self._client = client

    def ask(
        self,
        name: str,
        payload: Value | Json = "",
        *,
        nodes: str | Iterable[str] | None = None,
        tags: Mapping[str, str] | None = None,
        timeout: float | None = None,
        on_answer: Callable[[Answer], object] | None = None,
    ) -> QueryResult:
        """Ask all live members, or some, and return as soon as each has answered, died or timed out.

        A member's failure is an answer, not an exception. A query that a node may have received is never retried.

        Args:
            name: selects the responders: 1 to 128 characters of `A-Za-z0-9._/-`.
            payload: the handlers' input, at most 64 KiB. A mapping or a list is sent as JSON text.
            nodes: ask only these members. No other member receives the query.
            tags: ask only members that have all these tags.
            timeout: seconds that members have to answer: 5 by default, and at most 3,600.
            on_answer: called with each answer as it arrives.

        Raises:
            MemberNotFoundError: a named member is unknown, or no member matches.
            ResourceExhaustedError: the node has too many queries in flight.
        """
        if on_answer is not None:
            check_callback("on_answer", on_answer, may_be_async=False)
        with AnswerCollector(name, payload, nodes, tags, timeout) as collector:
            batches = read_ahead(self._client, collector.call) if on_answer else self._client.stream(collector.call)
            with closing(batches):
                for answers in batches:
                    for answer in answers:
                        if on_answer is not None:
                            on_answer(answer)
            return collector.build_result()

    def respond(self, name: str, handler: QueryHandler, *, wait: float | None = None) -> Responder:
        """Answer the queries of a name on behalf of the connected node, until the responder is closed.

        Args:
            name: the name of the queries.
            handler: receives a `Query`, and returns text, bytes, a mapping, a list or None. An exception makes the
                answer FAILED. Up to 32 calls run concurrently, each in its own thread.
            wait: start even if the node is unreachable, after waiting at most this many seconds. With None, that is an
                error.

        Raises:
            InvalidArgumentError: an argument is invalid, or the client has several addresses.
        """
        return Responder(self._client, name, handler, max_wait=wait)


class AsyncQueries:
    """Queries to the members of the cluster, available as `client.query`."""

    def __init__(self, client: AsyncRunner) -> None:
        self._client = client

    async def ask(
        self,
        name: str,
        payload: Value | Json = "",
        *,
        nodes: str | Iterable[str] | None = None,
        tags: Mapping[str, str] | None = None,
        timeout: float | None = None,  # noqa: ASYNC109 - it is sent to the members
        on_answer: Callable[[Answer], object] | None = None,
    ) -> QueryResult:
        """Ask all live members, or some, and return as soon as each has answered, died or timed out.

        A member's failure is an answer, not an exception. A query that a node may have received is never retried.

        Args:
            name: selects the responders: 1 to 128 characters of `A-Za-z0-9._/-`.
            payload: the handlers' input, at most 64 KiB. A mapping or a list is sent as JSON text.
            nodes: ask only these members. No other member receives the query.
            tags: ask only members that have all these tags.
            timeout: seconds that members have to answer: 5 by default, and at most 3,600.
            on_answer: called with each answer as it arrives. It may be `async`.

        Raises:
            MemberNotFoundError: a named member is unknown, or no member matches.
            ResourceExhaustedError: the node has too many queries in flight.
        """
        if on_answer is not None:
            check_callback("on_answer", on_answer, may_be_async=True)
        with AnswerCollector(name, payload, nodes, tags, timeout) as collector:
            async with aclosing(read_ahead_async(self._client, collector.call)) as batches:
                async for answers in batches:
                    for answer in answers:
                        if on_answer is not None and isawaitable(called := on_answer(answer)):
                            await called
            return collector.build_result()

    def respond(self, name: str, handler: AsyncQueryHandler, *, wait: float | None = None) -> AsyncResponder:
        """Answer the queries of a name on behalf of the connected node, inside `async with`.

        Args:
            name: the name of the queries.
            handler: receives a `Query`, and returns text, bytes, a mapping, a list or None. An exception makes the
                answer FAILED. Up to 32 calls run concurrently. An `async` function is cancelled at the deadline,
                and a plain one runs in a thread.
            wait: start even if the node is unreachable, after waiting at most this many seconds. With None, that is an
                error.

        Raises:
            InvalidArgumentError: an argument is invalid, or the client has several addresses.
        """
        return AsyncResponder(self._client, name, handler, max_wait=wait)
