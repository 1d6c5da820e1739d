"""Saves the writes of a node whose process or event loop ends without a graceful leave.

It needs none of the node's background tasks, because `asyncio.run` cancels them all at once.
"""

import asyncio
import random
from contextlib import suppress

from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import PushRequest
from gossip_grpc.core.node.leaving import LEAVE_FANOUT, LEAVE_RETRY_INTERVAL
from gossip_grpc.errors import ProtocolError
from gossip_grpc.node.peers.driver import Driver


async def save_last_writes(driver: Driver, seconds: float, *, has_disk: bool) -> bool:
    """Write the buffered increments, and send all writes to a peer. Returns whether the disk or a peer has them."""
    engine, is_on_disk = driver.engine, False
    driver.step(engine.hits.close)
    with suppress(TimeoutError, ProtocolError):
        async with asyncio.timeout(seconds):
            await driver.disk.wait_own_writes_durable()
            is_on_disk = has_disk
            while names := engine.view.membership.directory.reachable_peers():
                peers = [
                    engine.view.membership.directory.peer(name)
                    for name in random.sample(names, min(len(names), LEAVE_FANOUT))
                ]
                if await _update_any_peer(driver, peers):
                    return True
                await asyncio.sleep(LEAVE_RETRY_INTERVAL)
    return is_on_disk


async def _update_any_peer(driver: Driver, peers: list[Peer]) -> bool:
    # unsupervised: awaited below
    tasks = [asyncio.create_task(_update_peer(driver, peer)) for peer in peers]
    try:
        for update in asyncio.as_completed(tasks):
            if await update:
                return True
        return False
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def _update_peer(driver: Driver, peer: Peer) -> bool:
    store, sent = driver.engine.store, driver.engine.digest()[0].coverage
    reply = await driver.calls.run_push(peer, PushRequest(digest_hash=driver.engine.digest_hash()))
    if reply is None or reply.forgotten or reply.joins:
        return False
    if (theirs := reply.digest) is None:
        if reply.agreed:
            driver.engine.confirmations.record_coverage(peer.node_id or "", sent)
        return reply.agreed
    driver.engine.confirmations.record_coverage(peer.node_id or "", theirs.coverage)
    if theirs.coverage.includes(store.coverage, [store.origin]):
        return True
    return await driver.calls.run_push(peer, PushRequest(delta=store.delta(theirs))) is not None
