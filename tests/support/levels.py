"""Makes a node of this release announce the feature level of another one."""

from gossip_grpc.node.embedding.node import Node


def announce_level(node: Node, level: int) -> None:
    """Announce a level until the node stops. It counts there at once, and at the others after a sync."""
    engine = node.engine
    engine.lifecycle.announce_member(engine.lifecycle.member._replace(level=level), engine.store.now)
