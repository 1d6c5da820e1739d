"""The driver: whatever a peer responds, each call ends with an outcome and the node keeps running."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from gossip_grpc.core.messages import Call, GossipStats
from gossip_grpc.gen.gossip.v1 import common_pb2, peer_pb2
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.peers import channels, driver
from gossip_grpc.node.peers.channels import PUSH, Channels
from gossip_grpc.node.wire.links import PROTOCOL_VERSION
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.tasks import TaskSupervisor
from tests.node.peers.test_channels import relayed
from tests.support.ports import closed_port, free_ports
from tests.support.processes import DEADLINE
from tests.support.timing import outlast, shorten

HANG = b"hang"
JUNK = b"\xff\xff\xff\xff"
PEER = peer_pb2.Sender(
    cluster="default", protocol=PROTOCOL_VERSION, node_id="liar", generation=1, address="127.0.0.1:1"
)
LARGER = peer_pb2.Digest(
    origins=[peer_pb2.OriginDigest(origin=common_pb2.Origin(node_id="liar", generation=1), sequence=5)]
)
OTHERS = peer_pb2.Digest(
    origins=[peer_pb2.OriginDigest(origin=common_pb2.Origin(node_id="other", generation=1), sequence=5)]
)


def compared(**fields: Any) -> bytes:
    return peer_pb2.PullResponse(sender=PEER, digest=LARGER, **fields).SerializeToString()


def chunk(**fields: Any) -> bytes:
    return peer_pb2.PullResponse(sender=PEER, delta=peer_pb2.Delta(**fields)).SerializeToString()


HEADER = peer_pb2.DeltaHeader(snapshot=LARGER)

COMPARISONS = {
    "junk": [JUNK],
    "nothing": [],
    "no sender": [peer_pb2.PullResponse(agreed=True).SerializeToString()],
    "a broken digest": [
        peer_pb2.PullResponse(
            sender=PEER,
            digest=peer_pb2.Digest(origins=[peer_pb2.OriginDigest(origin=common_pb2.Origin(node_id="?"))]),
        ).SerializeToString()
    ],
}
FETCHES = {
    "junk": [JUNK],
    "nothing": [],
    "no header": [chunk(complete=True)],
    "no end": [chunk(header=HEADER)],
    "a base that is not ours": [chunk(header=peer_pb2.DeltaHeader(base=OTHERS, snapshot=LARGER), complete=True)],
    "a poisonous clock": [
        chunk(
            header=HEADER,
            origins=[common_pb2.Origin(node_id="liar", generation=1)],
            registers=[peer_pb2.RegisterRecord(sequence=1, clock=2**63, key="k", text="v")],
            complete=True,
        )
    ],
}


@pytest.mark.parametrize("name", COMPARISONS)
async def test_a_comparison_with_an_invalid_response_fails_and_the_next_one_runs(name: str) -> None:
    async with Liar(comparison=COMPARISONS[name]) as liar, joined(liar) as node:
        await liar.asked("comparison", times=3)
        assert node.engine.stats.rounds_failed >= 1
        assert not node.engine.ready


@pytest.mark.parametrize("name", FETCHES)
async def test_a_fetch_with_an_invalid_response_fails_and_the_next_one_runs(name: str) -> None:
    async with Liar(comparison=[compared()], fetch=FETCHES[name]) as liar, joined(liar) as node:
        await liar.asked("fetch", times=3)
        assert node.engine.stats.rounds_failed >= 1
        assert not node.engine.ready
        assert node.engine.store.registers.get("k") is None


async def test_an_internal_error_also_ends_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    agreeing = [peer_pb2.PullResponse(sender=PEER, agreed=True).SerializeToString()]
    async with Liar(comparison=agreeing) as liar, joined(liar) as node:

        def broken(call: Call, *_: object) -> None:
            raise ZeroDivisionError

        monkeypatch.setattr(node.engine, "on_pull_reply", broken)
        await liar.asked("comparison", times=3)
        assert node.engine.stats.rounds_failed >= 1


async def test_a_stalled_fetch_times_out() -> None:
    async with Liar(comparison=[compared()], fetch=[HANG]) as liar, joined(liar) as node:
        await liar.asked("fetch", times=2)
        assert node.engine.stats.rounds_failed >= 1


async def test_an_unused_address_is_not_redialled_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    made = Channels(GossipStats(), TaskSupervisor("test"))
    with pytest.raises(grpc.aio.AioRpcError):
        await made.call_unary(PUSH, closed_port(), b"", 20)
    await made.close_idle()
    kept = made._channels  # noqa: SLF001  gRPC dials in its own time
    assert kept, "it may still be called again"
    await outlast(monkeypatch, channels, "DISCONNECTED_IDLE_TIMEOUT")
    await made.close_idle()
    assert not kept


async def test_a_seed_that_routes_back_to_the_node_is_reconnected_until_it_reaches_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shorten(monkeypatch, driver, "HOUSEKEEPING_INTERVAL", 0.05)
    own, other = free_ports(2)
    async with asyncio.timeout(180), relayed(int(own.rpartition(":")[2])) as balancer:
        seeks = Config(
            node_id="a", peer_listen=own, client_listen="127.0.0.1:0", join=(balancer.address,), bootstrap_window=600
        )
        async with Node(seeks) as node, Node(Config(node_id="b", peer_listen=other, client_listen="127.0.0.1:0")):
            while balancer.connected < 3:  # noqa: ASYNC110  there is no event to wait for
                await asyncio.sleep(0.01)
            balancer.port = int(other.rpartition(":")[2])
            await node.wait_ready()


async def test_foreign_nodes_at_the_addresses_of_former_members_do_not_block_startup(tmp_path: Path) -> None:
    recycled, own = free_ports(2)
    ports: dict[str, Any] = {"client_listen": "127.0.0.1:0", "bootstrap_window": 0.5}
    first = Config(node_id="a", peer_listen=own, data_dir=str(tmp_path / "a"), **ports)
    async with asyncio.timeout(DEADLINE):
        async with Node(first) as a, Node(Config(node_id="b", peer_listen=recycled, join=(own,), **ports)) as b:
            await b.wait_ready()
            while "b" not in a.engine.store.members():
                await a.driver.calls.wait_for_call(1)
            await a.stop()  # before b leaves
        async with Node(Config(node_id="x", cluster="other", peer_listen=recycled, **ports)), Node(first) as a:
            await a.wait_ready()
            assert a.engine.stats.rounds_failed


class Liar:
    """A peer that answers pulls with scripted responses, and accepts every push."""

    def __init__(self, comparison: list[bytes], fetch: list[bytes] | None = None) -> None:
        self.answers = {"comparison": comparison, "fetch": fetch or []}
        self.counts = {"comparison": 0, "fetch": 0}
        self.address = ""
        self._changed = asyncio.Condition()
        self._server = grpc.aio.server(interceptors=[_Handlers({"Pull": self._pull})])

    async def asked(self, what: str, *, times: int) -> None:
        async with asyncio.timeout(180), self._changed:
            await self._changed.wait_for(lambda: self.counts[what] >= times)

    async def _pull(self, raw: bytes, context: Any) -> AsyncIterator[bytes]:
        request = peer_pb2.PullRequest.FromString(raw)
        what = "fetch" if request.HasField("digest") else "comparison"
        async with self._changed:
            self.counts[what] += 1
            self._changed.notify_all()
        for answer in self.answers[what]:
            if answer == HANG:
                await asyncio.Event().wait()
            yield answer

    async def __aenter__(self) -> Liar:
        port = self._server.add_insecure_port("127.0.0.1:0")
        self.address = f"127.0.0.1:{port}"
        await self._server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._server.stop(None)


class _Handlers(grpc.aio.ServerInterceptor):
    def __init__(self, streams: dict[str, Callable[[bytes, Any], AsyncIterator[bytes]]]) -> None:
        self._streams = streams

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        method: str = handler_call_details.method
        stream = self._streams.get(method.rpartition("/")[2])
        return grpc.unary_stream_rpc_method_handler(stream) if stream else None


def joined(liar: Liar) -> Node:
    return Node(
        Config(
            node_id="n1",
            peer_listen="127.0.0.1:0",
            client_listen="127.0.0.1:0",
            join=(liar.address,),
            gossip_interval=0.05,
        )
    )


async def test_the_engine_is_ticked_again_after_an_error_in_its_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    async with asyncio.timeout(DEADLINE), alone() as node:
        ticks = counted(monkeypatch, node, fails=(0, 1))
        while len(ticks) < 4:  # noqa: ASYNC110  there is no event to wait for
            await asyncio.sleep(0.01)
        assert node.background.failures["driving the engine"].count == 2


async def test_an_error_in_a_callback_stops_neither_the_timer_nor_the_input(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(driver, "HOUSEKEEPING_INTERVAL", 1e6)  # it is an input too
    async with asyncio.timeout(DEADLINE), alone() as node:
        node.driver.on_input = lambda: 1 / 0  # type: ignore[assignment]
        ticks = counted(monkeypatch, node)
        await node.set_tags({"rack": "7"})
        while len(ticks) < 4:  # noqa: ASYNC110  there is no event to wait for
            await asyncio.sleep(0.01)
        assert node.background.failures["driving the engine"].error.startswith("ZeroDivisionError in test_driver")


def alone() -> Node:
    listen = "127.0.0.1:0"
    return Node(Config(node_id="n1", peer_listen=listen, client_listen=listen, gossip_interval=0.05))


def counted(monkeypatch: pytest.MonkeyPatch, node: Node, fails: tuple[int, ...] = ()) -> list[float]:
    """Record the times of the engine's ticks, and make the given ticks fail."""
    tick, ticks = node.engine.tick, list[float]()

    def counting(now: float) -> None:
        ticks.append(now)
        if len(ticks) - 1 in fails:
            raise ZeroDivisionError
        tick(now)

    monkeypatch.setattr(node.engine, "tick", counting)
    return ticks
