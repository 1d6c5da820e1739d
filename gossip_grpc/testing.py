"""An in-process cluster for application tests and experiments."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from gossip_grpc.config import Config
from gossip_grpc.embedding.blocking import BlockingNode

__all__ = ["cluster"]


@contextmanager
def cluster(count: int, **settings: Any) -> Iterator[list[BlockingNode]]:
    """Run a cluster of embedded nodes for the duration of a `with` block.

    The nodes are named n1, n2 and so on, use the `local` profile, and listen on free loopback ports. When the block
    starts, they all know each other and accept writes.

    ```python
    with cluster(3) as nodes, Client(nodes[0].client_address) as client:
        client.kv.put("greeting", "hello")
    ```

    Args:
        count: the number of nodes.
        **settings: arguments of `Config`, applied to every node.

    Yields:
        The running nodes, in the order of their names.

    Raises:
        ConfigError: a setting is invalid.
    """
    nodes: list[BlockingNode] = []
    with ExitStack() as running:
        for number in range(1, count + 1):
            own: dict[str, Any] = {
                "node_id": f"n{number}",
                "peer_listen": "127.0.0.1:0",
                "client_listen": "127.0.0.1:0",
                "join": tuple(node.peer_address for node in nodes[:1]),
                "profile": "local",
            }
            nodes.append(running.enter_context(BlockingNode(Config(**own | settings))))
        for node in nodes:
            node.wait_ready()
            with closing(node.watch()) as events:
                known = 0
                while known < count:
                    known += next(events).kind in ("snapshot", "alive")
        yield nodes
