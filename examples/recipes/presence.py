"""Shows who is online in a chat room.

Usage: python presence.py USER TTL_SECONDS
"""

import asyncio
import logging
import sys
from contextlib import suppress

from gossip_grpc import AsyncClient, GossipError

ROOM = "online/lobby"
log = logging.getLogger(__name__)


async def send_heartbeats(client: AsyncClient, user: str, ttl: float) -> None:
    while True:
        try:
            await client.set.add(ROOM, user, ttl=ttl)
        except GossipError as error:
            log.warning("heartbeat failed: %s", error)
        await asyncio.sleep(ttl / 3)


async def print_room(client: AsyncClient) -> None:
    online: set[str] = set()
    async for event in client.set.watch(ROOM):  # watches a prefix, so other keys can match too
        if event.kind == "reset":
            online.clear()  # a new snapshot follows
        elif event.key == ROOM and event.kind in ("snapshot", "added", "shown"):
            online.add(str(event.element))
        elif event.key == ROOM and event.kind in ("removed", "expired", "hidden"):
            online.discard(str(event.element))
        if event.kind not in ("reset", "snapshot"):
            print("online:", sorted(online), flush=True)


async def follow_room(client: AsyncClient) -> None:
    while True:  # a watch reconnects on its own, but raises an error if its first connection fails
        try:
            await print_room(client)
        except GossipError as error:
            log.warning("cannot watch the room: %s", error)
            await asyncio.sleep(1)


async def main(user: str, ttl: float) -> None:
    # Each heartbeat replaces the last, so leaving an isolated node matters more than reading earlier writes.
    async with AsyncClient.from_env(prefer_in_sync=True) as client:
        try:
            await asyncio.gather(send_heartbeats(client, user, ttl), follow_room(client))
        finally:
            with suppress(GossipError):
                await client.set.remove(ROOM, user)  # on Ctrl-C; after a crash the TTL removes the user


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], float(sys.argv[2])))
