"""Fetches all hits of the other hosts when a host's node starts, so that a short job sees an exhausted limit.

A sync is not enough, because a table keeps its hits until the next batch, and for as long as its host is alone. So a
query asks every host for a batch now. Each answers with its last write, and the new node waits for those writes.
"""

import asyncio
from pathlib import Path

from gossip_grpc.client import AsyncResponder
from gossip_grpc.client.limiter.host.other_hosts import find_other_host
from gossip_grpc.client.limiter.outage import limiter_log
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.replica.session import Session
from gossip_grpc.errors import GossipError, ProtocolError
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.host_node.replication import TableReplicator
from gossip_grpc.process.config import Config

BATCH_QUERY = "gossip-grpc/host-table/send-batch"

CATCH_UP_TIMEOUT = 8.0
"""Seconds after which a node does without the hosts that have not answered."""

JOIN_POLL_INTERVAL = 0.02


def answer_batch_queries(node: Node, replicator: TableReplicator) -> AsyncResponder:
    """Return the responder for other hosts that start."""

    async def send_batch(_: object) -> list[int]:
        await replicator.complete_batch()
        store = node.engine.store
        return [store.origin.generation, store.coverage.sequence(store.origin)]

    return node.query.respond(BATCH_QUERY, send_batch)


async def fetch_other_hosts(node: Node, config: Config, directory: Path) -> None:
    """Return when the node has the hits that other reachable hosts have counted so far, or cannot get them."""
    try:
        async with asyncio.timeout(CATCH_UP_TIMEOUT):
            # A node is ready without its peers if it is the only seed, or if the seeds were slow.
            if not node.engine.view.broadcast.links:
                address = await asyncio.to_thread(find_other_host, config, directory)
                if address is None:
                    return
                await node.join(address)
                while not node.engine.view.broadcast.links:  # noqa: ASYNC110  links have no listeners
                    await asyncio.sleep(JOIN_POLL_INTERVAL)
            await _collect_batches(node)
    except (TimeoutError, GossipError, ProtocolError) as error:
        cause = str(error) or f"no response within {CATCH_UP_TIMEOUT:g} s"
        limiter_log.warning("this host starts without the latest hits of some other hosts: %s", cause)


async def _collect_batches(node: Node) -> None:
    if not (peers := node.engine.view.membership.directory.reachable_peers()):
        return
    result = await node.query.ask(BATCH_QUERY, nodes=peers, timeout=CATCH_UP_TIMEOUT)
    last_writes = []
    for answer in result.answers:
        if answer.ok:
            generation, sequence = answer.json()
            last_writes.append(Dot(Origin(answer.node_id, generation), sequence))
    await node.sessions.wait(Session(complete=tuple(last_writes)), CATCH_UP_TIMEOUT)
