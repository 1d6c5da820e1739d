"""Compares this node's data with another member's for the web UI, by counting the writes that each lacks."""

import json
from collections.abc import Sequence
from functools import partial

from gossip_grpc.core.model.records import Origin
from gossip_grpc.errors import GossipError, LocalError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.node.server.access.admission import SMALL_MESSAGE_BYTES
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.running_node import RunningNode
from gossip_grpc.node.web.calls import HttpCaller, read_body, send_error
from gossip_grpc.node.web.http import HttpExchange
from gossip_grpc.process.runtime.tasks import run_in_daemon_thread
from gossip_grpc.process.security import ClusterKeyFile
lazy from gossip_grpc.client import Client, Status
lazy from gossip_grpc.client import Origin as Seen
lazy from gossip_grpc.client.transport.failures import check_member

STATUS_TIMEOUT = 3.0
"""Seconds to wait for the other node."""

Ranges = Sequence[tuple[int, int]]
"""Sorted, disjoint, inclusive ranges of sequence numbers."""


class ClusterComparison:
    """Serves `/comparison`.

    Args:
        methods: the client API, which enforces that the caller may read members.
    """

    def __init__(self, node: RunningNode, methods: MethodTable) -> None:
        self._node = node
        self._methods = methods

    async def handle_request(self, exchange: HttpExchange) -> None:
        """Compare with the member that the request names as `nodeId`."""
        try:
            name = _node_id(await read_body(exchange, SMALL_MESSAGE_BYTES))
            request = cluster_pb2.ClusterServiceExplainMemberRequest(node_id=name)
            explained = await self._methods.handle_unary(
                "/gossip.v1.ClusterService/ExplainMember", request, HttpCaller(exchange)
            )
            fetch = partial(self._fetch_status, name, explained.member.client_address)
            theirs = await run_in_daemon_thread("compare", fetch)
        except ProtocolError as error:
            await send_error(exchange, error)
            return
        store = self._node.engine.store
        has = lacks = 0
        is_partial = theirs.origins > len(theirs.coverage)  # a status lists only the most recent writers
        for node_id, generation in {*theirs.coverage, *(() if is_partial else store.coverage.origins())}:
            other, own = Seen(node_id, generation), Origin(node_id, generation)
            covered = [(1, theirs.coverage.get(other, 0)), *theirs.coverage_above.get(other, ())]
            ours = [(1, store.coverage.sequence(own)), *store.coverage.ranges_above(own)]
            common = _count_common_writes(covered, ours)
            has += _count_writes(covered) - common
            lacks += _count_writes(ours) - common
        found = {"agrees": theirs.fingerprint == f"{store.fingerprint:016x}", "has": has, "lacks": lacks}
        await exchange.respond_json(found | {"partial": True} if is_partial else found)

    def _fetch_status(self, name: str, address: str) -> Status:
        """Fetch the other node's status, authenticating with the cluster key. This imports the client, and blocks."""
        path = self._node.config.cluster_key_file
        try:
            check_member(name, address)
            with Client(address, timeout=STATUS_TIMEOUT, security=ClusterKeyFile(path) if path else None) as client:
                status = client.status()
            check_member(name, address, status.node_id)
            return status
        except GossipError as error:
            raise LocalError(f"cannot query the other node: {error}", reason=Reason.MEMBER_UNREACHABLE) from None


def _node_id(raw: bytes) -> str:
    try:
        return str(json.loads(raw)["nodeId"])
    except ValueError, KeyError, TypeError, RecursionError:
        raise LocalError('send {"nodeId": "NAME"}') from None


def _count_writes(ranges: Ranges) -> int:
    """Count the writes in the ranges."""
    return sum(last - first + 1 for first, last in ranges)


def _count_common_writes(some: Ranges, others: Ranges) -> int:
    """Count the writes that are in both lists of ranges."""
    common = at = 0
    for first, last in some:
        while at < len(others) and others[at][1] < first:
            at += 1
        while at < len(others) and others[at][0] <= last:
            common += min(others[at][1], last) - max(others[at][0], first) + 1
            if others[at][1] > last:
                break  # it may overlap the next range too
            at += 1
    return common
