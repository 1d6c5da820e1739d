"""A stream's status reaches the caller also if the stream ends while a keepalive is being sent."""

import asyncio
import contextlib
import time

import grpc
import pytest

from gossip_grpc.common.responses import MAX_SILENCE
from gossip_grpc.errors import LocalError
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.transport.handlers import MIN_KEEPALIVE_INTERVAL, Handlers
from tests.node.server.test_methods import KEY_VALUE, Servicer

pytestmark = pytest.mark.real  # the race is inside grpcio


@pytest.mark.parametrize("cluster", ["shop", ""], ids=["named", "unnamed"])
@pytest.mark.parametrize("code", [grpc.StatusCode.OK, grpc.StatusCode.INVALID_ARGUMENT], ids=["ends", "fails"])
@pytest.mark.parametrize(("keepalives", "has_started"), [(1, True), (2, True), (1, False)])
async def test_a_stream_that_ends_during_a_keepalive_gets_its_status(cluster, code, keepalives, has_started):
    class Ending(Servicer):
        async def Watch(self, request, caller):
            await asyncio.sleep((keepalives - 0.5) * MIN_KEEPALIVE_INTERVAL)
            # The keepalive becomes due during the stall. This task resumes in the turn of the loop in which the
            # keepalive starts, after or before it, as their timers are ordered.
            resumed = asyncio.get_running_loop().create_future()
            resumed.get_loop().call_later(MIN_KEEPALIVE_INTERVAL if has_started else 0, resumed.set_result, None)
            time.sleep(MIN_KEEPALIVE_INTERVAL)  # noqa: ASYNC251
            await resumed
            if code is not grpc.StatusCode.OK:
                raise LocalError("too late")
            for response in ():
                yield response

    server = grpc.aio.server()
    methods = MethodTable({KEY_VALUE: Ending()}, listener="a test", limits="")
    server.add_generic_rpc_handlers((Handlers(methods, cluster=cluster),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            watch = channel.unary_stream("/gossip.v1.KeyValueService/Watch")
            call = watch(b"", metadata=[(MAX_SILENCE, str(MIN_KEEPALIVE_INTERVAL))], timeout=10)
            with contextlib.suppress(grpc.aio.AioRpcError):
                async for keepalive in call:
                    assert keepalive == b""
            assert await call.code() is code
        for task in asyncio.all_tasks():
            if "_response_writer" in task.get_coro().__qualname__:
                assert (await asyncio.wait([task], timeout=5))[0], "the keepalive's task never ends"
    finally:
        await server.stop(0)
