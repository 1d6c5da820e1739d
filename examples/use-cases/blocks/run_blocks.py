"""Shows how a file reaches 10 nodes: its origin, which is far away, sends little more than one copy.

    python run_blocks.py            # a file of 100 MB; --quick takes a small one, and fewer nodes

Every node is a process of blocks.py. One of them is killed in the middle, and the origin at the end. A last node then
gets the file from the others. Exit code 1 if the origin has sent two copies.
"""

import argparse
import asyncio
import json
import os
import sys
import tempfile
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from pathlib import Path

from gossip_grpc import AsyncClient

BLOCKS = Path(__file__).parent / "blocks.py"
MB = 1_000_000


class Nodes:
    """The processes of the nodes, with their blocks in a folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[str, Process] = {}
        self.clients: dict[str, AsyncClient] = {}
        self.join: list[str] = []

    async def start(self, name: str, zone: str, *files: str) -> None:
        """Start a node that shares these files, and wait until it listens."""
        flags = ("--node-id", name, "--zone", zone, "--folder", str(self.folder / name), *self.join)
        process = await asyncio.create_subprocess_exec(sys.executable, str(BLOCKS), *flags, *files, stdout=PIPE)
        self.processes[name] = process
        addresses = json.loads(await process.stdout.readline())  # type: ignore[union-attr]  # it is a pipe
        self.join += ["--join", addresses["peer"]]
        self.clients[name] = AsyncClient(addresses["client"], timeout=60)

    async def know_each_other(self) -> None:
        """Wait until every node knows all others."""
        for client in self.clients.values():
            async with aclosing(client.watch()) as events:
                known: set[str] = set()
                async for event in events:
                    known |= {event.member.node_id} if event.member else set()
                    if known >= self.clients.keys():
                        break

    async def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        await process.wait()
        if name in self.clients:
            await self.clients.pop(name).close()


async def counted(client: AsyncClient, prefix: str) -> AsyncGenerator[str]:
    """Yield each node that has a counter under `prefix`, as the counters change."""
    async with aclosing(client.counter.watch(prefix)) as events:
        async for event in events:
            if event.counter is not None:
                yield event.counter.key.removeprefix(prefix)


async def complete(client: AsyncClient, names: Iterable[str]) -> None:
    """Wait until these nodes have the whole file."""
    missing = set(names)
    async with aclosing(counted(client, "complete/")) as found:
        async for name in found:
            missing.discard(name)
            if not missing:
                return


async def show(nodes: Nodes, size: int, count: int) -> bool:
    """Returns whether the origin has sent less than two copies."""
    begun = time.monotonic()

    def tell(text: str) -> None:
        print(f"{time.monotonic() - begun:5.1f} s  {text}", flush=True)

    await nodes.start("n0", "near")
    await asyncio.gather(*(nodes.start(f"n{number}", "near") for number in range(1, count + 1)))
    await nodes.know_each_other()
    file = nodes.folder / "file"
    file.write_bytes(os.urandom(size))
    await nodes.start("origin", "far", str(file))
    client = nodes.clients["origin"]
    tell(f"{count + 1} nodes in one zone get a file of {size / MB:g} MB from another zone")
    async with aclosing(counted(client, "sent/n")) as senders:
        killed = "n" + await anext(senders)
    await nodes.kill(killed)
    tell(f"{killed} is killed, which has begun to send blocks to others")
    await complete(client, nodes.processes.keys())
    copies = await client.counter.get("sent/origin") / size
    tell(f"the {count} others have the file; the origin has sent {copies:.2f} copies")
    await nodes.kill("origin")
    await nodes.start("late", "near")
    await complete(nodes.clients["late"], {"late"})
    tell("the origin is killed, and one more node has got the file from the others")
    return copies < 2


async def main(size: int, count: int) -> int:
    with tempfile.TemporaryDirectory(prefix="blocks-") as folder:
        nodes = Nodes(Path(folder))
        try:
            return 0 if await show(nodes, size, count) else 1
        finally:
            for name in list(nodes.processes):
                await nodes.kill(name)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Shows how a file reaches many nodes.")
    parser.add_argument("--quick", action="store_true", help="a file of 10 MB for 3 nodes")
    sys.exit(asyncio.run(main(*(10 * MB, 3) if parser.parse_args().quick else (100 * MB, 10))))
