"""Keeps a voter's promise for `strict_conditions` in an optional row of the table `meta`, which older releases ignore.

The row also has the running time of its commit. If an older release has run since, the promise is outdated.
"""

from __future__ import annotations

import json

from gossip_grpc.core.model.promise import Promise, SiteVoters
from gossip_grpc.core.model.records import Origin
from gossip_grpc.storage.schema import Head


def encode_promise(promise: Promise, running_milliseconds: int) -> str:
    """Return the value of `Head.promise` for a commit."""
    return "" if promise == Promise() else json.dumps([running_milliseconds, *promise], separators=(",", ":"))


def decode_promise(head: Head) -> Promise:
    """Return the stored promise; an empty one if it comes from a backup, or if an older release has run since.

    Raises:
        ValueError: the row is damaged.
    """
    if not head.promise or head.restored:
        return Promise()
    try:
        running_milliseconds, holder, floor, ceiling, (clock, *sets) = json.loads(head.promise)
        current, former = (tuple(Origin(*origin) for origin in origins) for origins in sets)
        promise = Promise(holder and Origin(*holder), floor, ceiling, SiteVoters(clock, current, former))
    except (ValueError, TypeError):
        raise ValueError(f"meta.promise is {head.promise[:100]!r}") from None
    return promise if running_milliseconds == head.running_milliseconds else Promise()
