"""Random sequences of frames harm no other client, log no error, and leave nothing behind. `--seeds A..B` runs others.

A seed fixes the bytes, where they are split, and when the node drains or cannot write. Most frames are valid,
because libnghttp2 ends a connection at the first invalid one, and the states of interest come later.
"""

# ruff: noqa: SLF001  the node's side of a connection is driven and inspected directly

import asyncio
import contextlib
import gc
import gzip
import random
import weakref

import pytest
from structlog.testing import capture_logs

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import pipeline_pb2
from tests.node.server.http2 import frames
from tests.node.server.http2.frames import GET, KV, call, connect, data, frame, headers, message, put
from tests.support.budgets import count_held_bytes
from tests.support.nodes import config, until

PIPELINED = [{"id": 1, "method": KV + "Put", "request": put(key="p")}, {"id": 2, "method": KV + "Get", "request": GET}]
REQUESTS = [
    *[("Put", put(key="small")), ("Get", GET)] * 3,
    ("Put", put(bytes(40_000), "large")),
    ("Watch", b""),
    ("PutMany", b""),
    ("Missing", b""),
    ("/grpc.health.v1.Health/Check", b""),
    ("/gossip.v1.PipelineService/Call", pipeline_pb2.PipelineServiceCallRequest(calls=PIPELINED).SerializeToString()),
]
HEADERS = {
    "grpc-timeout": ["0n", "1n", "3m", "1S", "", "S", "-1S", "9999999999H"],
    "grpc-encoding": ["gzip", "deflate", "identity", "other"],
    "gossip-client": ["name=a", b"\xff"],
    "gossip-cluster": ["other"],
    "content-length": ["0", "7"],
    ":method": ["HEAD", "CONNECT"],
    ":path": [None, b"/\xff"],
    "extra-bin": ["", "A", "!", " A", "A" * 20_000],
}


def mutate(rng, raw):
    index = rng.randrange(len(raw))
    return raw[:index] + rng.randbytes(rng.randrange(3)) + raw[index + rng.randrange(3) :]


def generate_call(rng, stream):
    method, request = rng.choice(REQUESTS)
    extra = {
        name: rng.choice(values) for name, values in HEADERS.items() if rng.random() < (0.2 if "grpc" in name else 0.03)
    }
    body = message(gzip.compress(request, mtime=0), 1) if "grpc-encoding" in extra else message(request)
    body = rng.choice([*[body] * 6, body * 2, mutate(rng, body), rng.randbytes(5), b"\0\0\x10\0\0"])
    cut = rng.randrange(len(body) + 1)
    ends = [data(stream, b""), frame(frames.HEADERS, 5, stream), frames.reset(stream), b""]
    in_parts = [data(stream, body[:cut], is_last=False), data(stream, body[cut:], is_last=False), rng.choice(ends)]
    head = headers(stream, method, extra)
    return rng.choice([[head + data(stream, body)], [head, data(stream, body)], [head, *in_parts]])


def generate_input(rng):
    streams, unfinished = [], []
    for _ in range(rng.randrange(5, 80)):
        if not streams or rng.random() < 0.35:
            streams.append(2 * len(streams) + 1)
            unfinished.append(parts := generate_call(rng, streams[-1]))
            yield parts.pop(0)
        elif (unfinished := list(filter(None, unfinished))) and rng.random() < 0.6:
            yield rng.choice(unfinished).pop(0)
        else:
            stream = rng.choice(streams[-4:])
            weights = {
                frames.reset(stream): 20,
                frames.window_update(stream, rng.choice([1, 100_000, frames.MAX_WINDOW])): 10,
                frames.window_setting(rng.choice([0, 1, 65_535])): 5,
                frame(frames.PING, payload=bytes(8)) * rng.randint(1, 3): 4,
                frame(frames.PING, frames.ACK, 0, b"draining"): 6,
                frame(frames.DATA, 8, stream, b"\3\0\0\0"): 1,  # only padding
                frame(frames.GOAWAY, payload=bytes(8)): 1,
                frame(
                    rng.randrange(17), rng.randrange(256), rng.choice([0, stream]), rng.randbytes(rng.randrange(9))
                ): 1,
                mutate(rng, call(streams[-1] + 2, "Get", GET)): 1,
            }
            yield from rng.choices(list(weights), list(weights.values()))


async def run_connection(rng, node, group):
    others = set(group.connections)
    async with connect(node.client_address, window=rng.choice([0, 20, 65_535, 1 << 20])) as client:
        [connection] = group.connections - others
        session = weakref.ref(connection._session)
        reading, unsent = asyncio.create_task(client.read_until()), b""
        for piece in generate_input(rng):
            unsent += piece
            cut = rng.choice([0, rng.randrange(len(unsent) + 1), len(unsent)])
            if not client.writer.is_closing():
                client.send(unsent[:cut])
            unsent = unsent[cut:]
            for _ in range(rng.randrange(6)):
                await asyncio.sleep(0.005 * (rng.random() < 0.02))
            event = rng.choice([connection.drain, connection.pause_writing, *[connection.resume_writing] * 3])
            if rng.random() < 0.06 and connection in group.connections:
                event()
        with contextlib.suppress(OSError):
            rng.choice([client.writer.write_eof, client.writer.transport.abort, connection.end_drain])()
        connection.resume_writing()
        await reading
    await until(lambda: group.connections == others)
    return session


@pytest.fixture(autouse=True)
def without_garbage_collection():
    """The daemon freezes long-lived objects, so a cycle would keep a closed connection in memory forever."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.no_cover
async def test_random_frames_harm_no_other_client_and_leave_nothing_behind(nghttp2, schedules, tmp_path):
    crashes = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: crashes.append(context))
    with capture_logs() as log:
        async with Node(config(data_dir=str(tmp_path))) as node, connect(node.client_address) as bystander:
            await node.kv.put("k", bytes(70_000))
            group, clients = node._servers._open[0].group, node.running.clients
            for number, seed in enumerate(schedules):
                session = await run_connection(random.Random(seed), node, group)
                bystander.send(call(2 * number + 1, "Put", put(key="bystander")))
                assert await bystander.read_outcome(2 * number + 1) == "OK", seed
                assert crashes + [line for line in log if line["log_level"] == "error"] == [], seed
                await until(lambda: not group.dispatcher.tasks)
                assert (count_held_bytes(node), group.dispatcher._batches, group.dispatcher.deadlines._slots) == (
                    0,
                    {},
                    {},
                ), seed
                assert not any(client.lanes or client.streams for client in clients.list_busiest()), seed
                assert (clients.responses.used, clients.responses.unread) == (0, {}), seed
                await until(lambda session=session: session() is None)
