"""Content-addressed file sharing, as in IPFS: nodes announce their blocks, and fetch others from the nearest provider.

    python blocks.py --node-id a --zone berlin FILE        # prints the peer address of a
    python blocks.py --node-id b --zone paris --join ADDRESS

Each node shares its files, and downloads those of all other nodes. A file is split into blocks, each named by its hash,
so a receiver can verify a block without trusting the sender. The names are IPFS content identifiers.
"""

import argparse
import asyncio
import hashlib
import json
import logging
import random
from base64 import b32encode
from collections import defaultdict
from collections.abc import Iterable
from contextlib import AsyncExitStack, suppress
from itertools import takewhile
from pathlib import Path

import grpc

from gossip_grpc import Config, Node
from gossip_grpc.ring import Ring

BLOCK_BYTES = 2**20
MAX_DOWNLOADS = 4
"""Blocks of a file that a node downloads concurrently."""
CALL_TIMEOUT = 10.0
"""Deadline in seconds for fetching a block."""


def name_of(block: bytes) -> str:
    """The content identifier of a block: version 1, raw bytes, SHA-256, in base32. It is a valid service name."""
    return "b" + b32encode(b"\x01\x55\x12\x20" + hashlib.sha256(block).digest()).decode().lower().rstrip("=")


class Blocks:
    """One node's blocks, stored in a folder, and access to the blocks of other nodes.

    Args:
        node: registers each block as a service. Its tag `blocks` is this program's address.
        folder: the directory for the blocks.
        providing: keeps the registrations open.
    """

    def __init__(self, node: Node, folder: Path, providing: AsyncExitStack) -> None:
        self.node = node
        self.folder = folder
        self.providing = providing
        self.address = node.config.tags["blocks"]
        self.bringing: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.channels: dict[str, grpc.aio.Channel] = {}

    async def share(self, path: Path) -> None:
        """Split a file into blocks, and announce it. The file's name is the hash of a block that lists the others."""
        with path.open("rb") as file:
            names = [await self.keep(block) for block in iter(lambda: file.read(BLOCK_BYTES), b"")]
        name = await self.keep("\n".join(names).encode())
        await self.node.kv.put(f"files/{name}", path.name)

    async def keep(self, block: bytes) -> str:
        """Store a block, and announce it for as long as this program runs."""
        name = name_of(block)
        (self.folder / name).write_bytes(block)
        await self.providing.enter_async_context(self.node.register(name, int(self.address.rpartition(":")[2])))
        return name

    async def get_file(self, name: str) -> None:
        """Get all blocks of a file."""
        names = (await self.get(name)).decode().split()
        random.shuffle(names)  # so that nodes begin with different ones
        few = asyncio.Semaphore(MAX_DOWNLOADS)

        async def get(name: str) -> None:
            async with few:
                await self.get(name)

        await asyncio.gather(*map(get, names))
        await self.node.counter.add(f"complete/{self.node.config.node_id}", 1)

    async def get(self, name: str) -> bytes:
        """Read a block locally, or fetch it from the nearest node that has it.

        If no node in this zone has it, one node fetches it from another zone for all of them. The hash ring selects
        that node, and its replacement if it fails.
        """
        if not (self.folder / name).exists():
            zone = self.node.config.zone
            sources = [str(instance) for instance in await self.node.resolve(name) if instance.zone == zone]
            if not sources:
                ring = Ring(member for member in await self.node.members() if member.zone == zone)
                sources = [member.tags["blocks"] for member in ring.owners(name)]
            await self.fetch(name, takewhile(self.address.__ne__, sources))
        return await self.bring(name)

    async def bring(self, name: str) -> bytes:
        """Read a block locally, or fetch it from any node that has it."""
        async with self.bringing[name]:  # concurrent requests share one download
            while not (self.folder / name).exists():
                if not await self.fetch(name, map(str, await self.node.resolve(name))):
                    await asyncio.sleep(0.1)
        return (self.folder / name).read_bytes()

    async def fetch(self, name: str, sources: Iterable[str]) -> bool:
        """Fetch a block from the first source whose data matches the hash. Returns whether any did."""
        for source in sources:
            channel = self.channels.setdefault(source, grpc.aio.insecure_channel(source))
            call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/blocks/bring")
            with suppress(grpc.aio.AioRpcError):
                block = await call(name.encode(), timeout=CALL_TIMEOUT)
                if name_of(block) == name:
                    await self.keep(block)
                    return True
        return False

    async def serve(self, server: grpc.aio.Server) -> None:
        """Send blocks to others, and count the bytes that were sent."""

        async def bring(name: bytes, _: object) -> bytes:
            block = await self.bring(name.decode()) if name.isalnum() else b""  # a name becomes a path
            await self.node.counter.add(f"sent/{self.node.config.node_id}", len(block))
            return block

        handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]]
        handlers = {"bring": grpc.unary_unary_rpc_method_handler(bring)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("blocks", handlers),))
        await server.start()


async def main(given: argparse.Namespace) -> None:
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    config = Config(
        node_id=given.node_id,
        zone=given.zone,
        peer_listen="127.0.0.1:0",
        client_listen="127.0.0.1:0",
        join=tuple(given.join),
        tags={"blocks": f"127.0.0.1:{port}"},
    )
    given.folder.mkdir()
    async with Node(config) as node, AsyncExitStack() as providing, asyncio.TaskGroup() as tasks:
        await node.wait_ready()
        blocks = Blocks(node, given.folder, providing)
        await blocks.serve(server)
        print(json.dumps({"peer": node.peer_address, "client": node.client_address}), flush=True)
        for path in given.files:
            await blocks.share(path)
        async for event in node.kv.watch("files/"):
            if event.entry is not None:
                tasks.create_task(blocks.get_file(event.key.removeprefix("files/")))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Shares files by the hash of their content.")
    parser.add_argument("--node-id", required=True)
    parser.add_argument("--zone", default="", help="nodes of one zone are near each other")
    parser.add_argument("--folder", type=Path, default="blocks", help="a new one, for the blocks")
    parser.add_argument("--join", action="append", default=[], help="the peer address of another node")
    parser.add_argument("files", type=Path, nargs="*", help="what to share")
    logging.basicConfig(level=logging.ERROR)  # otherwise nodes log suspicions and deaths
    asyncio.run(main(parser.parse_args()))
