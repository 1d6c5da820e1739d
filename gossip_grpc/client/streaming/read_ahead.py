"""Reads a short stream independently of its consumer, because gRPC discards unread messages at the deadline."""

import asyncio
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing
from queue import Queue

from gossip_grpc.client.calls import CancelToken, Stream
from gossip_grpc.client.runners import AsyncStreamRunner, StreamRunner


def read_ahead[T](client: StreamRunner, stream: Stream[T]) -> Generator[T]:
    """Yield the items of a stream, which a thread buffers without a limit."""
    items: Queue[T | Exception | None] = Queue()
    ending = CancelToken()

    def fill_queue() -> None:
        try:
            for item in client.stream(stream, ending=ending):
                items.put(item)
        except Exception as error:  # noqa: BLE001  raised in the consumer
            items.put(error)
        finally:
            items.put(None)

    threading.Thread(target=fill_queue, name="gossip-grpc: read ahead", daemon=True).start()
    try:
        while (item := items.get()) is not None:
            if isinstance(item, Exception):
                raise item
            yield item
    finally:
        ending.cancel()


async def read_ahead_async[T](client: AsyncStreamRunner, stream: Stream[T]) -> AsyncGenerator[T]:
    """Yield the items of a stream, which a task buffers without a limit."""
    items: asyncio.Queue[T | None] = asyncio.Queue()

    async def fill_queue() -> None:
        try:
            async with aclosing(client.stream(stream)) as received:
                async for item in received:
                    items.put_nowait(item)
        finally:
            items.put_nowait(None)

    reader = asyncio.create_task(fill_queue())
    try:
        while (item := await items.get()) is not None:
            yield item
        await reader
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)
