"""On both engines, one call's size, cancellation or stall does not affect the others of a stock client's connection."""

import asyncio
import contextlib
import random

import grpc
import pytest

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.server.transport.listeners import CLIENT_RECEIVE_BYTES
from tests.node.server.http2.frames import GET, KV, put
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE

OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]


@pytest.fixture(autouse=True)
def _no_logged_errors(caplog):
    yield
    errors = [each.getMessage() for each in caplog.get_records("call") if each.levelname == "ERROR"]
    assert [each for each in errors if "ExecuteBatchError" not in each] == []  # a daemon omits this notice of a hangup


def call(channel, method, request, **options):
    return channel.unary_unary(KV + method)(request, timeout=DEADLINE, **options)


async def open_watch(channel, prefix):
    request = kv_pb2.KeyValueServiceWatchRequest(prefix=prefix).SerializeToString()
    watch = channel.unary_stream(KV + "Watch")(request, timeout=DEADLINE)
    await watch.read()
    return watch


@contextlib.asynccontextmanager
async def keep_connection(node):
    """Yield a channel. It would reconnect silently, so a watch proves that its first connection has survived."""
    await node.wait_ready()
    async with grpc.aio.insecure_channel(node.client_address, OPTIONS) as channel:
        watch = await open_watch(channel, "last")
        yield channel
        await call(channel, "Put", put(b"still connected", "last"))
        while b"still connected" not in await watch.read():
            pass


@pytest.mark.parametrize("size", [300, 900_000])
@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate], ids=["gzip", "deflate"])
async def test_a_compressed_value_is_stored_unchanged(engine, node, compression, size):
    value = bytes(random.Random(0).choices(b"abcdefgh", k=size))  # the large one exceeds a window even if compressed
    async with keep_connection(node) as channel:
        await call(channel, "Put", put(value), compression=compression)
        assert value in await call(channel, "Get", GET)


@pytest.mark.parametrize(
    ("size", "options"),
    [
        (CLIENT_RECEIVE_BYTES, {}),
        (CLIENT_RECEIVE_BYTES, {"compression": grpc.Compression.Gzip}),
        (1, {"metadata": [("baggage", "b" * 17_000)]}),
        (1, {"metadata": [("baggage", "b" * 62_000)]}),
    ],
    ids=["message", "compressed message", "metadata", "four frames of metadata"],
)
async def test_an_oversized_call_fails_alone(engine, node, size, options):
    async with keep_connection(node) as channel:
        assert await call(channel, "Put", put(bytes(size)), **options).code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert [entry.key async for entry in node.kv.list()] == ["last"]


@pytest.mark.long
async def test_a_client_may_cancel_thousands_of_calls(engine, node):
    async with keep_connection(node) as channel:
        for _ in range(25):
            for watch in await asyncio.gather(*(open_watch(channel, "idle") for _ in range(100))):
                watch.cancel()
        await until(lambda: sum(each.streams for each in node.running.clients.list_busiest()) == 1)
        assert node.running.clients.count_connections().total() == 1  # the watch would survive a GOAWAY


async def test_a_watch_that_nobody_reads_blocks_no_other_call(engine, node):
    async with keep_connection(node) as channel:
        unread = await open_watch(channel, "k")
        await asyncio.gather(*(call(channel, "Put", put(bytes(600_000), "k" * size)) for size in range(1, 36)))
        assert bytes(600_000) in await call(channel, "Get", GET)
        assert not unread.done()


async def test_no_call_is_lost_to_the_connection_age(engine):
    addresses = set()

    async def write_across_connections(channel):
        while len(addresses) < 5:
            await call(channel, "Put", put())
            addresses.update(each.address for each in node.running.clients.list_busiest())

    async with (
        Node(config(max_connection_age=0.2)) as node,
        keep_connection(node) as channel,
        asyncio.timeout(DEADLINE),
    ):
        await asyncio.gather(*(write_across_connections(channel) for _ in range(8)))
