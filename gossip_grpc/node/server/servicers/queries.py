"""The QueryService: validates requests and selects members. `queries/` does the rest."""

import secrets
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.common.queries import DEFAULT_QUERY_TIMEOUT, MAX_PAYLOAD_BYTES, MAX_QUERY_TIMEOUT
from gossip_grpc.core.crdt.members import member_of
from gossip_grpc.core.members.membership import MemberState
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.gen.gossip.v1 import query_pb2, query_pb2_grpc
from gossip_grpc.node.calls.caller import client_of
from gossip_grpc.node.discovery.check_plans import decode_seconds
from gossip_grpc.node.queries.asking import AskedQuery
from gossip_grpc.node.queries.responders import check_query_name, payload_size, stopping_error
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.wire import common, members

RESPONSE_MARGIN = 0.1
"""Seconds before a call's deadline at which its query ends, so that the caller learns which members have timed out."""


class QueryServicer(query_pb2_grpc.QueryServiceServicer):
    """Serves the clients that ask queries or respond to them."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node

    async def Ask(
        self, request: query_pb2.QueryServiceAskRequest, context: Any
    ) -> AsyncIterator[query_pb2.QueryServiceAskResponse]:
        node = self._node
        query = self._build_query(request, None if context is None else context.time_remaining())
        node.sessions.check_joined()
        if node.engine.leaving:
            raise stopping_error()
        addressed, skipped = self._select_members(request)
        with node.queries.admit_query(client_of(context)):
            # Sent before the query, because clients retry some errors of a stream that has had no response.
            sync = common.encode_sync_state(node.sync_state, node.driver.now())
            yield query_pb2.QueryServiceAskResponse(node_ids=addressed, skipped_node_ids=skipped, sync=sync)
            asked = AskedQuery(node.queries, query, addressed)
            is_private = bool(request.node_ids) or len(addressed) == 1
            async with aclosing(asked.collect_answers(is_private=is_private)) as batches:
                async for answers in batches:
                    yield query_pb2.QueryServiceAskResponse(answers=answers)

    def _build_query(self, request: query_pb2.QueryServiceAskRequest, call_timeout: float | None) -> query_pb2.Query:
        request.DiscardUnknownFields()
        check_query_name(request.name)
        if (size := payload_size(request.payload)) > MAX_PAYLOAD_BYTES:
            raise LocalError(f"payload has {size:,} bytes; at most {MAX_PAYLOAD_BYTES:,} are allowed", field="payload")
        timeout = decode_seconds(request, "timeout", DEFAULT_QUERY_TIMEOUT, 0.001, MAX_QUERY_TIMEOUT)
        if call_timeout is not None:
            timeout = min(timeout, max(call_timeout - RESPONSE_MARGIN, call_timeout / 2))
        return query_pb2.Query(
            id=secrets.token_hex(12),
            name=request.name,
            payload=request.payload,
            asked_by=self._node.config.node_id,
            start_by_seconds=seconds_since_boot() + timeout,
        )

    def _select_members(self, request: query_pb2.QueryServiceAskRequest) -> tuple[list[str], list[str]]:
        """Return the members to ask, and the dead members that would have matched."""
        engine, tags = self._node.engine, dict(request.tags).items()
        named = {name: members.find_member(engine, name) for name in request.node_ids}
        addressed, skipped = [], []
        for name, record in sorted((named or engine.store.members()).items()):
            if tags <= member_of(record).tags.items():
                status = engine.view.membership.status(name)
                if named or status in (MemberState.ALIVE, MemberState.SUSPECT):
                    addressed.append(name)
                elif status is MemberState.DEAD:
                    skipped.append(name)
        if not addressed:
            problem = engine.sync_state.problem
            raise LocalError(
                "no live member matches the query; "
                + (f"the node {problem}" if problem else "`gossip-grpc members` shows the tags"),
                reason=Reason.MEMBER_NOT_FOUND,
            )
        return addressed, skipped

    async def Respond(
        self, request: query_pb2.QueryServiceRespondRequest, context: Any
    ) -> AsyncIterator[query_pb2.QueryServiceRespondResponse]:
        check_query_name(request.name)
        with self._node.watchers.admit(client_of(context)):
            async with aclosing(self._node.queries.responders.stream_queries(request.name)) as responses:
                async for response in responses:
                    yield response
                    del response  # an idle stream must not keep it

    async def Answer(
        self, request: query_pb2.QueryServiceAnswerRequest, context: Any
    ) -> query_pb2.QueryServiceAnswerResponse:
        check_query_name(request.name)
        return query_pb2.QueryServiceAnswerResponse(accepted=await self._node.queries.deliver_answer(request))
