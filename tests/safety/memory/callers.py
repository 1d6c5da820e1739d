"""Sends many calls of a row at once, through each transport, and ends them in each way."""

import asyncio
import json
import re
import socket
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, suppress
from enum import StrEnum, auto
from typing import Any, NamedTuple

import grpc
from google.protobuf import json_format
from google.rpc import code_pb2, status_pb2

from gossip_grpc.gen.gossip.v1 import pipeline_pb2
from gossip_grpc.node.server.methods import MAX_DATA_REQUEST_BYTES
from tests.safety.memory.rows import HttpRequest, Row, find_max_bytes
from tests.safety.transports import path_of
from tests.support.processes import DEADLINE
from tests.support.tiny_items import encode_tiny_items

CALLS_PER_CONNECTION, CALLS_PER_WAVE, WAVE_PAUSE = 900, 200, 0.2

REFUSALS = {"RESOURCE_EXHAUSTED", "429"}

PATIENCE = 0.5
"""Seconds after which a call that waits is ended."""


class Ending(StrEnum):
    """How a call ends, unless it has ended by itself."""

    NORMAL = auto()  # a stream is closed after its first response
    TIMEOUT = auto()
    CANCELLATION = auto()
    RESET = auto()  # of the connection, and no response is read


class Load(NamedTuple):
    """Concurrent calls of one row.

    Attributes:
        clients: the number of differently named clients among which the calls are divided.
        patience: seconds after which a call that waits is ended.
        must_overflow: whether the calls wait, and are too many for the node. They start in waves, until half a wave has
            been refused. More would only test the refusal, which the rows of short calls do.
        max_bytes: the largest request that the engine reads, because a larger one would reach no handler.
        tiny_items: the fields that lead to a list, with whose empty items the largest request is filled.
    """

    row: Row
    names: Sequence[str]
    ending: Ending = Ending.NORMAL
    is_largest: bool = False
    clients: int = 1
    patience: float = PATIENCE
    must_overflow: bool = False
    max_bytes: int = MAX_DATA_REQUEST_BYTES
    tiny_items: tuple[Any, ...] = ()

    def build_requests(self) -> list[Any]:
        """The largest requests are all the same one, which spares the test's own memory."""
        if self.is_largest:
            return [self.row.build(self.names[0], True)] * len(self.names)
        return [self.row.build(name, False) for name in self.names]


class Addresses(NamedTuple):
    grpc: str
    http: str


type Sender = Callable[[Addresses, Load], Awaitable[Counter[str]]]


def _encode_all(load: Load, encode: Callable[[Any], bytes], pad: Callable[[bytes, int], bytes]) -> list[bytes]:
    requests = load.build_requests()
    if load.is_largest:
        data, size = encode(requests[0]), min(find_max_bytes(load.row.method), load.max_bytes)
        if load.tiny_items:
            item_bytes = len(encode_tiny_items(load.tiny_items, 2)) - len(encode_tiny_items(load.tiny_items, 1))
            data += encode_tiny_items(load.tiny_items, (size - len(data) - 1_000) // item_bytes)
        return [pad(data, size)] * len(requests)
    return list(map(encode, requests))


def _serialize(message: Any) -> bytes:
    return message.SerializeToString()


def _pad_message(data: bytes, size: int) -> bytes:
    """Append an unknown field, whose length takes four bytes."""
    more = size - len(data) - 7
    length = bytes([more & 0x7F | 0x80, more >> 7 & 0x7F | 0x80, more >> 14 & 0x7F | 0x80, more >> 21])
    return data + b"\xfa\xff\x03" + length + bytes(more)


async def _start_waves(calls: list[Coroutine[Any, Any, str]]) -> list[asyncio.Task[str]]:
    tasks: list[asyncio.Task[str]] = []
    while (
        len(tasks) < len(calls)
        and sum(task.done() and task.result() in REFUSALS for task in tasks) < CALLS_PER_WAVE // 2
    ):
        tasks += map(asyncio.create_task, calls[len(tasks) : len(tasks) + CALLS_PER_WAVE])
        await asyncio.sleep(WAVE_PAUSE)
    for call in calls[len(tasks) :]:
        call.close()
    return tasks


async def _end_calls(
    load: Load, calls: list[Coroutine[Any, Any, str]], reset: Callable[[], Awaitable[Any]]
) -> Counter[str]:
    """Return the outcomes of the calls. A write that is meant to end normally gets all the time that it needs."""
    tasks = await _start_waves(calls) if load.must_overflow else list(map(asyncio.create_task, calls))
    waits = load.row.label.endswith(" wait") or (load.row.method is not None and load.row.method.server_streaming)
    is_patient = load.ending is Ending.TIMEOUT or (load.ending is Ending.NORMAL and not waits)
    pending = set(tasks)
    if load.must_overflow:
        assert (await asyncio.wait(tasks, timeout=DEADLINE, return_when=asyncio.FIRST_COMPLETED))[0], "none was refused"
    while pending:  # until the node has ended no call for a while
        done, pending = await asyncio.wait(pending, timeout=DEADLINE if is_patient else load.patience)
        if not done:
            break
    assert not (is_patient and pending), f"{len(pending)} calls of {load.row} have hung"
    if load.ending is Ending.RESET:
        await reset()
    for task in pending:
        task.cancel()
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert not [one for one in outcomes if isinstance(one, Exception)]
    return Counter(one if isinstance(one, str) else "ENDED" for one in outcomes)


# gRPC


async def _open_channels(stack: AsyncExitStack, address: str, load: Load) -> list[grpc.aio.Channel]:
    count = max(load.clients, -(-len(load.names) // CALLS_PER_CONNECTION))
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_receive_message_length", -1)]
    if load.ending is Ending.RESET:  # so that the responses stay at the node
        options += [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1_024)]
    named = ([*options, ("grpc.primary_user_agent", f"client-{number % load.clients}")] for number in range(count))
    channels = [await stack.enter_async_context(grpc.aio.insecure_channel(address, each)) for each in named]
    await asyncio.wait_for(asyncio.gather(*(channel.channel_ready() for channel in channels)), DEADLINE)
    return channels


async def send_grpc(to: Addresses, load: Load) -> Counter[str]:
    """Make plain gRPC calls."""

    async def call(channel: grpc.aio.Channel, data: bytes) -> str:
        timeout = load.patience if load.ending is Ending.TIMEOUT else None
        started = channel.unary_stream(path_of(load.row.method))(data, timeout=timeout)  # each kind is such a stream
        try:
            with suppress(grpc.aio.AioRpcError):
                while load.ending is not Ending.RESET and await started.read() is not grpc.aio.EOF:
                    if load.ending is Ending.NORMAL and load.row.method.server_streaming:
                        return "OK"
            return (await started.code()).name
        finally:
            started.cancel()

    async with AsyncExitStack() as stack:
        channels = await _open_channels(stack, to.grpc, load)
        requests = _encode_all(load, _serialize, _pad_message)
        calls = [call(channels[number % len(channels)], data) for number, data in enumerate(requests)]
        return await _end_calls(load, calls, stack.aclose)


async def send_pipelined(to: Addresses, load: Load) -> Counter[str]:
    """Make calls on pipelines."""
    outcomes: Counter[str] = Counter()

    async def run_pipeline(channel: grpc.aio.Channel, requests: list[bytes]) -> str:
        timeout = int(1000 * load.patience) if load.ending is Ending.TIMEOUT else 0
        calls = (
            {"id": number, "method": path_of(load.row.method), "request": data, "timeout_ms": timeout}
            for number, data in enumerate(requests, 1)
        )
        messages = (pipeline_pb2.PipelineServiceCallRequest(calls=[call]).SerializeToString() for call in calls)
        # A pipeline sends nothing for a call that has timed out.
        stream = channel.stream_stream("/gossip.v1.PipelineService/Call")(messages, timeout=timeout / 500 or None)
        try:
            with suppress(grpc.aio.AioRpcError):
                while load.ending is not Ending.RESET and (raw := await stream.read()) is not grpc.aio.EOF:
                    answers = pipeline_pb2.PipelineServiceCallResponse.FromString(raw).answers
                    outcomes.update(
                        code_pb2.Code.Name(status_pb2.Status.FromString(one.status).code) for one in answers
                    )
            return f"stream {(await stream.code()).name}"
        finally:
            stream.cancel()

    async with AsyncExitStack() as stack:
        channels = await _open_channels(stack, to.grpc, load)
        requests = _encode_all(load, _serialize, lambda data, size: _pad_message(data, size - 200))
        pipelines = [run_pipeline(one, requests[first :: len(channels)]) for first, one in enumerate(channels)]
        return await _end_calls(load, pipelines, stack.aclose) + outcomes


# HTTP


async def request_once(address: str, request: HttpRequest) -> tuple[int, dict[str, str], bytes]:
    """Return the status, the headers and the body of a response."""
    reader, writer = await asyncio.open_connection(*address.split(":"))
    try:
        writer.write(_encode_head(request, "connection: close\r\nuser-agent: bystander\r\n") + request.body)
        head, _, body = (await asyncio.wait_for(reader.read(), DEADLINE)).partition(b"\r\n\r\n")
    finally:
        writer.close()
    return int(head[9:12]), {name.lower(): value for name, value in re.findall(r"(\S+): (\S+)", head.decode())}, body


async def read_document(address: str, target: str) -> Any:
    """Return the JSON of a read of Consul's API."""
    status, _, body = await request_once(address, HttpRequest("GET", target))
    assert status == 200, body
    return json.loads(body)


def _encode_head(request: HttpRequest, headers: str) -> bytes:
    headers += f"content-type: {request.content_type}\r\n" if request.content_type else ""
    line = f"{request.method} {request.target} HTTP/1.1\r\n"
    return f"{line}host: localhost\r\ncontent-length: {len(request.body)}\r\n{headers}\r\n".encode()


async def _send_http(address: str, load: Load, requests: list[HttpRequest]) -> Counter[str]:
    writers: list[asyncio.StreamWriter] = []
    connecting = asyncio.Semaphore(50)  # below the port's backlog
    is_stream = load.row.method is not None and load.row.method.server_streaming

    async def call(number: int, request: HttpRequest) -> str:
        headers = f"connection: close\r\nuser-agent: client-{number % load.clients}\r\n"
        headers += f"connect-timeout-ms: {1000 * load.patience:.0f}\r\n" if load.ending is Ending.TIMEOUT else ""
        try:
            async with connecting:
                reader, writer = await asyncio.open_connection(*address.split(":"))
            writers.append(writer)
            writer.write(_encode_head(request, headers))
            with suppress(ConnectionError):  # a refusal may come first
                for start in range(0, len(request.body), 1 << 16):
                    writer.write(request.body[start : start + (1 << 16)])
                    await writer.drain()
            status = (await reader.read(12))[9:].decode() or "CLOSED"
            if load.ending is Ending.RESET and status == "200":
                await asyncio.Future()
            while not (is_stream and load.ending is Ending.NORMAL) and await reader.read(1 << 16):
                pass
        except ConnectionError:
            return "CLOSED"
        return status

    async def reset() -> None:
        for writer in writers:
            if not writer.is_closing():
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    try:
        return await _end_calls(load, [call(number, request) for number, request in enumerate(requests)], reset)
    finally:
        for writer in writers:
            writer.transport.abort()


async def send_route(to: Addresses, load: Load) -> Counter[str]:
    """Make the requests of an HTTP route."""
    requests = load.build_requests()
    if "INDEX" in (target := requests[0].target):
        _, headers, _ = await request_once(to.http, HttpRequest("GET", target.partition("&index")[0]))
        wait = f"{1000 * load.patience:.0f}ms" if load.ending is Ending.TIMEOUT else "60s"
        index = headers.get("x-consul-index", "1")
        requests = [one._replace(target=one.target.replace("INDEX", index).replace("WAIT", wait)) for one in requests]
    return await _send_http(to.http, load, requests)


async def _send_connect(to: Addresses, load: Load, codec: str, bodies: list[bytes]) -> Counter[str]:
    method = load.row.method
    if method.client_streaming or (method.server_streaming and codec == "proto"):
        framed = {body: struct.pack(">BI", 0, len(body)) + body for body in set(bodies)}
        codec, bodies = f"connect+{codec}", [framed[body] for body in bodies]
    requests = [HttpRequest("POST", path_of(method), body, f"application/{codec}") for body in bodies]
    return await _send_http(to.http, load, requests)


async def send_protobuf(to: Addresses, load: Load) -> Counter[str]:
    """Make calls in the Connect protocol."""
    return await _send_connect(to, load, "proto", _encode_all(load, _serialize, _pad_message))


async def send_json(to: Addresses, load: Load) -> Counter[str]:
    """Make calls in JSON. The largest has one wide character, so Python keeps its text in four bytes each."""

    def pad(data: bytes, size: int) -> bytes:
        return data.replace(b"xxxx", "\N{ROCKET}".encode(), 1).ljust(2 * size - 5)

    bodies = _encode_all(load, lambda message: json_format.MessageToJson(message, indent=None).encode(), pad)
    return await _send_connect(to, load, "json", bodies)


def list_senders(row: Row, engine: str) -> list[Sender]:
    """Return the transports of a row. The HTTP port is the same with each engine, so only the default one has it."""
    if row.method is None:
        return [send_route] if engine == "nghttp2" else []
    is_unary = not (row.method.client_streaming or row.method.server_streaming)
    return [send_grpc, *[send_pipelined] * is_unary, *[send_protobuf, send_json] * (engine == "nghttp2")]
