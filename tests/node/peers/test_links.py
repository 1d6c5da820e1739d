"""Links between two nodes over real gRPC, with fake engines that only record their inputs."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import grpc.aio
import pytest

from gossip_grpc import Node
from gossip_grpc.core.members.membership import Peer
from gossip_grpc.core.messages import Effect, GossipStats, Have, Heartbeat, LinkEnd, Message, Prune, Records
from gossip_grpc.core.model.loop_lag import LoopLagDetector
from gossip_grpc.core.model.records import Dot, Origin
from gossip_grpc.core.model.timeouts import PeerTimeouts
from gossip_grpc.core.replica.store import Store
from gossip_grpc.core.settings import EngineSettings
from gossip_grpc.errors import Reason, RemoteError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.peers import streams
from gossip_grpc.node.peers.driver import Driver
from gossip_grpc.node.peers.links import WriteFrames
from gossip_grpc.node.peers.streams import SendQueue
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.servicers.peers import PeerServicer
from gossip_grpc.node.server.transport.handlers import Handlers
from gossip_grpc.node.server.transport.listeners import PEER_SERVICE
from gossip_grpc.node.wire import links as wire
from gossip_grpc.process.runtime.tasks import TaskSupervisor
from tests.node.peers.test_channels import relayed
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.samples import A, register


class Neighbour:
    """A node that only has links. Its engine's inputs are recorded in `told`."""

    def __init__(self, name: str, cluster: str = "default") -> None:
        self.name = name
        self.address = ""
        self.told: list[Any] = []
        self.poison: Message | None = None
        self.stats = GossipStats()
        self.loop_lag = LoopLagDetector()
        self.view, self.record_loop_lag = self, self.loop_lag.record_lag
        self.settings = EngineSettings()
        self.sites = SimpleNamespace(record_traffic=lambda *_, **__: None)
        self.failure_detection = SimpleNamespace(next_heartbeat=0.0)
        self.set_wall_offset = lambda _: None
        self.store = Store(Origin(name, 1))
        directory = SimpleNamespace(own_address="", unreached_seeds=list)
        self.membership = SimpleNamespace(directory=directory, is_remote=lambda _: False)
        self.ready = True
        self.sync_state = None
        self.cluster = cluster
        self.driver: Driver
        self.server: grpc.aio.Server
        self._news = asyncio.Event()

    async def start(self) -> None:
        self.server = grpc.aio.server()
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.membership.directory.own_address = self.address
        ignore: Any = lambda *_: None  # noqa: E731
        told = dict.fromkeys(("ready", "changed", "applied", "step_down", "resolved"), ignore)
        background = TaskSupervisor(self.name)
        self.driver = Driver(cast("Any", self), cluster=self.cluster, seeds=(), background=background, **told)
        self.driver.start()
        methods = MethodTable({PEER_SERVICE: PeerServicer(self.driver, queries=None)}, listener="", limits="")
        self.server.add_generic_rpc_handlers((Handlers(methods),))
        await self.server.start()

    async def stop(self) -> None:
        await self.driver.stop()
        await self.server.stop(0.5)

    @property
    def complaints(self) -> list[str]:
        return [error for _, error in self.driver.errors.list_recent()]

    def want(self, *others: Neighbour) -> None:
        self.want_at(*((other.address, other.name) for other in others))

    def want_at(self, *places: tuple[str, str]) -> None:
        neighbours = [Peer(address, name) for address, name in places]
        self.driver.step(partial(self.driver.protocol.links.set_neighbours, neighbours))

    def send(self, name: str, message: Message) -> None:
        self.driver.step(lambda _: self.driver.protocol.links.send(name, message))

    def linked(self) -> dict[str, int]:
        return {name: len(found) for name, found in self.driver.protocol.links.open.items()}

    def messages(self) -> list[tuple[str, Message]]:
        return [one for one in self.told if isinstance(one, tuple)]

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self._news.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._news.wait(), 0.05)  # links end shortly after they report it

    # The engine interface

    def effects(self) -> list[Effect]:
        return []

    def deadline(self) -> float:
        return asyncio.get_running_loop().time() + 1_000

    def tick(self, now: float) -> None:
        pass

    def set_seeds(self, seeds: object, now: float, **_: object) -> None:
        pass

    def on_link_up(self, origin: Origin, address: str, _: float) -> None:
        assert address
        self._tell(f"{origin} up")

    def on_link_down(self, origin: Origin, end: LinkEnd, _: float) -> None:
        self._tell(f"{origin} {end.name}")

    def on_dial_failure(self, peer: Peer, error: str, *_: object) -> None:
        self._tell(f"{peer.node_id} {error.partition(':')[0]}")

    def on_message(self, origin: Origin, _: str, message: Message, __: float) -> None:
        if message == self.poison:
            raise RemoteError("poison", reason=Reason.CLOCK_POISON)
        self._tell((origin.node_id, message))

    def _tell(self, what: Any) -> None:
        self.told.append(what)
        self._news.set()


@asynccontextmanager
async def neighbours(*names: str) -> AsyncIterator[list[Neighbour]]:
    async with asyncio.timeout(DEADLINE):
        found = [Neighbour(name) for name in names]
        for one in found:
            await one.start()
        try:
            yield found
        finally:
            await asyncio.gather(*(one.stop() for one in found))


async def test_both_sides_send_on_the_link_that_one_of_them_has_opened() -> None:
    async with neighbours("a", "b") as (a, b):
        a.want(b)
        await b.until(lambda: b.told == ["a/1 up"])
        await a.until(lambda: a.told == ["b/1 up"])
        a.send("b", Heartbeat(1, 2, 3))
        b.send("a", Prune([]))
        await b.until(lambda: b.messages() == [("a", Heartbeat(1, 2, 3))])
        await a.until(lambda: a.messages() == [("b", Prune([]))])


async def test_two_that_dial_each_other_keep_one_link_and_lose_no_message() -> None:
    async with neighbours("a", "b") as (a, b):
        a.want(b)
        b.want(a)
        dialled = b.driver.protocol.links._dialled["a"]  # noqa: SLF001  the engine is not notified of this close
        await b.until(lambda: dialled.is_closed)
        await a.until(lambda: a.linked() == {"b": 1})
        await b.until(lambda: b.linked() == {"a": 1})
        a.send("b", Heartbeat(1, 1, 1))
        b.send("a", Heartbeat(2, 2, 2))
        await b.until(b.messages)
        await a.until(a.messages)
        assert LinkEnd.ENDED.name not in str(a.told + b.told)


async def test_a_former_neighbour_gets_a_goodbye_on_its_link() -> None:
    async with neighbours("a", "b") as (a, b):
        a.want(b)
        await b.until(b.linked)
        await a.until(a.linked)
        a.want()
        await b.until(lambda: b.told == ["a/1 up", "a/1 BYE"])
        await a.until(lambda: a.told == ["b/1 up", "b/1 BYE"])
        await a.until(lambda: not a.linked())


async def test_a_broken_connection_ends_the_link_without_a_bye_and_is_redialled() -> None:
    async with neighbours("a", "b") as (a, b), relayed(int(b.address.rpartition(":")[2])) as relay:
        a.want_at((relay.address, "b"))
        await b.until(b.linked)
        await a.until(a.linked)
        await relay.close()
        await b.until(lambda: b.told[:3] == ["a/1 up", "a/1 ENDED", "a/1 up"])
        await a.until(lambda: a.told[:3] == ["b/1 up", "b/1 ENDED", "b/1 up"])


@pytest.mark.long
async def test_a_link_on_a_black_holed_path_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.core.model.timeouts.LAN_TIMEOUTS", PeerTimeouts(ping_interval=0.5))
    async with neighbours("a", "b") as (a, b), relayed(int(b.address.rpartition(":")[2])) as relay:
        a.want_at((relay.address, "b"))
        await a.until(a.linked)
        relay.forget_connections()
        await a.until(lambda: a.told[:3] == ["b/1 up", "b/1 ENDED", "b/1 up"])
        a.send("b", Heartbeat(1, 1, 1))
        await b.until(b.messages)


async def test_an_unreachable_neighbour_is_redialled_until_it_responds() -> None:
    async with neighbours("a", "b") as (a, b):
        a.want_at((closed_port(), "b"))
        await a.until(lambda: len(a.told) > 1)
        a.want(b)
        await a.until(a.linked)


async def test_another_node_at_the_address_of_a_neighbour_is_rejected() -> None:
    async with neighbours("a", "b") as (a, b):
        a.want_at((b.address, "c"))
        await a.until(lambda: a.told)
        assert set(a.told) == {"c FAILED_PRECONDITION"}
        assert not b.told


async def test_a_node_of_another_cluster_is_rejected() -> None:
    async with neighbours("a") as (a,):
        stranger = Neighbour("s", "other")
        await stranger.start()
        stranger.want(a)
        await stranger.until(lambda: stranger.told)
        await stranger.stop()
        assert not a.told
        assert stranger.told == ["a FAILED_PRECONDITION"]


async def test_a_rejected_message_affects_neither_the_link_nor_other_messages() -> None:
    async with neighbours("a", "b") as (a, b):
        a.want(b)
        await a.until(a.linked)
        b.poison = Heartbeat(6, 6, 6)
        a.send("b", b.poison)
        malformed = peer_pb2.LinkFrame(have=peer_pb2.Dots(writers=[1]))
        garbled = WriteFrames(
            a.driver.protocol.links.open["b"][0], None, [peer_pb2.LinkRequest(frames=[malformed]).SerializeToString()]
        )
        a.driver.streams.write(garbled)
        a.send("b", Have([Dot(A, 7)]))
        await b.until(b.messages)
        assert b.messages() == [("a", Have([Dot(A, 7)]))]
        assert {error.partition(" ")[0] for error in b.complaints} == {"poison", "have.writers"}
        assert b.stats.refused == 2


async def test_a_node_announces_a_new_generation_on_its_links() -> None:
    async with neighbours("a", "b") as (a, b):
        a.want(b)
        await a.until(a.linked)
        a.store.origin = Origin("a", 2)
        a.driver.step(lambda _: a.driver.protocol.refresh_identity())
        await b.until(lambda: b.told == ["a/1 up", "a/2 up"])


# The send queue


async def outgoing(stream: SendQueue) -> list[list[str]]:
    """Return the kinds of frames in each message that is sent until the link closes."""
    return [
        [str(frame.WhichOneof("content")) for frame in peer_pb2.LinkRequest.FromString(raw).frames]
        async for raw in stream.messages()
    ]


def encoded(message: Message) -> list[bytes]:
    return wire.encode_message(message, 1 << 20)


async def test_queued_frames_are_batched_with_heartbeats_first() -> None:
    stream = SendQueue(LoopLagDetector())
    stream.send(encoded(Have([Dot(A, 1)])))
    stream.send(encoded(Prune([])))
    stream.send(encoded(Heartbeat(1, 1, 1)), first=True)
    stream.send([wire.BYE])
    stream.close()
    assert await outgoing(stream) == [["heartbeat", "have", "prune", "bye"]]


async def test_a_full_send_queue_drops_frames_but_no_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "MAX_QUEUED_BYTES", 5_000)
    monkeypatch.setattr(streams, "MAX_BATCH_BYTES", 1_000)
    stream = SendQueue(LoopLagDetector())
    stream.send(encoded(Prune([])))
    large = encoded(Records([register("k", "x" * 2_000)]))
    for _ in range(10):
        stream.send(large)
    stream.send(encoded(Heartbeat(1, 1, 1)), first=True)
    stream.send([wire.BYE])
    stream.close()
    assert await outgoing(stream) == [["heartbeat", "prune"], ["records"], ["records"], ["bye"]]


@pytest.mark.parametrize(
    ("lags", "is_overloaded"), [([5.0], False), ([0.09] * 6, False), ([0.11, 0, 0.11], True), ([1, 1] + [0] * 5, False)]
)
def test_a_node_is_overloaded_while_its_timers_keep_firing_very_late(lags: list[float], is_overloaded: bool) -> None:
    detector = LoopLagDetector()
    for now, lag in enumerate(lags):
        detector.record_lag(lag, now)
    assert detector.is_overloaded is is_overloaded


async def test_an_overloaded_host_delays_frames_to_batch_them() -> None:
    loop, crowding = asyncio.get_running_loop(), LoopLagDetector()
    for _ in range(3):
        crowding.record_lag(1.0, loop.time() + 600)
    stream = SendQueue(crowding)
    stream.send(encoded(Prune([])))
    messages = stream.messages()
    await anext(messages)
    stream.send(encoded(Prune([])))
    loop.call_soon(stream.send, encoded(Prune([])))
    assert len(peer_pb2.LinkRequest.FromString(await anext(messages)).frames) == 2
    await messages.aclose()


async def test_a_node_with_late_timers_detects_that_its_host_is_overloaded(node: Node) -> None:
    async with asyncio.timeout(DEADLINE):
        while not node.driver.streams.loop_lag.is_overloaded:
            time.sleep(0.5)  # noqa: ASYNC251  simulates waiting for a CPU
            await asyncio.sleep(0)
