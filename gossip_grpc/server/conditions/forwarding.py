"""Takes each conditional write to the deciding member of the site.

A call is forwarded again only if it has certainly had no effect, so no change is applied twice.
"""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Any

from gossip_grpc.core.conditions.changes import Change
from gossip_grpc.core.conditions.decider import RETRY_BACKOFF
from gossip_grpc.errors import LocalError, NotReadyError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, peer_pb2
from gossip_grpc.gen.gossip.v1.history_pb2 import Author
from gossip_grpc.peers.channels import DECIDE
from gossip_grpc.peers.member_calls import NotSentError, OutcomeUnknownError, RejectedError, UnsupportedError
from gossip_grpc.server.conditions.deciding import Decisions, embedded_deadline, unknown_outcome_error
from gossip_grpc.server.conditions.messages import Request, Response, build_condition_error, decode_change
from gossip_grpc.server.history.recorder import HistoryRecorder
from gossip_grpc.server.running_node import RunningNode
from gossip_grpc.server.session_waits import MAX_DEADLINE_MARGIN
from gossip_grpc.wire import common

ARRIVAL_TIMEOUT = 1.0
"""Seconds for which a response waits until its writes have replicated to the node that the client has called."""

MIN_ATTEMPT_SECONDS, ATTEMPT_SHARE = 0.05, 0.2
"""No further attempt begins with less of the call's time left, because its outcome would probably be unknown."""


class ConditionalWrites:
    """Both sides of one node's conditional writes: those of its clients, and those that it decides."""

    def __init__(self, node: RunningNode, recorder: HistoryRecorder) -> None:
        self._recorder = recorder
        self._node = node
        self._conditions = node.engine.conditions
        self._decisions = Decisions(node)

    async def apply(self, request: Request, context: Any) -> Response:
        """Serve a client's call.

        Raises:
            ProtocolError: a condition has failed, or the call was rejected. Only after OUTCOME_UNKNOWN and NOT_ON_DISK
                may it have had an effect.
        """
        node = self._node
        change = decode_change(request, node.limits)
        node.resolve_durability(request.durability)
        await node.sessions.wait_for_session(request, context)
        response = await self._reach_deciding_member(change, request, context)
        if response.HasField("conflict") and not request.return_conflict:
            raise build_condition_error(response)
        return response

    async def decide_for_peer(self, request: peer_pb2.DecideRequest, context: Any) -> peer_pb2.DecideResponse:
        """Serve a call that another node has forwarded."""
        node = self._node
        node.driver.step(lambda _: node.driver.protocol.check_caller(request.sender))
        change = decode_change(request.request, node.limits)
        deadline = node.driver.now() + node.sessions.find_timeout(context)
        await node.sessions.wait_for_session(request.request, context)
        response = await self._decisions.decide(change, request.request, request.author, context, deadline)
        return peer_pb2.DecideResponse(response=response)

    async def _reach_deciding_member(self, change: Change, request: Request, context: Any) -> Response:
        node, retries = self._node, count()
        seconds = node.sessions.find_timeout(context)
        if context is None and (end := embedded_deadline.get()) is not None:
            seconds = max(seconds, end - node.driver.now() - MAX_DEADLINE_MARGIN)
        deadline = node.driver.now() + seconds
        last_attempt_at = deadline - max(MIN_ATTEMPT_SECONDS, ATTEMPT_SHARE * seconds)
        author = Author() if context is None else self._recorder.identify_author(context)
        while True:
            name = self._conditions.route_call(change)
            try:
                if name == node.config.node_id:
                    return await self._decisions.decide(change, request, author, context, deadline)
                return await self._forward(name, change, request, author, deadline)
            except ProtocolError as error:
                delay = RETRY_BACKOFF.delay(next(retries))
                if not self._conditions.may_retry(error):
                    raise
                if node.driver.now() + delay >= last_attempt_at:
                    raise _timeout_error(name, error) from error
            await asyncio.sleep(delay)

    async def _forward(self, name: str, change: Change, request: Request, author: Author, deadline: float) -> Response:
        node = self._node
        forwarded = peer_pb2.DecideRequest(request=request, author=author if author.ByteSize() else None)
        forwarded.request.ClearField("durability")  # the deciding member offers what it can
        session = self._conditions.add_seen_writes(common.decode_session(request.session), change)
        forwarded.request.session.CopyFrom(common.encode_whole_session(session))
        response = await self._call_member(name, forwarded, deadline)
        is_here = await self._wait_for_arrival(response, deadline)
        wants_disk = node.resolve_durability(request.durability) == common_pb2.DURABILITY_DISK
        if wants_disk and response.durability == common_pb2.DURABILITY_MEMORY:
            if not is_here:
                raise LocalError(
                    f"the write is in the memory of {name}, which has no disk, and has not reached this node yet; do "
                    "not retry it",
                    reason=Reason.NOT_ON_DISK,
                )
            await node.wait_durable()
            response.durability = common_pb2.DURABILITY_DISK
        return response

    async def _call_member(self, name: str, request: peer_pb2.DecideRequest, deadline: float) -> Response:
        driver = self._node.driver
        try:
            # Another member may take over while this one cannot be reached, so the caller routes the call again.
            reply = await driver.members.call(name, DECIDE, request, peer_pb2.DecideResponse, deadline, connect_by=0.0)
        except NotSentError as error:
            raise NotReadyError(str(error)) from None
        except RejectedError as error:
            raise error.rejection from None
        except OutcomeUnknownError as error:
            raise unknown_outcome_error(f"the deciding member {name} did not respond ({error})") from None
        except UnsupportedError:
            raise LocalError(
                f"the deciding member {name} runs a release without conditional writes, and nothing was changed; "
                "upgrade all members of this site",
                reason=Reason.UPGRADE_INCOMPLETE,
            ) from None
        return reply.response

    async def _wait_for_arrival(self, response: Response, deadline: float) -> bool:
        """Let a caller without a session read here what it has written, or what it has lost against."""
        try:
            seconds = min(deadline - self._node.driver.now(), ARRIVAL_TIMEOUT)
            await self._node.sessions.wait(common.decode_session(response.session), seconds)
        except ProtocolError:  # the call has been decided, so it must not fail
            return False
        return True


def _timeout_error(name: str, rejection: ProtocolError) -> ProtocolError:
    if rejection.reason is Reason.NO_MAJORITY:
        return rejection
    return LocalError(
        f"the deciding member {name} did not accept the call in time, and nothing was changed; retry shortly "
        f"({rejection})",
        reason=Reason.MEMBER_UNREACHABLE,
        retry_after=1,
    )
