"""Nodes with adjacent versions of the peer protocol form one cluster, and all others reject each other.

The later versions are fictional.
"""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

from gossip_grpc import Config, Node
from gossip_grpc.lab.sim.actions import Simulation
from gossip_grpc.lab.sim.schedule import parse
from gossip_grpc.node.peers.links import WriteFrames
from gossip_grpc.node.peers.protocol import PeerProtocol
from gossip_grpc.node.wire.links import PROTOCOL_VERSION, SUPPORTED_VERSIONS, Versions
from tests.support.processes import DEADLINE

NEXT = Versions(PROTOCOL_VERSION, PROTOCOL_VERSION + 1)
"""The versions of the next release, which still supports the previous version."""

AFTER = Versions(PROTOCOL_VERSION + 1, PROTOCOL_VERSION + 2)
"""The versions of the release after that."""

LATER = b"\x0a\x03\xa0\x06\x01"
"""A link message with an unknown kind of frame, which has only field 100."""


@pytest.fixture
def spoken(monkeypatch: pytest.MonkeyPatch) -> dict[str, Versions]:
    """The versions of each node, by node ID. Other nodes support the current versions."""
    by_name: dict[str, Versions] = {}
    known = property(lambda protocol: by_name.get(protocol.engine.store.origin.node_id, SUPPORTED_VERSIONS))
    monkeypatch.setattr(PeerProtocol, "supported_versions", known)
    return by_name


def config(name: str, *join: Node, **settings: Any) -> Config:
    seeds = tuple(node.peer_address for node in join)
    return Config(node_id=name, peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0", join=seeds, **settings)


async def test_nodes_of_adjacent_versions_form_one_cluster(spoken: dict[str, Versions]) -> None:
    for newest in (NEXT, AFTER):
        spoken |= {"a": spoken.get("b", SUPPORTED_VERSIONS), "b": newest}
        async with Node(config("a")) as a, Node(config("b", a)) as b, asyncio.timeout(DEADLINE):
            await b.wait_ready()
            for node, other in ((a, b), (b, a)):
                while not other.driver.streams.received["None"]:
                    for links in node.driver.protocol.links.open.values():
                        node.driver.streams.write(WriteFrames(links[-1], None, [LATER]))
                    await node.driver.calls.wait_for_call(0.1)
            await a.kv.put("from-a", "1")
            await b.kv.put("from-b", "2")
            for node in (a, b):
                while {entry.key async for entry in node.kv.list()} != {"from-a", "from-b"}:
                    await node.driver.calls.wait_for_call(0.1)
            assert a.engine.stats.refused == b.engine.stats.refused == 0


@pytest.mark.long
async def test_a_node_two_versions_ahead_is_rejected_and_reports_it(
    spoken: dict[str, Versions],
) -> None:
    spoken |= {"new": AFTER}
    why = (
        f"the sender speaks versions {PROTOCOL_VERSION + 1} to "
        f"{PROTOCOL_VERSION + 2} of the peer protocol, and the receiver "
        f"{SUPPORTED_VERSIONS}; upgrade the older node"
    )
    async with AsyncExitStack() as stack, asyncio.timeout(DEADLINE):
        old = await stack.enter_async_context(Node(config("old")))
        new = await stack.enter_async_context(Node(config("new", old, bootstrap_window=3, bootstrap_alone="on")))
        while new.engine.stats.rounds_failed < 20:  # four per second, so this outlasts the window
            await new.driver.calls.wait_for_call(1)
        status = await new.status()
        assert not status.ready
        assert (
            status.not_ready_reason == f"waits for its cluster: {old.peer_address} refuses it: sender.protocol: {why}"
        )


def test_the_only_seed_of_a_cluster_learns_from_its_callers_that_it_has_another_version(
    spoken: dict[str, Versions],
) -> None:
    """The only seed of a cluster has no peer to call when it restarts. The other nodes call it."""
    world = Simulation(parse("cluster 3 preload=10 bootstrap=10s\nat 1s crash n1\nat 2s restart n1\nend 120s"), 1)
    spoken |= {"n1": AFTER}
    host = world.hosts["n1"]
    host.seeds[:] = [host.address, "10.9.9.9:1"]
    world.run_until(100.0)
    assert host.engine is not None
    assert not host.engine.ready
    assert "refuses it: sender.protocol: the sender speaks version" in host.engine.lifecycle.describe_wait()
