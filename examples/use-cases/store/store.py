"""A small sharded store in the style of Cassandra and DynamoDB: any node coordinates any request.

    python store.py --node-id a
    python store.py --node-id b --join ADDRESS     # the peer address that a printed

Each key has three replicas. A write succeeds once three nodes have it: the owners, or substitutes that keep it for
owners that are down (hinted handoff). A read queries the two healthiest owners, and the newest response wins.
"""

import argparse
import asyncio
import json
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Any

import grpc

from gossip_grpc import Config, Node, UnavailableError
from gossip_grpc.client import Member, MemberStatus
from gossip_grpc.ring import Ring

COPIES = 3
CALL_TIMEOUT = 1.0
"""Deadline in seconds for a call to another node."""

Entry = list[Any]
"""The write's time, its node, and the value. The greatest entry of a key wins."""


class Store:
    """One node of the store.

    Attributes:
        data: the entries that this node holds.
        lacking: for each key that must be handed off, the owners that may lack it.
        members: the members on the ring, each with its generation.
    """

    def __init__(self, node: Node, ring: Ring) -> None:
        self.node = node
        self.ring = ring
        self.data: dict[str, Entry] = {}
        self.lacking: dict[str, set[str]] = {}
        self.members: set[tuple[str, int]] = set()
        self.channels: dict[str, grpc.aio.Channel] = {}

    # Client requests, which any node serves

    async def put(self, key: str, value: str) -> None:
        """Write to the owners. If one is down, the next member in the key's order keeps the entry for it."""
        entry = [time.time_ns(), self.node.config.node_id, value]
        candidates = [member for member in self.order(key) if member.status is MemberStatus.ALIVE]
        copies = 0
        while copies < COPIES:
            if not candidates:
                raise UnavailableError(f"there are only {copies} copies of {key}")
            asked, candidates = candidates[: COPIES - copies], candidates[COPIES - copies :]
            copies += sum(answer is not None for answer in await self.ask_all(asked, "keep", {key: entry}))

    async def get(self, key: str) -> str | None:
        """Read from the two owners with the lowest phi, and from further nodes until two have the key."""
        doubts = {
            member.node_id: (member.status is not MemberStatus.ALIVE, member.phi or 0.0)
            for member in await self.node.members()
        }
        order = self.order(key)
        order[:COPIES] = sorted(order[:COPIES], key=lambda member: doubts.get(member.node_id, (True, 0.0)))
        answers: list[Entry | None] = []
        found: list[Entry] = []
        while len(found) < 2 and order:
            asked, order = order[: 2 - len(found)], order[2 - len(found) :]
            answers += await self.ask_all(asked, "look", key)
            found = [entry for entry in answers if entry]
        if not found and None in answers:
            raise UnavailableError(f"some of those that may have {key} do not answer")
        return str(max(found)[-1]) if found else None

    # Requests between nodes

    async def keep(self, entries: dict[str, Entry]) -> list[str]:
        """Store entries, and return the keys that this node owns. The others are handed off later."""
        for key, entry in entries.items():
            if entry > self.data.get(key, []):
                self.data[key] = entry
                if not self.owns(key):
                    self.lacking[key] = self.others(key)
        return list(filter(self.owns, entries))

    async def look(self, key: str) -> Entry:
        """The entry of a key; empty if it is not here."""
        return self.data.get(key, [])

    async def report(self) -> dict[str, Any]:
        """The number of members, of local keys, and of keys that await handoff to each owner."""
        waiting = Counter(name for names in self.lacking.values() for name in names)
        return {"members": len(self.members), "keys": len(self.data), "waiting": waiting}

    # Handoff

    async def hand_on(self) -> None:
        """Send entries to owners that may lack them: new owners, and those that were down."""
        while True:
            members = {(member.node_id, member.generation) for member in self.ring.members}
            if members != self.members:  # a member joined, restarted empty, or was removed
                self.members = members
                self.lacking = {key: self.others(key) for key in self.data}
            for member in self.ring.members:
                found = (key for key, names in self.lacking.items() if member.node_id in names)
                entries = {key: self.data[key] for key in islice(found, 1000)}
                if entries and member.status is MemberStatus.ALIVE:
                    for key in await self.ask(member, "keep", entries) or []:
                        if self.data[key] == entries[key] and key in self.lacking:
                            self.lacking[key].discard(member.node_id)
            for key in [key for key, names in self.lacking.items() if not names]:
                del self.lacking[key]
                if not self.owns(key):
                    del self.data[key]
            await asyncio.sleep(0.1)

    def order(self, key: str) -> list[Member]:
        """All members in the key's preference order: its owners first, then the owners from before recent joins."""
        return self.ring.owners(key, len(self.ring.members))

    def owns(self, key: str) -> bool:
        return self.node.config.node_id in (member.node_id for member in self.ring.owners(key, COPIES))

    def others(self, key: str) -> set[str]:
        return {member.node_id for member in self.ring.owners(key, COPIES)} - {self.node.config.node_id}

    # The network

    async def ask(self, member: Member, method: str, argument: object) -> Any:
        """Call a node. Returns None if the call fails."""
        if member.node_id == self.node.config.node_id:
            return await getattr(self, method)(argument)
        address = member.tags["store"]
        channel = self.channels.setdefault(address, grpc.aio.insecure_channel(address))
        call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/store/{method}")
        try:
            return json.loads(await call(json.dumps([argument]).encode(), timeout=CALL_TIMEOUT))
        except grpc.aio.AioRpcError:
            return None

    async def ask_all(self, members: list[Member], method: str, argument: object) -> list[Any]:
        return await asyncio.gather(*(self.ask(member, method, argument) for member in members))

    async def serve(self, server: grpc.aio.Server) -> None:
        """Serve clients and other nodes. Arguments and results are JSON."""

        def handler(method: Callable[..., Awaitable[Any]]) -> grpc.RpcMethodHandler[bytes, bytes]:
            async def answer(request: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
                try:
                    return json.dumps(await method(*json.loads(request))).encode()
                except UnavailableError as error:
                    await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))

            return grpc.unary_unary_rpc_method_handler(answer)

        methods = (self.put, self.get, self.keep, self.look, self.report)
        handlers = {method.__name__: handler(method) for method in methods}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("store", handlers),))
        await server.start()


async def main(node_id: str, join: list[str], grace: float) -> None:
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    config = Config(
        node_id=node_id,
        peer_listen="127.0.0.1:0",
        client_listen="127.0.0.1:0",
        join=tuple(join),
        profile="local",
        tags={"store": f"127.0.0.1:{port}"},
    )
    async with Node(config) as node:
        await node.wait_ready()
        store = Store(node, Ring(grace=grace))
        await store.serve(server)
        addresses = {"store": f"127.0.0.1:{port}", "peer": node.peer_address, "client": node.client_address}
        print(json.dumps(addresses), flush=True)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(store.hand_on())
            async for event in node.watch():
                store.ring.apply(event)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="One node of a partitioned store.")
    parser.add_argument("--node-id", required=True)
    parser.add_argument("--join", action="append", default=[], help="the peer address of another node")
    parser.add_argument("--grace", type=float, default=30.0, help="seconds for which a dead node keeps its share")
    given = parser.parse_args()
    logging.basicConfig(level=logging.ERROR)  # otherwise nodes log suspicions and deaths
    asyncio.run(main(given.node_id, given.join, given.grace))
