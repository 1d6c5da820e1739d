"""Builds the response of ListClients."""

import asyncio
import time
from collections.abc import Sequence

from gossip_grpc.gen.gossip.v1 import cluster_pb2
from gossip_grpc.node.server.fairness.clients import ClientTable
from gossip_grpc.node.wire.common import encode_duration

MAX_LIST_BYTES = 3 << 20
"""Bytes of a response. Stock clients accept 4 MiB."""

CLIENTS_PER_STEP = 100
"""Clients that are encoded before the listing yields to other tasks."""


async def list_clients(
    table: ClientTable, node_id: str, key_ids: Sequence[str], limit: int
) -> cluster_pb2.ClusterServiceListClientsResponse:
    """Return the busiest clients: at most `limit` of them, unless that is 0. `key_ids` are those of the key file."""
    clients, connections = table.list_busiest(), table.count_connections()
    response, size = cluster_pb2.ClusterServiceListClientsResponse(node_id=node_id), 0
    now = time.monotonic()
    # Rates and their order must be of the same moment.
    rates = [client.measure_rates(now) for client in clients[: limit or None]]
    for number, (client, (time_share, calls_per_second)) in enumerate(zip(clients, rates, strict=False), 1):
        _, name, library, (credential, key_id) = client.identity
        size += response.clients.add(
            name=name,
            address=client.address,
            library=library,
            credential=credential,
            key_id=key_id,
            key_position=key_ids.index(key_id) + 1 if key_id in key_ids else 0,
            connections=connections[client],
            streams=client.streams,
            calls_per_second=round(calls_per_second, 2),
            time_share=round(time_share, 5),
            calls=client.calls,
            rejections=client.rejections,
            age=encode_duration(round(max(now - client.first_seen, 0.0), 3)),
            idle=encode_duration(round(max(now - client.last_seen, 0.0), 3)),
        ).ByteSize()
        if size > MAX_LIST_BYTES:
            break
        if not number % CLIENTS_PER_STEP:
            await asyncio.sleep(0)
    response.omitted = len(clients) - len(response.clients)
    return response
