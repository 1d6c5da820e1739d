"""Divides the connections of the HTTP port, so that long calls leave room for short ones, and all for health probes.

| a connection with | is limited to | beyond that |
| --- | --- | --- |
| a stream, or a call that waits | `long_calls`, of which one client gets 8/9 | the call gets 429 |
| any request but a probe | `requests` | the request gets 429 |
| anything | `connections` | the oldest one without such a request is closed |

The limits follow from the process's file descriptors, and from the node's memory budget.
"""

from typing import NamedTuple

from gossip_grpc.common.platforms.file_limit import current_file_limit
from gossip_grpc.node.memory_budget import Division

MAX_CONNECTIONS = 12_500
"""Allows one client 10,000 long calls."""

CONNECTION_BYTES, CONNECTION_SHARE = 12 << 10, 1 / 3
"""The memory of a connection without a call, and the share of the budget that all of them may take."""


class ConnectionLimits(NamedTuple):
    """The limits in the module's table."""

    connections: int
    requests: int
    long_calls: int


def find_connection_limits(division: Division | None = None) -> ConnectionLimits:
    """Return the limits for this process, which keeps a quarter of its file descriptors for everything else."""
    fitting = MAX_CONNECTIONS if division is None else int(CONNECTION_SHARE * division.calls) // CONNECTION_BYTES
    connections = min(MAX_CONNECTIONS, current_file_limit() * 3 // 4, fitting)
    return ConnectionLimits(connections, connections * 49 // 50, connections * 9 // 10)
