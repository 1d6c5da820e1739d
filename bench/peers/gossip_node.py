"""A gossip-grpc node that follows the protocol in nodes.py."""

import asyncio
import sys

from gossip_grpc import Config, Node
from gossip_grpc.client import KeyValueEventKind, MemberStatus
from gossip_grpc.node.embedding.node import run_loop


async def _print_members(node: Node) -> None:
    async for event in node.watch():
        if event.member is not None and event.member.status in (MemberStatus.ALIVE, MemberStatus.DEAD):
            word = "up" if event.member.status is MemberStatus.ALIVE else "dead"
            print(word, event.member.node_id, flush=True)


async def _print_keys(node: Node) -> None:
    async for event in node.kv.watch():
        if event.kind in (KeyValueEventKind.SNAPSHOT, KeyValueEventKind.PUT):
            print("got", event.key, flush=True)


async def main(name: str, address: str, *seeds: str) -> None:
    config = Config(node_id=name, peer_listen=address, client_listen="127.0.0.1:0", join=seeds, log_level="error")
    async with Node(config) as node:
        printers = [asyncio.create_task(_print_members(node)), asyncio.create_task(_print_keys(node))]
        await node.wait_ready()
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            await node.kv.put(line.strip(), "v")
        for task in printers:
            task.cancel()


if __name__ == "__main__":
    run_loop(main(*sys.argv[1:]))
