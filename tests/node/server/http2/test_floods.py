"""A daemon's memory stays bounded, and its other clients are served, while one client floods it and reads nothing."""

import asyncio
import contextlib
import gzip
import os
import re
import sys
from pathlib import Path

import pytest

from gossip_grpc.client import AsyncClient
from gossip_grpc.process.security import ClusterKeyFile
from gossip_grpc.process.security.cluster_key import new_key
from tests.node.server.http2 import frames
from tests.node.server.http2.frames import GET, call, connect, data, frame, header_block, headers, message, put, reset
from tests.support.nodes import until
from tests.support.processes import DEADLINE, NodeProcess, cluster

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

MAX_GROWTH = 64 << 20

BLOCK = header_block("Get")
BOMB = message(gzip.compress(bytes(60 << 20)), 1)
TABLE_ENTRY = b"\x40\1x\x7f\x81\x1e" + b"x" * 3968
"""Adds a header of 4 KB to HPACK's table, for which the byte 0xBE then stands."""


def streams(count):
    return range(1, 2 * count, 2)


def open_stream(stream, block=BLOCK):
    return frame(frames.HEADERS, frames.END_HEADERS, stream, block)


def expand_headers(stream):
    return open_stream(stream, b"\x83\x86\x84\1\1a" + TABLE_ENTRY * (stream == 1) + b"\xbe" * 14) + reset(stream)


FLOODS = {
    "resets": lambda: (open_stream(each) + data(each, message(GET)) + reset(each) for each in streams(60_000)),
    "pings": lambda: [frame(frames.PING, payload=bytes(8)) * 1_000_000],
    "settings": lambda: [frame(frames.SETTINGS) * 1_000_000],
    "empty data": lambda: [open_stream(1), frame(frames.DATA, 0, 1) * 1_000_000],
    "streams": lambda: map(open_stream, streams(100_000)),
    "invalid headers": lambda: (open_stream(each, b"\x83") for each in streams(1_000_000)),
    "endless headers": lambda: [
        frame(frames.HEADERS, 0, 1, BLOCK),
        frame(frames.CONTINUATION, 0, 1, b"\x90" * 9) * 1_000_000,
    ],
    "expanding headers": lambda: map(expand_headers, streams(20_000)),
    "compressed messages": lambda: (
        headers(each, "Put", {"grpc-encoding": "gzip"}) + data(each, BOMB) for each in streams(100)
    ),
    "data beyond the window": lambda: [headers(1, "Watch"), data(1, bytes(100 << 20))],
    "unread responses": lambda: (call(each, "Get", GET) for each in streams(900)),
}


def read_peak_memory(node):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) << 10


def count_files(node):
    return len(os.listdir(f"/proc/{node.process.pid}/fd"))  # noqa: PTH208


def read_cpu_ticks(node):
    return sum(map(int, Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]))


@pytest.mark.parametrize("flood", FLOODS)
async def test_a_flood_takes_bounded_memory_and_blocks_no_other_client(nghttp2, flood):
    async with cluster(1) as [node], node.client() as other:
        await other.kv.put("k", bytes(500_000))
        before, raw = read_peak_memory(node), b"".join(FLOODS[flood]())
        async with connect(node.client_address, window=frames.MAX_WINDOW) as client, asyncio.timeout(DEADLINE):
            client.writer.transport.pause_reading()
            client.send(raw)
            ticks = 0
            while read_cpu_ticks(node) > ticks + 1:  # until the node has taken all that it will
                ticks = read_cpu_ticks(node)
                await other.kv.put("other", "value")
                await asyncio.sleep(0.5)
        assert read_peak_memory(node) - before < MAX_GROWTH
        assert [line for line in node.log if line["level"] == "error"] + node.other == []


async def test_unfinished_tls_handshakes_take_bounded_memory_and_are_closed(nghttp2, tmp_path):
    (key := tmp_path / "key").touch(0o600)
    key.write_text(new_key())
    async with contextlib.AsyncExitStack() as stack:
        node = await NodeProcess.start("--cluster-key-file", str(key))
        stack.push_async_callback(node.close)
        other = await stack.enter_async_context(AsyncClient(node.client_address, security=ClusterKeyFile(str(key))))
        before = read_peak_memory(node)
        clients = [await stack.enter_async_context(connect(node.client_address, handshake=False)) for _ in range(500)]
        for client in clients[::2]:
            client.send(b"\x16\3\1\x3f\xff\1" + bytes(10_000))  # most of a record
        await other.kv.put("other", "value")
        for client in clients:
            await client.read_until()
        assert read_peak_memory(node) - before < MAX_GROWTH


async def test_a_node_without_free_file_descriptors_warns_serves_its_clients_and_recovers(nghttp2):
    import resource  # noqa: PLC0415  not on Windows

    async with cluster(1) as [node], connect(node.client_address) as early:
        resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, (64, 64))
        async with contextlib.AsyncExitStack() as stack:
            for _ in range(100):
                await stack.enter_async_context(connect(node.client_address, handshake=False))
            await until(lambda: count_files(node) == 64)
            await node.wait_for_log("out of file descriptors: new connections are refused")
            early.send(call(1, "Put", put()))
            assert await early.read_outcome(1) == "OK"
        async with node.client() as late:
            assert (await late.kv.get("k")).value == b"v"
