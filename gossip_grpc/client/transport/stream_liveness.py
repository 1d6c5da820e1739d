"""Notices that a stream's own node has failed, although the connection's heartbeats are healthy. No IO.

A proxy or mesh may choose a node for each call. The heartbeats then say nothing about the node of a stream, and opening
the stream again is the only way to move it.
"""

import math
from typing import Any

from gossip_grpc.client.transport import connections
from gossip_grpc.common.partitions import PARTITION_CONFIRMATION, PARTITIONED_STATUSES
from gossip_grpc.gen.gossip.v1 import common_pb2, discovery_pb2, kv_pb2

KEEPALIVE_TOLERANCE = 5.0
"""Seconds by which a keepalive may be late. It doubles until the stream has caught up, since a link may be slow."""

_PARTITIONED = {common_pb2.SyncStatus.Value(f"SYNC_STATUS_{name.upper()}") for name in PARTITIONED_STATUSES}


class StreamLiveness:
    """What the responses of one stream say about its node. The reader's thread reports, and the monitor's checks.

    Attributes:
        registered_at: the ID of the node that has accepted a registration's current call; otherwise empty.
    """

    def __init__(self, request: Any) -> None:
        is_key_watch = isinstance(request, kv_pb2.KeyValueServiceWatchRequest)
        self._keepalive = float(connections.choose_keepalive(is_key_watch=is_key_watch))
        self.registered_at = ""
        # A responder has no such field, and ending its call could lose an answer.
        self._is_checked = hasattr(request, "report_sync")
        self._tolerance = KEEPALIVE_TOLERANCE
        self._silent_at = self._partitioned_at = math.inf

    def on_open(self, now: float) -> None:
        """Record that a new call has begun."""
        self._partitioned_at, self.registered_at = math.inf, ""
        self.on_wait(now)

    def on_wait(self, now: float) -> None:
        """Record that the reader waits for a response. The time that the application takes does not count."""
        if self._is_checked:
            self._silent_at = now + self._keepalive + self._tolerance

    def on_response(self, response: Any, now: float) -> None:
        """Record a response or a keepalive."""
        self._silent_at = math.inf
        if isinstance(response, discovery_pb2.DiscoveryServiceHoldResponse):
            self.registered_at = response.instance.node_id or self.registered_at
        if self._is_checked and response.HasField("sync"):
            self._tolerance = KEEPALIVE_TOLERANCE
            is_partitioned = response.sync.status in _PARTITIONED
            self._partitioned_at = min(self._partitioned_at, now) if is_partitioned else math.inf

    def find_deadline(self, in_sync_at: float) -> float:
        """Return when to reopen the stream, given since when the heartbeats have been in sync."""
        return max(
            min(self._silent_at, self._partitioned_at + PARTITION_CONFIRMATION), in_sync_at + PARTITION_CONFIRMATION
        )

    def give_up(self, now: float) -> str:
        """Record that the call is being cancelled, and return why."""
        is_silent = now >= self._silent_at
        self._silent_at = self._partitioned_at = math.inf
        if is_silent:
            self._tolerance *= 2
        return "the stream's node " + ("does not respond" if is_silent else "is partitioned from its cluster")
