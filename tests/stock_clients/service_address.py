"""One TCP address in front of several nodes, like a Kubernetes Service, but with routes that the test chooses."""

import asyncio
import contextlib
from collections import Counter

from tests.support.networks import CLIENT_PORT


class ServiceAddress:
    """Pass `forward` to `asyncio.start_server`."""

    def __init__(self, hosts):
        self.drops_responses = False
        self.connections = Counter()
        """Connections by client address, since the last `route`."""
        self._hosts = hosts
        self._route = ()

    def route(self, *names):
        """Send each client's next connections to these nodes in turn, and all later ones to the last."""
        self._route = names
        self.connections.clear()

    async def forward(self, from_client, to_client):
        client = to_client.get_extra_info("peername")[0]
        name = self._route[min(self.connections[client], len(self._route) - 1)]
        self.connections[client] += 1
        with contextlib.closing(to_client), contextlib.suppress(OSError):
            from_node, to_node = await asyncio.open_connection(self._hosts[name].address, CLIENT_PORT)
            await asyncio.gather(self._copy(from_client, to_node), self._copy(from_node, to_client, is_response=True))

    async def _copy(self, reader, writer, *, is_response=False):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65_536):
                if not (is_response and self.drops_responses):
                    writer.write(data)
                    await writer.drain()
