"""Serves the calls that peers send over links, because they cannot dial this node (queries/relayed_calls.py).

The link's peer has been authenticated, and vouches for the caller as it does for the records that it relays.
"""

from collections.abc import Iterable, Mapping
from functools import partial

from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.gen.gossip.v1 import query_pb2
from gossip_grpc.node.peers.channels import CHANGE_REGISTRATION, DECIDE, READ_HISTORY
from gossip_grpc.node.queries.responders import OnAnswer
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.transport.statuses import status_of
from gossip_grpc.process.runtime.tasks import TaskSupervisor

RELAYED_METHODS = (DECIDE, READ_HISTORY, CHANGE_REGISTRATION)

MAX_RUNNING_CALLS, MAX_RUNNING_BYTES = 512, 32 << 20
"""The relayed calls that a node serves at a time, and the size of their requests. Further ones are not executed."""


class _RelayedCaller:
    """The `Caller` of a relayed call."""

    def __init__(self, query: query_pb2.Query) -> None:
        self._node_id, self._deadline = query.asked_by, query.start_by_seconds

    def peer(self) -> str:
        return f"link:{self._node_id}:0"

    def time_remaining(self) -> float:
        return max(self._deadline - seconds_since_boot(), 0.0)

    def invocation_metadata(self) -> None:
        return None

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return {}


class RelayedCallServer:
    """Passes relayed calls to the handlers of the peer port."""

    def __init__(self, methods: MethodTable, background: TaskSupervisor) -> None:
        self._methods = methods
        self._background = background
        self._running = self._running_bytes = 0

    def start_call(self, query: query_pb2.Query, reply: OnAnswer) -> None:
        """Serve a call, and pass its answer to `reply`."""
        size = len(query.payload.data)
        if self._running >= MAX_RUNNING_CALLS or self._running_bytes + size > MAX_RUNNING_BYTES:
            reply(query_pb2.QueryAnswer(node_id=self._background.node_id, status=query_pb2.ANSWER_STATUS_BUSY))
            return
        self._running += 1
        self._running_bytes += size
        self._background.run("running queries", partial(self._serve_call, query, reply), ends=True)

    async def _serve_call(self, query: query_pb2.Query, reply: OnAnswer) -> None:
        answer, caller = query_pb2.QueryAnswer(node_id=self._background.node_id), _RelayedCaller(query)
        try:
            if query.name not in RELAYED_METHODS:
                raise LocalError("this method cannot be called over links", reason=Reason.NOT_IMPLEMENTED)
            method = self._methods.find(query.name)
            response = await method.handler(method.request.FromString(query.payload.data), caller)
            answer.status, answer.payload.data = query_pb2.ANSWER_STATUS_OK, response.SerializeToString()
        except Exception as error:  # noqa: BLE001  the caller gets it, as on the peer port
            status = status_of(self._methods.record_failure(error, caller))
            answer.status, answer.payload.data = query_pb2.ANSWER_STATUS_FAILED, status.SerializeToString()
        finally:
            self._running -= 1
            self._running_bytes -= len(query.payload.data)
        reply(answer)
