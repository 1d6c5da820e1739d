"""What a health check may not contain, because all nodes may store it."""

import re

from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import discovery_pb2

MAX_CHECK_BYTES = 2_048
"""The size of a check's message. Every node stores the check of an instance with a TTL."""

_CREDENTIALS = re.compile(r"(?<=:)//[^/?#]*@")


def check_storable(message: discovery_pb2.Check) -> None:
    """Raise LocalError if a new check is too large, or has a password, which would reach the disks of all nodes."""
    if (size := message.ByteSize()) > MAX_CHECK_BYTES:
        raise LocalError(
            f"check has {size:,} bytes; at most {MAX_CHECK_BYTES:,} are allowed, so shorten its URL",
            field="check.target",
        )
    if without_credentials(message.target) != message.target:
        raise LocalError(
            "check.target has a user name or a password, which a check cannot send; use an endpoint that needs none, "
            "or a command in the services file",
            field="check.target",
        )


def without_credentials(target: str) -> str:
    """Return a URL without its user name and password."""
    return _CREDENTIALS.sub("//", target, count=1)
