"""Three voters make conditional writes, and are killed together during a hold and a maintenance."""

import asyncio
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

import grpc

from gossip_grpc.gen.gossip.v1 import lock_pb2, lock_pb2_grpc
from tests.compatibility.stored import read_site
from tests.compatibility.stored.recorders import RUNNING, copy_directory
from tests.support.processes import DEADLINE, NodeProcess, settle


async def record_voters(folder: Path) -> dict[str, Any]:
    """Write the directories `a`, `b` and `c`, and return what a client read."""
    nodes: list[NodeProcess] = []
    try:
        for name in "abc":
            flags = ("--node-id", name, "--cluster", "compat", "--data-dir", str(folder / RUNNING / name))
            seeds = [f"--join={node.peer_address}" for node in nodes]
            nodes.append(await NodeProcess.start(*flags, "--initial-voters", "a,b,c", *seeds))
        await settle(nodes)
        for number, node in enumerate(nodes):
            async with node.client() as client:
                await client.kv.update("orders", lambda orders: [*orders, len(orders)], default=[], timeout=DEADLINE)
                async with client.lock("released") as hold:
                    await client.kv.apply(hold=hold, put={f"reports/{number}": "done"})
        async with nodes[0].client() as client:
            await client.start_maintenance("web", 8080, address="192.0.2.1", reason="new disk")
            await client.start_maintenance(node_id="c", reason="new kernel")
            await _abandon_hold(nodes[0].client_address)
            await client.kv.create("last", "write")  # the voters' promises have the last write, and would bring it back
            await settle(nodes)
            held = {"at": time.time(), "released_token": hold.token, "site": await read_site(client)}
            held["hold"] = asdict(await client.get_lock("held"))
        for node in nodes:
            node.kill()
        for name, node in zip("abc", nodes, strict=True):
            await node.wait()
            copy_directory(folder / RUNNING / name, folder / name)
    finally:
        await asyncio.gather(*(node.close() for node in nodes))
    return held


async def _abandon_hold(address: str) -> None:
    """Take a lock with the stub, because a client would release it."""
    async with grpc.aio.insecure_channel(address) as channel:
        request = lock_pb2.LockServiceLockRequest(name="held", holder="crashed", value="leader-1", ttl={"seconds": 15})
        await lock_pb2_grpc.LockServiceStub(channel).Lock(request, timeout=DEADLINE)
