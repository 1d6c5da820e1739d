"""`pytest --slow-gossip`: delays replication, so that tests which do not wait for it fail."""

import asyncio
import runpy

from gossip_grpc.core.messages import Records
from gossip_grpc.node.peers.calls import PeerCalls
from gossip_grpc.node.peers.links import WriteFrames
from gossip_grpc.node.peers.protocol import Exchange, ProbeExchange
from gossip_grpc.node.peers.streams import LinkStreams

DELAY = 1.0


def slow_down() -> None:
    """Delay records on links and in anti-entropy for all nodes in this process. Joining is not delayed."""
    send, call = LinkStreams.write, PeerCalls._run_exchange  # noqa: SLF001  no setting delays calls

    def send_late(self: LinkStreams, write: WriteFrames) -> None:
        if isinstance(write.message, Records):
            asyncio.get_running_loop().call_later(DELAY, send, self, write)
        else:
            send(self, write)

    async def call_late(self: PeerCalls, exchange: Exchange) -> None:
        if self._engine.ready and not isinstance(exchange, ProbeExchange):
            await asyncio.sleep(DELAY)
        await call(self, exchange)

    LinkStreams.write, PeerCalls._run_exchange = send_late, call_late  # type: ignore[method-assign]  # noqa: SLF001


if __name__ == "__main__":
    slow_down()
    runpy.run_module("gossip_grpc", run_name="__main__")
