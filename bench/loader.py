"""Loads many records into a running cluster quickly, through an embedded node that joins, writes and leaves."""

from bench import data
from bench.cluster import Cluster
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime import logs

_FREE = "127.0.0.1:0"


async def load(cluster: Cluster, count: int) -> None:
    """Write registers until the cluster holds `count` of them, and wait until every node has them by gossip."""
    logs.configure("json", "error")
    held = (await cluster.wait_converged())[0].records
    seeds = (cluster.nodes[0].peer_address,)
    async with Node(Config(node_id="loader", peer_listen=_FREE, client_listen=_FREE, join=seeds)) as loader:
        await loader.wait_ready()
        data.fill(loader.engine.store, count - held, first=held)
        await cluster.wait_converged(count)
    await cluster.wait_converged(count)
