"""One asynchronous interface to all four callers, so that a test of the API is written once."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from gossip_grpc import AsyncClient, BlockingNode, Client, Config, Node

CALLERS = (Client, AsyncClient, Node, BlockingNode)


class Facade:
    """Wraps a caller, or something that it returns. Every method is awaited; blocking ones run in a thread.

    Attributes:
        raw: the wrapped object.
    """

    def __init__(self, raw: Any, *, is_blocking: bool) -> None:
        self.raw = raw
        self.is_blocking = is_blocking

    def __getattr__(self, name: str) -> Any:
        return Facade(getattr(self.raw, name), is_blocking=self.is_blocking)

    async def __call__(self, *args: Any, **options: Any) -> Any:
        if self.is_blocking:
            result = await asyncio.to_thread(self.raw, *args, **options)
        elif inspect.isawaitable(result := self.raw(*args, **options)):
            result = await result
        return Facade(result, is_blocking=self.is_blocking) if hasattr(result, "close") else result

    async def __aenter__(self) -> Facade:
        await Facade(self.raw.__enter__ if self.is_blocking else self.raw.__aenter__, is_blocking=self.is_blocking)()
        return self

    async def __aexit__(self, *error: object) -> None:
        leave = self.raw.__exit__ if self.is_blocking else self.raw.__aexit__
        await Facade(leave, is_blocking=self.is_blocking)(*error)

    async def rest(self) -> list[Any]:
        """Iterate over a stream until it ends."""
        return await asyncio.to_thread(list, self.raw) if self.is_blocking else [item async for item in self.raw]

    def contents(self) -> Mapping[str, Any]:
        """A copy of a mirror."""
        return dict(self.raw.items())


@dataclass
class Running:
    """A caller, and the node that it uses or is."""

    api: Any
    node: Any

    @property
    def peer_address(self) -> str:
        return str(self.node.raw.peer_address)


@asynccontextmanager
async def running(kind: type, config: Config) -> AsyncIterator[Running]:
    """A ready node, used through one kind of caller."""
    async with AsyncExitStack() as stack:
        embedded = BlockingNode(config) if kind is BlockingNode else Node(config)
        api = node = await stack.enter_async_context(Facade(embedded, is_blocking=kind is BlockingNode))
        await node.wait_ready()
        if kind in (Client, AsyncClient):
            api = await stack.enter_async_context(Facade(kind(embedded.client_address), is_blocking=kind is Client))
        yield Running(api, node)
