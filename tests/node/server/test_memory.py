"""`status` accounts for the memory that a node allocates, and caches do not keep what is gone."""

import gc
import random
import sys
import tracemalloc

import pytest

from gossip_grpc import Node, Session
from gossip_grpc.client.sessions import MAX_UNMERGED_TOKENS, SessionState
from gossip_grpc.core.broadcast import TREE_TTL, Broadcast
from gossip_grpc.core.engine import Engine, EngineSettings
from gossip_grpc.core.messages import Call, PullReply
from gossip_grpc.core.model.records import Dot, Member, Origin
from tests.support.nodes import config, until
from tests.support.samples import register


@pytest.mark.long
async def test_the_parts_explain_the_memory_that_writes_allocate() -> None:
    async with Node(config()) as node, node.kv.mirror("flags/") as flags:
        await node.kv.put("flags/a", "first")
        before = (await node.status()).memory
        gc.collect()  # empties Python's free lists, whose reuse tracemalloc would not see
        tracemalloc.start()
        try:
            for number in range(500):
                await node.kv.put("flags/a", str(number))
                await node.counter.add("n", request_id=f"request-{number}")
            await until(lambda: flags["flags/a"] == "499")
            gc.collect()
            allocated, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        status = await node.status()
    growth = {part: size - before[part] for part, size in status.memory.items() if size != before[part]}
    assert growth.keys() == {"data", "watches", "broadcast"}
    assert sum(growth.values()) == pytest.approx(allocated, rel=0.35)
    assert bool(status.resident_bytes) == bool(status.memory["baseline"]) == (sys.platform == "linux")


def test_the_broadcast_trees_of_past_writers_are_freed() -> None:
    broadcast = Broadcast(lambda *_: False, interval=0.005, rng=random.Random(1))
    broadcast.on_link_up("b")
    sizes = []
    for number in range(100):
        broadcast.on_prune("b", [Dot(Origin(f"worker-{number}", 1), 1)], number * TREE_TTL / 10)
        sizes.append(broadcast.memory_bytes)
    assert sizes[0] < sizes[20] == sizes[-1]


def test_recent_writes_do_not_grow_with_past_neighbours() -> None:
    broadcast = Broadcast(lambda *_: False, interval=0.005, rng=random.Random(1))
    broadcast.announce_records([register("k", "v")], None, 0.0)
    tracemalloc.start()
    try:
        for number in range(2_000):
            broadcast.on_link_up(f"worker-{number}")
            broadcast.on_link_down(f"worker-{number}")
            broadcast.take_sends(1.0)
        snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/broadcast.py")])
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in snapshot.traces) < 20_000


def test_a_ready_node_does_not_remember_the_joining_peers_that_it_has_called() -> None:
    engine = Engine(Origin("a", 1), Member(0, "a:1"), EngineSettings(), random.Random(1), 0.0)
    engine.set_seeds(["b:1"], 0.0)
    engine.tick(5.0)
    call = next(effect for effect in engine.effects() if isinstance(effect, Call))
    engine.on_pull_reply(call, Origin("b", 0), "b:1", PullReply(joins=True, waits=True), 5.0)
    assert engine.ready
    assert not engine.lifecycle.joining._waiting  # noqa: SLF001  only a joining node acts on it


def test_a_client_that_only_adopts_sessions_does_not_keep_them_all() -> None:
    state, first = SessionState(None, on=True), Session(clock=10**9)
    references = sys.getrefcount(first)
    state.add_token(first)
    for clock in range(MAX_UNMERGED_TOKENS):
        state.add_token(Session(clock=clock))
    remaining = sys.getrefcount(first)
    assert (remaining, state.session.clock) == (references, 10**9)
