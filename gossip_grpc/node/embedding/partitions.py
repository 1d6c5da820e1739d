"""Cuts embedded nodes off from each other, for `gossip_grpc.testing`. Their client ports are not affected."""

import asyncio
from collections.abc import Collection

from gossip_grpc.node.embedding.blocking import BlockingNode

POLL_INTERVAL = 0.01
"""Seconds between checks whether the old links have closed."""


def redirect_peers(node: BlockingNode, others: Collection[BlockingNode], dead_end: str) -> None:
    """Make a node dial `dead_end` in place of some peers, and close its connections. With no peers, undo that."""
    driver = node._node.driver  # noqa: SLF001  not public
    addresses = dict.fromkeys((other.peer_address for other in others), dead_end)

    async def redirect() -> None:
        driver.redirect_peers(addresses)

    node._run_in_loop(redirect())  # noqa: SLF001  not public


def wait_for_closed_links(node: BlockingNode, others: Collection[BlockingNode]) -> None:
    """Wait until a node has no link to some peers, so that no further write reaches them."""
    driver, names = node._node.driver, {other.config.node_id for other in others}  # noqa: SLF001  not public

    async def wait() -> None:
        while not names.isdisjoint(driver.protocol.links.open):  # noqa: ASYNC110  there is no event for this
            await asyncio.sleep(POLL_INTERVAL)

    node._run_in_loop(wait())  # noqa: SLF001  not public
