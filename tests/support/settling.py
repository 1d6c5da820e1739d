"""The one definition of a settled cluster, for which every cluster fixture waits."""

import asyncio
from collections.abc import Sequence

from gossip_grpc.client import Status

SETTLE_TIMEOUT = 180.0


def is_settled(statuses: Sequence[Status]) -> bool:
    """Whether the nodes are ready, see each other alive, have each finished a round, and have the same data."""
    count = len(statuses)
    has_joined = all(one.ready and one.members_alive >= count for one in statuses)
    has_gossiped = count == 1 or all(one.last_round_peer for one in statuses)
    return has_joined and has_gossiped and len({(one.fingerprint, one.coverage_hash) for one in statuses}) == 1


async def wait_until_settled(*nodes) -> None:
    """Wait for embedded nodes, or for the nodes of asynchronous clients."""
    async with asyncio.timeout(SETTLE_TIMEOUT):
        while not is_settled(await asyncio.gather(*(node.status(timeout=SETTLE_TIMEOUT) for node in nodes))):  # noqa: ASYNC110
            await asyncio.sleep(0.05)  # there is no event to wait for
