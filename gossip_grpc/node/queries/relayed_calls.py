"""Carries a call to a member over links, as a query that is sent once (peers/member_calls.py).

The query's payload is the request. The answer's is the response, or a google.rpc.Status if the member rejects the call.
The query's ID marks it as a call. No client can choose an ID, so no client can call a method that is meant for peers.
"""

import asyncio
import secrets

from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.gen.gossip.v1 import common_pb2, query_pb2
from gossip_grpc.gen.gossip.v1.peer_pb2 import QueryReport
from gossip_grpc.node.peers.channels import decode_status
from gossip_grpc.node.peers.member_calls import EncodedCall, NotSentError, OutcomeUnknownError, RejectedError
from gossip_grpc.node.queries.relay import QueryRelay
from gossip_grpc.node.queries.responders import CALL_ID_PREFIX, set_time_left

_NOT_EXECUTED = (query_pb2.ANSWER_STATUS_NO_RESPONDER, query_pb2.ANSWER_STATUS_BUSY)


async def relay_call(relay: QueryRelay, own_id: str, name: str, call: EncodedCall) -> bytes:
    """Return a member's response.

    Raises:
        MemberCallError: the call has failed.
    """
    seconds = call.deadline - asyncio.get_running_loop().time()
    query = query_pb2.Query(
        id=CALL_ID_PREFIX + secrets.token_hex(12),
        name=call.method,
        payload=common_pb2.Value(data=call.request),
        asked_by=own_id,
        start_by_seconds=seconds_since_boot() + seconds,
    )
    set_time_left(query, query.start_by_seconds)
    reports: asyncio.Queue[QueryReport] = asyncio.Queue()
    relay.own_queries[query.id] = reports.put_nowait
    try:
        if not relay.send_call(query, name):
            raise NotSentError("no link leads to the member")
        async with asyncio.timeout(seconds):
            report = await reports.get()
    except TimeoutError:
        raise OutcomeUnknownError("no response has arrived over the links") from None
    finally:
        del relay.own_queries[query.id]
    if not report.answers or (answer := report.answers[0]).status in _NOT_EXECUTED:
        raise NotSentError("no link leads to the member, or its release takes no calls over links")
    if answer.status == query_pb2.ANSWER_STATUS_OK:
        return answer.payload.data
    rejection = decode_status(answer.payload.data)
    raise OutcomeUnknownError(answer.error) if rejection is None else RejectedError(rejection)
