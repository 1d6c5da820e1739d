"""An HTTP/2 client that sends any bytes, for what no gRPC library would do."""

import asyncio
import contextlib
import struct
from collections import defaultdict
from typing import NamedTuple

import grpc
import hpack

from gossip_grpc.gen.gossip.v1 import kv_pb2
from tests.support.processes import DEADLINE

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM = ACK = 1
END_HEADERS = 4
MAX_FRAME_BYTES, MAX_WINDOW = 16_384, (1 << 31) - 1
MAGIC = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
KV = "/gossip.v1.KeyValueService/"
GET = kv_pb2.KeyValueServiceGetRequest(key="k").SerializeToString()
CODES = {str(code.value[0]): code.name for code in grpc.StatusCode}


def put(value=b"v", key="k"):
    return kv_pb2.KeyValueServicePutRequest(key=key, value={"data": value}).SerializeToString()


def frame(kind, flags=0, stream=0, payload=b""):
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def window_setting(size):
    return frame(SETTINGS, payload=struct.pack(">HI", 4, size))


def window_update(stream, size):
    return frame(WINDOW_UPDATE, 0, stream, size.to_bytes(4))


def reset(stream):
    return frame(RST_STREAM, 0, stream, (8).to_bytes(4))


def message(payload, flag=0):
    return struct.pack(">BI", flag, len(payload)) + payload


def _split(payload):
    return [payload[start : start + MAX_FRAME_BYTES] for start in range(0, len(payload) or 1, MAX_FRAME_BYTES)]


def header_block(method, extra=None):
    """The block does not depend on earlier ones. A value of None removes a header."""
    fields = {":method": "POST", ":scheme": "http", ":path": method if "/" in method else KV + method}
    fields |= {":authority": "node", "content-type": "application/grpc", "te": "trailers", **(extra or {})}
    return hpack.Encoder().encode([(*pair, True) for pair in fields.items() if pair[1] is not None], huffman=False)


def headers(stream, method, extra=None):
    parts = _split(header_block(method, extra))
    return b"".join(
        frame(CONTINUATION if index else HEADERS, END_HEADERS * (index == len(parts) - 1), stream, part)
        for index, part in enumerate(parts)
    )


def data(stream, body, *, is_last=True):
    *parts, last = _split(body)
    return b"".join(frame(DATA, 0, stream, part) for part in parts) + frame(DATA, int(is_last), stream, last)


def call(stream, method, request, extra=None):
    return headers(stream, method, extra) + data(stream, message(request))


class Frame(NamedTuple):
    kind: int
    flags: int
    stream: int
    payload: bytes


class RawClient:
    """Records what the node sends. It acknowledges settings, but no pings."""

    def __init__(self, reader, writer):
        self.reader, self.writer, self.send = reader, writer, writer.write
        self.frames = []
        self.headers, self.bodies = defaultdict(dict), defaultdict(bytes)
        self.outcomes = {}  # by stream: the name of a status code, or RESET
        self.is_closed = False
        self._decoder = hpack.Decoder()

    def find(self, kind, flags=0):
        return [each for each in self.frames if (each.kind, each.flags) == (kind, flags)]

    async def read_until(self, condition=lambda: False):
        """Read until a condition holds, or the node closes the connection."""
        async with asyncio.timeout(DEADLINE):
            while not (condition() or self.is_closed):
                try:
                    first, flags, stream = struct.unpack(">IBI", await self.reader.readexactly(9))
                    self._record(Frame(first & 255, flags, stream, await self.reader.readexactly(first >> 8)))
                except asyncio.IncompleteReadError, ConnectionError:
                    self.is_closed = True

    async def wait_closed(self):
        """Send nothing meanwhile. Before the handshake, an acknowledgement would itself end the connection."""
        with contextlib.suppress(ConnectionError):
            await asyncio.wait_for(self.reader.read(), DEADLINE)

    async def read_outcome(self, stream):
        await self.read_until(lambda: stream in self.outcomes)
        return self.outcomes.get(stream, "CLOSED")

    def _record(self, received):
        self.frames.append(received)
        kind, flags, stream, payload = received
        if kind == HEADERS:
            self.headers[stream].update(self._decoder.decode(payload))
            if flags & END_STREAM:
                assert stream not in self.outcomes, "a call has two ends"
                self.outcomes[stream] = CODES[self.headers[stream]["grpc-status"]]
        elif kind == DATA:
            self.bodies[stream] += payload
        elif kind == RST_STREAM:
            self.outcomes.setdefault(stream, "RESET")
        elif kind == SETTINGS and not flags:
            self.send(frame(SETTINGS, ACK))


@contextlib.asynccontextmanager
async def connect(address, *, window=65_535, handshake=True):
    client = RawClient(*await asyncio.open_connection(*address.rsplit(":", 1)))
    try:
        if handshake:
            client.send(MAGIC + window_setting(window) + window_update(0, 1 << 30))
            await client.read_until(lambda: client.find(SETTINGS, ACK))
        yield client
    finally:
        client.writer.transport.abort()
        with contextlib.suppress(OSError):
            await client.writer.wait_closed()
