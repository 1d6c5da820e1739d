"""Divides the connections of the HTTP port, so that long calls leave room for short ones, and all for health probes.

| a connection with | is limited to | beyond that |
| --- | --- | --- |
| a stream, or a call that waits | `long_calls`, of which one client gets 8/9 | the call gets 429 |
| any request but a probe | `requests` | the request gets 429 |
| anything | `connections` | the oldest one without such a request is closed |

The limits follow from the process's file descriptors and its memory.
"""

from typing import NamedTuple

from gossip_grpc.common.platforms.file_limit import current_file_limit
from gossip_grpc.common.platforms.process_data import MemoryLimits
from gossip_grpc.core.replica.capacity import SOFT_SHARE

MAX_CONNECTIONS = 12_500
"""Allows one client 10,000 long calls."""

CONNECTION_BYTES, MEMORY_SHARE = 32 << 10, 1 / 4
"""The memory of a connection with a long call, and the share of the process's limit that all of them may take."""

MIN_LONG_CALLS = 100
"""Are admitted even near the memory limit."""


class ConnectionLimits(NamedTuple):
    """The limits in the module's table."""

    connections: int
    requests: int
    long_calls: int


def find_connection_limits() -> ConnectionLimits:
    """Return the limits for this process, which keeps a quarter of its file descriptors for everything else."""
    fitting = int(MemoryLimits().smallest * MEMORY_SHARE) // CONNECTION_BYTES
    connections = min(MAX_CONNECTIONS, current_file_limit() * 3 // 4, fitting)
    return ConnectionLimits(connections, connections * 49 // 50, connections * 9 // 10)


class MemoryGate:
    """Keeps long calls from growing a process that is near its memory limit, as one that is full of data is.

    As many as it has had before still fit, because the allocator has kept their memory.
    """

    def __init__(self) -> None:
        self._limits = MemoryLimits()
        self._fitted = MIN_LONG_CALLS

    def has_room(self, count: int) -> bool:
        """Whether the process has memory for this many long calls."""
        if count > self._fitted:
            used, limit = self._limits.measure_tightest()
            if used >= SOFT_SHARE * limit:
                return False
            self._fitted = count
        return True
