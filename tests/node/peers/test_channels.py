"""Channels to peers whose connections die silently or are merely slow, tested through a relay that can drop traffic."""

import asyncio
import contextlib
import gc
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import grpc
import grpc.aio
import pytest

from gossip_grpc import AsyncClient, Config, Node
from gossip_grpc.client import KeyValueEventKind
from gossip_grpc.client.transport import connections as client_connections
from gossip_grpc.core.messages import GossipStats
from gossip_grpc.core.model.timeouts import WAN_TIMEOUTS, PeerTimeouts
from gossip_grpc.node.peers import channels
from gossip_grpc.node.peers.channels import PUSH, Channels
from gossip_grpc.process.runtime.tasks import TaskSupervisor
from tests.support.nodes import until
from tests.support.ports import closed_port, stop_listening
from tests.support.timing import shorten

SHORT_TIMEOUTS = PeerTimeouts(ping_interval=0.2, sender_ping_interval=0.2)


async def test_calls_on_a_dead_connection_fail_long_before_their_deadline_and_new_ones_work() -> None:
    async with peer() as (relay, _), opened() as made:
        assert await made.call_unary(PUSH, relay.address, b"one", 20) == b"one"
        relay.forget_connections()
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await made.call_unary(PUSH, relay.address, b"two", 20)
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
        while relay.connected < 2:  # one more call may meet the connection while it closes
            with contextlib.suppress(grpc.aio.AioRpcError):
                assert await made.call_unary(PUSH, relay.address, b"three", 20) == b"three"


async def test_a_stream_on_a_dead_connection_fails_too() -> None:
    async with peer() as (relay, server), opened() as made:
        messages = made.pull(relay.address, b"", 20)
        assert await anext(messages) == b"first"
        relay.forget_connections()
        server.go_on.set()
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await anext(messages)
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_a_silent_pull_between_sites_lasts_until_its_peer_hangs(monkeypatch) -> None:
    shorten(monkeypatch, channels, "MAX_UNCHECKED_SILENCE", 0.05)
    async with peer() as (relay, _), opened(replace(WAN_TIMEOUTS, connect=1.5)) as made:
        messages = made.pull(relay.address, b"", WAN_TIMEOUTS.message)
        assert await anext(messages) == b"first"
        waiting = asyncio.ensure_future(anext(messages))
        await until(lambda: relay.connected > 3)
        assert not waiting.done()
        relay.hang()
        with pytest.raises(TimeoutError, match="accepts no new connection"):
            await waiting


async def test_a_slow_call_is_not_aborted() -> None:
    async with peer() as (relay, server), opened() as made:
        slow = asyncio.create_task(made.call_unary(PUSH, relay.address, b"wait", 20))
        await asyncio.wait([slow], timeout=3)  # longer than a ping may take
        server.go_on.set()
        assert await slow == b"wait"
        assert relay.connected == 1


async def test_a_retained_error_does_not_keep_its_call_alive_and_redialling() -> None:
    async with opened() as made:
        errors = []
        for call in (made.call_unary(PUSH, closed_port(), b"", 20), anext(made.pull(closed_port(), b"", 20))):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            errors.append(caught.value)
    frames = [frame for error in errors for frame, _ in traceback.walk_tb(error.__traceback__)]
    assert len(frames) >= 4
    assert not [value for frame in frames for value in frame.f_locals.values() if isinstance(value, grpc.aio.Call)]


@contextlib.contextmanager
def calls_left() -> Iterator[list[grpc.aio.Call]]:
    """Collect the unused calls that still exist at the end, with garbage collection off."""
    found: list[grpc.aio.Call] = []
    gc.collect()
    gc.disable()
    try:
        yield found
        found += [one for one in gc.get_objects() if issubclass(type(one), grpc.aio.Call)]  # evaluates no proxy
    finally:
        gc.enable()


async def test_an_abandoned_stream_leaks_no_call() -> None:
    with calls_left() as left:
        async with (
            peer() as (relay, _),
            opened() as made,
            contextlib.aclosing(made.pull(relay.address, b"", 20)) as messages,
        ):
            assert await anext(messages) == b"first"
    assert left == []


async def test_replaced_channels_close_once_their_calls_have_ended() -> None:
    async with peer() as (relay, server), opened() as made:
        slow = asyncio.create_task(made.call_unary(PUSH, relay.address, b"wait", 20))
        await server.asked.wait()
        old = made._channels[relay.address]  # noqa: SLF001  gRPC closes its socket in its own time
        made.replace_all()
        assert await made.call_unary(PUSH, relay.address, b"one", 20) == b"one"
        assert not is_closed(old)
        server.go_on.set()
        assert await slow == b"wait"
        while not is_closed(old):  # noqa: ASYNC110  there is no event to wait for
            await asyncio.sleep(0.01)


async def test_closing_also_closes_draining_channels() -> None:
    async with peer() as (relay, _):
        async with opened() as made:
            await made.call_unary(PUSH, relay.address, b"one", 20)
            old = made._channels[relay.address]  # noqa: SLF001  gRPC closes its socket in its own time
            made.replace_all()
        assert is_closed(old)


async def test_a_client_and_its_watches_recover_when_a_firewall_drops_their_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The ping timeout is longer than a busy machine needs to respond.
    times = {"grpc.keepalive_time_ms": 200, "grpc.http2.ping_timeout_ms": 2_000}
    quick = [(name, times.get(name, value)) for name, value in client_connections.OPTIONS]
    monkeypatch.setattr(client_connections, "OPTIONS", quick)
    config = Config(node_id="a", peer_listen="127.0.0.1:0", client_listen="127.0.0.1:0")
    async with (
        asyncio.timeout(180),
        Node(config) as node,
        relayed(int(node.client_address.rpartition(":")[2])) as relay,
        AsyncClient(relay.address, timeout=180) as client,
    ):
        events = client.kv.watch()
        assert (await anext(events)).kind is KeyValueEventKind.CURRENT
        relay.forget_connections()
        await node.kv.put("key", "value")
        assert (await client.kv.get("key")).value == "value"
        while (await anext(events)).entry is None:
            pass
        await events.aclose()


def is_closed(channel: channels._Channel) -> bool:
    return channel.channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN


@asynccontextmanager
async def opened(timeouts: PeerTimeouts = SHORT_TIMEOUTS) -> AsyncIterator[Channels]:
    made = Channels(GossipStats(), TaskSupervisor("test"), timeouts=timeouts)
    try:
        async with asyncio.timeout(180):
            yield made
    finally:
        await made.close()


class Relay:
    """Forwards bytes between clients and a port, until it silently drops the existing connections."""

    def __init__(self, port: int) -> None:
        self.address = ""
        self.connected = 0
        self.port = port
        self._silent: set[int] = set()
        self._writers: list[asyncio.StreamWriter] = []

    def forget_connections(self) -> None:
        self._silent |= set(range(self.connected + 1))

    def hang(self) -> None:
        """Accept connections, and acknowledge their data, as the kernel of a hung process does."""
        self._silent |= set(range(self.connected + 100))

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connected += 1
        number = self.connected
        self._writers.append(writer)
        there, back = await asyncio.open_connection("127.0.0.1", self.port)
        self._writers.append(back)
        await asyncio.gather(self._copy(reader, back, number), self._copy(there, writer, number))

    async def close(self) -> None:
        for writer in self._writers:
            writer.close()
        await asyncio.gather(*(writer.wait_closed() for writer in self._writers), return_exceptions=True)

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, number: int) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                if number not in self._silent:
                    writer.write(data)
        writer.close()


class Peer:
    """Echoes a push, waiting for `go_on` if it is "wait". Answers a pull with one message, and more after `go_on`."""

    def __init__(self) -> None:
        self.asked, self.go_on = asyncio.Event(), asyncio.Event()

    async def push(self, raw: bytes, _: Any) -> bytes:
        if raw == b"wait":
            self.asked.set()
            await self.go_on.wait()
        return raw

    async def pull(self, _: bytes, __: Any) -> AsyncIterator[bytes]:
        yield b"first"
        await self.go_on.wait()
        yield b"second"


class _Handlers(grpc.aio.ServerInterceptor):
    def __init__(self, peer: Peer) -> None:
        self._peer = peer

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        method: str = handler_call_details.method
        if method.endswith("Pull"):
            return grpc.unary_stream_rpc_method_handler(self._peer.pull)
        return grpc.unary_unary_rpc_method_handler(self._peer.push)


@asynccontextmanager
async def peer() -> AsyncIterator[tuple[Relay, Peer]]:
    answering = Peer()
    server = grpc.aio.server(interceptors=[_Handlers(answering)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with relayed(port) as relay:
            yield relay, answering
    finally:
        answering.go_on.set()
        await server.stop(None)


@asynccontextmanager
async def relayed(port: int) -> AsyncIterator[Relay]:
    relay = Relay(port)
    listener = await asyncio.start_server(relay.serve, "127.0.0.1", 0)
    relay.address = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    try:
        yield relay
    finally:
        await stop_listening(listener)
        await relay.close()
