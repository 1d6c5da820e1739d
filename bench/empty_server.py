"""The least that a replicated store on grpc.aio must do: `python -m bench.empty_server ADDRESS [FILE]`.

With a file it is the leader, and responds to each call with a constant. A write first waits for an fdatasync, which
concurrent writes share, and is then relayed. Without a file it follows the leader, and only reads those messages.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio

from gossip_grpc.node.embedding.node import run_loop

PAYLOAD = bytes(150)
RELAY_INTERVAL = 0.005
"""Seconds between two messages to a follower under load, as between those of a node."""

OPTIONS = (("grpc.http2.bdp_probe", 0), ("grpc.enable_http_proxy", 0))


class Leader(grpc.GenericRpcHandler):
    """Serves `Get` and `Follow` of any service. All other methods are writes."""

    def __init__(self, path: str) -> None:
        self._file = os.open(path, os.O_CREAT | os.O_WRONLY)
        self._unsynced: asyncio.Queue[asyncio.Future[None]] = asyncio.Queue()
        self._followers: list[asyncio.Event] = []
        self._handlers: dict[str, Any] = {
            "Get": grpc.unary_unary_rpc_method_handler(self._read),
            "Follow": grpc.unary_stream_rpc_method_handler(self._relay),
        }
        self._write_handler: Any = grpc.unary_unary_rpc_method_handler(self._write)

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        return self._handlers.get(handler_call_details.method.rpartition("/")[2], self._write_handler)

    async def _read(self, _request: bytes, _context: object) -> bytes:
        return PAYLOAD

    async def _write(self, _request: bytes, _context: object) -> bytes:
        synced = asyncio.get_running_loop().create_future()
        self._unsynced.put_nowait(synced)
        await synced
        return PAYLOAD

    async def _relay(self, _request: bytes, _context: object) -> AsyncIterator[bytes]:
        self._followers.append(has_writes := asyncio.Event())
        while await has_writes.wait():
            has_writes.clear()
            yield PAYLOAD
            await asyncio.sleep(RELAY_INTERVAL)

    async def commit_writes(self) -> None:
        while True:
            writes = [await self._unsynced.get()]
            writes += [self._unsynced.get_nowait() for _ in range(self._unsynced.qsize())]
            await asyncio.get_running_loop().run_in_executor(None, self._sync_file)
            for write in writes:
                write.set_result(None)
            for has_writes in self._followers:
                has_writes.set()

    def _sync_file(self) -> None:
        os.pwrite(self._file, PAYLOAD, 0)
        os.fdatasync(self._file)


async def lead(address: str, path: str) -> None:
    leader = Leader(path)
    server = grpc.aio.server(handlers=[leader], options=OPTIONS)
    server.add_insecure_port(address)
    await server.start()
    await leader.commit_writes()


async def follow(address: str) -> None:
    async with grpc.aio.insecure_channel(address, OPTIONS) as channel:
        call: Any = channel.unary_stream("/Empty/Follow")
        messages = call(b"", wait_for_ready=True)
        while await messages.read():
            pass


if __name__ == "__main__":
    run_loop(lead(*sys.argv[1:]) if sys.argv[2:] else follow(sys.argv[1]))
