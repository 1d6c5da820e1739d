"""The interfaces through which clients and embedded nodes execute operations, and the loop over a listing's pages."""

from collections.abc import AsyncGenerator, Generator
from typing import Protocol

from gossip_grpc.client.calls import CancelToken, ClientCall, Listing, Stream


class CallRunner(Protocol):
    """Executes unary operations in the calling thread."""

    def run[T](self, call: ClientCall[T], /) -> T:
        """Execute one call."""


class AsyncCallRunner(Protocol):
    """Executes unary operations with asyncio."""

    async def run[T](self, call: ClientCall[T], /) -> T:
        """Execute one call."""


class StreamRunner(Protocol):
    """Executes streaming operations in the thread that reads them."""

    def stream[T](self, stream: Stream[T], /, *, ending: CancelToken | None = None) -> Generator[T]:
        """Execute one stream. Another thread can cancel it through `ending`."""


class AsyncStreamRunner(Protocol):
    """Executes streaming operations with asyncio."""

    def stream[T](self, stream: Stream[T], /) -> AsyncGenerator[T]:
        """Execute one stream."""


class Runner(CallRunner, StreamRunner, Protocol):
    """Executes unary and streaming calls."""


class AsyncRunner(AsyncCallRunner, AsyncStreamRunner, Protocol):
    """Executes unary and streaming calls with asyncio."""


def iter_pages[T](runner: CallRunner, listing: Listing[T]) -> Generator[list[T]]:
    """Fetch the pages of a listing, each when it is needed."""
    token = ""
    while True:
        items, token = runner.run(listing(token))
        yield items
        if not token:
            return


async def iter_pages_async[T](runner: AsyncCallRunner, listing: Listing[T]) -> AsyncGenerator[list[T]]:
    """The asyncio form of `iter_pages`."""
    token = ""
    while True:
        items, token = await runner.run(listing(token))
        yield items
        if not token:
            return
