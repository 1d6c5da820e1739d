"""What the package expects of gRPC. These tests run on grpcio too, so they show where the one in memory differs."""

import asyncio
from types import SimpleNamespace

import grpc.aio
import pytest
from grpc import StatusCode

from gossip_grpc.node.peers.failures import is_connect_failure, summarize_call_error
from tests.support.nodes import until
from tests.support.ports import closed_port


@pytest.fixture
async def echo():
    """A server that repeats each request, and a channel to it. `ended` has an item for each handler that has ended."""
    server, ended = grpc.aio.server(options=[("grpc.max_receive_message_length", 100)]), []

    async def repeat(requests, context):
        try:
            async for request in requests:
                if request == b"abort":
                    await context.abort(StatusCode.NOT_FOUND, "why", (("last", "2"),))
                await context.write(request)
        finally:
            ended.append(True)

    methods = {"Repeat": grpc.stream_stream_rpc_method_handler(repeat)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Echo", methods)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    async with grpc.aio.insecure_channel(address) as channel:
        yield SimpleNamespace(server=server, address=address, ended=ended, start=channel.stream_stream("/Echo/Repeat"))
    await server.stop(None)


async def exchange(call):
    await call.write(b"hello")
    assert await call.read() == b"hello"
    return call


async def test_messages_arrive_in_order_and_before_the_status(echo):
    sent = [b"%d" % number for number in range(20)]

    def call_blocking():
        with grpc.insecure_channel(echo.address) as channel:
            call = channel.stream_stream("/Echo/Repeat")(iter([*sent, b"abort"]))
            assert [next(call) for _ in sent] == sent
            with pytest.raises(grpc.RpcError):
                next(call)
            return call.code(), call.details(), dict(call.trailing_metadata())

    assert [message async for message in echo.start(iter(sent))] == sent
    assert await asyncio.to_thread(call_blocking) == (StatusCode.NOT_FOUND, "why", {"last": "2"})


async def test_a_cancellation_ends_the_handler(echo):
    call = await exchange(echo.start())
    assert call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call.read()
    await until(lambda: echo.ended)


async def test_a_call_ends_at_its_deadline(echo):
    assert await echo.start(timeout=0.1).code() is StatusCode.DEADLINE_EXCEEDED


async def test_a_message_beyond_the_limit_ends_its_call(echo):
    await (call := echo.start()).write(bytes(101))
    assert await call.code() is StatusCode.RESOURCE_EXHAUSTED


async def test_a_graceful_stop_serves_open_calls_and_a_sudden_one_ends_them(echo):
    call = await exchange(echo.start())
    stopping = asyncio.create_task(echo.server.stop(60))
    await exchange(call)
    await echo.server.stop(None)
    assert await call.code() is StatusCode.UNAVAILABLE
    assert not is_connect_failure(await call.details())
    await stopping


async def test_a_call_to_a_closed_port_says_that_nothing_was_sent():
    async with grpc.aio.insecure_channel(closed_port()) as channel:
        details = await channel.stream_stream("/Echo/Repeat")().details()
    assert (is_connect_failure(details), summarize_call_error(details)) == (True, "connection refused")
