"""The listener of the nghttp2 engine owns every connection that it has accepted."""

import asyncio
import gc
import socket

import pytest

from gossip_grpc.node.server.transport.http2.listener import Http2Listener
from gossip_grpc.node.server.transport.listeners import client_options
from tests.support.nodes import config


@pytest.mark.parametrize("iterations", range(5))
async def test_a_stop_closes_a_connection_that_has_just_arrived(iterations, recwarn):
    listener = Http2Listener(client_options(config()))
    port = listener.bind("127.0.0.1:0")
    await listener.start()
    await asyncio.sleep(0)
    with socket.create_connection(("127.0.0.1", port)):
        for _ in range(iterations):
            await asyncio.sleep(0)
        await listener.stop(0)
    del listener
    await asyncio.sleep(0)
    gc.collect()
    assert not [str(one.message) for one in recwarn if one.category is ResourceWarning]
