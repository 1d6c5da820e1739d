"""Conventions about service instances that nodes, clients and commands share."""

import math
import os
import re
from collections.abc import Iterable

from gossip_grpc.common.parsing import unquote

REREGISTRATION_PERIOD = 10.0
"""Seconds that running instances have to register again after a restart of the nodes. Until then, an instance that a
node does not list may still run."""

UNCHECKED = "not checked yet"
"""Why an instance with a check is unhealthy before its first check."""

UNCONFIRMED = "not registered again since its node restarted"
"""Why an instance without a check is unhealthy if its node may have been down for longer than its TTL or wait."""

DEFAULT_WEIGHT, MAX_WEIGHT = 100, 100_000
"""A weight is a percentage of the usual one, so that a canary needs no change to the other instances."""

SERVICE_NAME_RULE = "1 to 255 letters, digits and _.:- that start with none of .:-"

_SERVICE_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,254}")


def is_service_name(name: str) -> bool:
    """Whether an instance can be registered under a name. Names that differ only in case mean the same service."""
    return _SERVICE_NAME.fullmatch(name) is not None


def is_plain_tag(tag: str) -> bool:
    """Whether a tag is one short word, without separators or quotes."""
    return re.fullmatch(r"(?!-)[A-Za-z0-9._:/@+=-]{1,128}", tag) is not None


def is_ip_text(address: str) -> bool:
    """Whether the valid address of an instance is an IP address. The last label of a host name is never a number."""
    return ":" in address or address.rpartition(".")[2].isdecimal()


def find_weight_unit(weights: Iterable[int]) -> int:
    """Return the divisor that keeps the ratios of a service's weights exact, for a protocol whose default is 1."""
    return math.gcd(DEFAULT_WEIGHT, *weights)


def weigh_lot(lot: int, weight: int) -> float:
    """Return the sort key for a random number of 64 bits, so that an instance comes first in proportion to its weight.

    The keys are exponentially distributed (Efraimidis and Spirakis, "Weighted random sampling with a reservoir").
    """
    return -math.log((lot + 1) / 2**64) / weight


def is_unverified_text(cause: str) -> bool:
    """Whether a cause stands for INSTANCE_CAUSE_UNVERIFIED.

    A stored instance may have only the text, so the two texts must never change.
    """
    return cause in (UNCHECKED, UNCONFIRMED)


def zone_from_environment() -> str:
    """Return the zone in which this process runs; empty if it is unknown."""
    return unquote(os.environ.get("GOSSIP_ZONE", ""))
