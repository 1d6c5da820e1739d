"""Checks that a daemon's memory is level after mixed calls and reconnects on the nghttp2 engine, with mutual TLS."""

import argparse
import asyncio
import contextlib
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

import grpc
import psutil

from gossip_grpc.core.broadcast import MAX_RECENT_RECORDS
from gossip_grpc.gen.gossip.v1 import kv_pb2, pipeline_pb2
from gossip_grpc.process.security import ClusterKeyFile, tls
from gossip_grpc.process.security.cluster_key import new_key
from tests.node.server.http2.frames import GET, KV, connect, put
from tests.support.processes import DEADLINE, NodeProcess

MAX_GROWTH = 2 << 20
"""From the second quarter of the run to the last. In the first, the node's bounded logs and caches fill."""

PIPELINED = pipeline_pb2.PipelineServiceCallRequest(calls=[{"id": 1, "method": KV + "Get", "request": GET}])


async def make_calls(channel, rng):
    """Make 20 calls of all kinds. Returns a watch that is still open."""

    def call(method, request, timeout=DEADLINE, **options):
        return channel.unary_unary(KV + method)(request, timeout=timeout, **options)

    # Only the last of two values is stored. The watch log keeps a minute of them, and would vary with the rate.
    await call("Put", put(bytes(100_000)) + put(), compression=rng.choice(list(grpc.Compression)))
    await (watch := channel.unary_stream(KV + "Watch")(b"")).read()
    await asyncio.gather(
        *(call("Put", put(bytes(100), f"key/{rng.randrange(50)}")) for _ in range(6)),
        *(call("Get", GET, metadata=(("trace", str(rng.random())),)) for _ in range(6)),
        call("List", b""),
    )
    assert [
        each async for each in channel.unary_stream("/gossip.v1.PipelineService/Call")(PIPELINED.SerializeToString())
    ]
    for failing in call("Get", b""), call("Missing", b""), call("Put", b"\xff"), call("Put", put(), timeout=0.001):
        with contextlib.suppress(grpc.RpcError):
            await failing
    return watch


async def fill_logs(channel):
    """Fill the node's bounded logs of recent writes, which would take most of a paced run."""
    await channel.unary_unary(KV + "Put")(put(bytes(100_000), "large"))
    await (watch := channel.unary_stream(KV + "Watch")(b"")).read()
    watch.cancel()
    entries = [{"key": f"key/{number % 50}", "value": {"data": bytes(100)}} for number in range(500)]
    for _ in range(2 * MAX_RECENT_RECORDS // len(entries)):
        await channel.unary_unary(KV + "PutMany")(
            kv_pb2.KeyValueServicePutManyRequest(entries=entries).SerializeToString()
        )
        await asyncio.sleep(3)  # a burst would leave free memory behind, in which a leak could hide


async def run(seconds, pause, directory):
    (key := directory / "key").touch(0o600)
    key.write_text(new_key())
    settings = {"GOSSIP_CLIENT_ENGINE": "nghttp2", "GOSSIP_MAX_CONNECTION_AGE": "300"}
    node = await NodeProcess.start("--cluster-key-file", str(key), "--data-dir", str(directory / "data"), env=settings)
    target = node.client_address, [("grpc.use_local_subchannel_pool", 1)], ClusterKeyFile(str(key)).load()
    process, rng, quarters, start = (
        psutil.Process(node.process.pid),
        random.Random(0),
        [[], [], [], []],
        time.monotonic(),
    )
    try:
        async with tls.connect_async(*target) as lasting:
            await fill_logs(lasting)
            while (elapsed := time.monotonic() - start) < seconds:
                (await make_calls(lasting, rng)).cancel()
                async with tls.connect_async(*target) as brief, connect(node.client_address, handshake=False) as raw:
                    raw.send(rng.choice([b"", b"\x16\3\1", b"GET / HTTP/1.1\r\n\r\n"]))
                    _watch = await make_calls(brief, rng)  # ends with its connection
                quarters[int(4 * elapsed / seconds)].append(process.memory_info().rss)
                await asyncio.sleep(pause)
        rounds, sizes = sum(map(len, quarters)), [statistics.median(each) for each in quarters]
        report = ", ".join(f"{size / 2**20:.1f}" for size in sizes)
        sys.stdout.write(
            f"{40 * rounds:,} calls, {2 * rounds:,} connections, {process.num_fds()} files; MiB by quarter: {report}\n"
        )
        assert [line for line in node.log if line["level"] == "error"] + node.other == []
        assert sizes[3] - sizes[1] < MAX_GROWTH
    finally:
        await node.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.node.server.http2.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--pause", type=float, default=0, help="seconds between two rounds of 40 calls")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(run(60 * arguments.minutes, arguments.pause, Path(folder)))
