"""Fills a page of a listing, and lets other tasks run meanwhile."""

import asyncio
from collections.abc import Callable, Iterator
from operator import methodcaller

from gossip_grpc.node.response_budget import require_room

PAGE_BYTES = 1 << 20
"""Maximum bytes of a page, unless a single item is larger."""

LIST_BATCH_SIZE = 500
"""Items that a listing reads before it yields to other tasks. Programs rely on such a page being a snapshot."""


async def fill_page[K, T](
    items: Callable[[K | None], Iterator[tuple[K, T]]],
    last: K | None,
    limit: int,
    size_of: Callable[[T], int] = methodcaller("ByteSize"),
) -> tuple[list[tuple[K, T]], K | None]:
    """Return a page of at least one item, bounded by `limit` and `PAGE_BYTES`, and the next item's key, if any.

    Other tasks run in between, and may write. An item that exists throughout appears exactly once, because items are
    read in order.
    """
    page: list[tuple[K, T]] = []
    size = 0
    while True:
        for number, item in enumerate(items(last), 1):
            size += size_of(item[1])
            if page and (len(page) == limit or size > PAGE_BYTES):
                return page, item[0]
            page.append(item)
            if number == LIST_BATCH_SIZE:
                break
        else:
            return page, None
        last = page[-1][0]
        require_room(min(size * limit // len(page), PAGE_BYTES))
        await asyncio.sleep(0)
