"""Chooses the node that `backup` reads from, so that a node without the cluster's data replaces no good backup."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from enum import IntEnum
from typing import TYPE_CHECKING

from gossip_grpc.cli.base import EXIT_UNAVAILABLE, SharedOptions, fail, warn
from gossip_grpc.errors import GossipError

if TYPE_CHECKING:
    from gossip_grpc.client import Client, Status


class _Freshness(IntEnum):
    """How much of the cluster's data a node has, from the least to the most."""

    NEVER_SYNCED = 0
    AS_OF_LAST_RUN = 1
    PARTITIONED = 2
    CURRENT = 3


def _rate_freshness(status: Status) -> _Freshness:
    if status.sync is None or not status.sync.problem:
        return _Freshness.CURRENT
    if status.sync.has_synced:
        return _Freshness.PARTITIONED
    # `has_synced` covers only this run. A node that restarts at an offline site has traces of its peers on its disk.
    has_peer_writes = status.coverage_omitted or any(origin.node_id != status.node_id for origin in status.coverage)
    has_been_member = status.generation and (has_peer_writes or status.members > 1 or status.absent_members)
    return _Freshness.AS_OF_LAST_RUN if has_been_member else _Freshness.NEVER_SYNCED


@contextmanager
def connect_to_source(settings: SharedOptions, *, may_replace: bool, allow_unsynced: bool) -> Iterator[Client]:
    """Yield a client of the most current node among the addresses. Exit if its backup would be a loss.

    Args:
        may_replace: whether the backup may take the place of an earlier one.
        allow_unsynced: whether even a node that has never synced may replace a backup.
    """
    with ExitStack() as stack:
        client = stack.enter_context(settings.client())
        status = client.status()
        for address in [other for other in client.addresses if other != client.address]:
            if _rate_freshness(status) is _Freshness.CURRENT:
                break
            candidate = stack.enter_context(replace(settings, address=(address,)).client())
            with suppress(GossipError):
                if _rate_freshness(found := candidate.status()) > _rate_freshness(status):
                    client, status = candidate, found
        problem = f"node {status.node_id} {status.sync.problem}" if status.sync and status.sync.problem else ""
        if _rate_freshness(status) is _Freshness.NEVER_SYNCED:
            has_own_data = status.generation and status.records
            if not has_own_data or (may_replace and not allow_unsynced):
                advice = ", or pass --allow-unsynced to save only this node's own writes" if has_own_data else ""
                fail(f"{problem}, so no backup was written. Use another node{advice}", code=EXIT_UNAVAILABLE)
            warn(f"{problem}, so the backup has only this node's own writes")
        elif problem:
            warn(f"{problem}, so the backup may lack recent writes of other nodes")
        yield client
