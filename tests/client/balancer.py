"""One address for several nodes, like a Kubernetes Service or a TCP proxy."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

from gossip_grpc import Node
from tests.support.ports import stop_listening


class Balancer:
    """Passes each new connection to the next node.

    Attributes:
        nodes: the nodes that get new connections.
        frozen: the nodes whose traffic is dropped, as if they hung.
        delay: seconds before a new connection is passed on.
        is_open: new connections wait while this is clear.
        connections: the number of connections so far.
        open_connections: the tasks of those that are still open.
    """

    def __init__(self, nodes: list[Node]) -> None:
        self.nodes = nodes
        self.frozen: set[Node] = set()
        self.address = ""
        self.delay = 0.0
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.connections = 0
        self.open_connections: set[asyncio.Task[None]] = set()

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._relay(self.nodes[self.connections % len(self.nodes)], reader, writer))
        self.connections += 1
        self.open_connections.add(task)
        task.add_done_callback(self.open_connections.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _relay(self, node: Node, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(self.delay)
        await self.is_open.wait()
        with suppress(OSError):
            from_node, to_node = await asyncio.open_connection(*node.client_address.split(":"))
            with closing(to_node):
                await asyncio.gather(self._copy(node, reader, to_node), self._copy(node, from_node, writer))

    async def _copy(self, node: Node, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with suppress(OSError), closing(sink):
            while data := await source.read(1 << 16):
                if node not in self.frozen:
                    sink.write(data)


@asynccontextmanager
async def balance(*nodes: Node) -> AsyncIterator[Balancer]:
    balancer = Balancer(list(nodes))
    server = await asyncio.start_server(balancer.accept, "127.0.0.1", 0)
    balancer.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield balancer
    finally:
        await stop_listening(server)
        for task in balancer.open_connections:
            task.cancel()
        await asyncio.gather(*balancer.open_connections, return_exceptions=True)
