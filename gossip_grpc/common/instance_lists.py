"""Conventions about service instances that nodes, clients and commands share."""

import os

from gossip_grpc.common.parsing import unquote

REREGISTRATION_PERIOD = 10.0
"""Seconds that running instances have to register again after a restart of the nodes. Until then, an instance that a
node does not list may still run."""

UNCHECKED = "not checked yet"
"""Why an instance with a check is unhealthy before its first check."""

UNCONFIRMED = "not registered again since its node restarted"
"""Why an instance without a check is unhealthy if its node may have been down for longer than its TTL or wait."""


def is_unverified_text(cause: str) -> bool:
    """Whether a cause stands for INSTANCE_CAUSE_UNVERIFIED.

    A stored instance may have only the text, so the two texts must never change.
    """
    return cause in (UNCHECKED, UNCONFIRMED)


def zone_from_environment() -> str:
    """Return the zone in which this process runs; empty if it is unknown."""
    return unquote(os.environ.get("GOSSIP_ZONE", ""))
