"""The ways in which a request can reach a node. Each returns the name of the call's final status."""

import asyncio
import itertools
import json
import struct
from contextlib import asynccontextmanager, closing, suppress

import grpc
import h11
from google.protobuf import json_format
from google.rpc import code_pb2, status_pb2

from gossip_grpc.gen.gossip.v1 import cluster_pb2, pipeline_pb2, pipeline_pb2_grpc
from gossip_grpc.process.security import tls
from tests.safety.cases import METHODS

PADDING = b"\xfa\xff\x03\x7f" + bytes(0x7F)
"""An unknown field. gRPC compresses a message only if that makes it smaller."""


def path_of(method):
    return f"/{method.containing_service.full_name}/{method.name}"


def method_table(node):
    return node._servers.client_methods  # noqa: SLF001


@asynccontextmanager
async def run_beside(work):
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class Transport:
    """The calls of one client. With `is_brief`, a stream counts as OK at its first response.

    A transport that can carry a stream of requests has `send_stream`, which takes them from a queue until None.

    Attributes:
        received: the bytes of all responses.
    """

    def __init__(self, node, channel, token):
        self.node, self.channel, self.received = node, channel, bytearray()
        self.metadata = [("authorization", f"Bearer {token}")] if token else []

    @staticmethod
    def can_carry(method):
        return not (method.client_streaming or method.server_streaming)

    async def wait_for_earlier_responses(self):
        """Each round trip passes all queues of a response, so one that the node has released arrives meanwhile."""
        for _ in range(3):
            method = METHODS["ClusterService.ListMembers"]
            assert await self.call(method, cluster_pb2.ClusterServiceListMembersRequest()) == "OK"


class SmallCalls(Transport):
    """Plain gRPC calls, which the nghttp2 engine handles in batches."""

    padding, compression = b"", None

    async def call(self, method, request, *, is_brief=True):
        data = request.SerializeToString() + self.padding
        return await self.call_path(path_of(method), data, is_brief=is_brief and method.server_streaming)

    async def call_path(self, path, data, *, is_brief):
        start = self.channel.unary_stream(path)  # each kind of call is such a stream
        call = start(data, metadata=self.metadata, compression=self.compression)
        return await self._read_status(call, is_brief=is_brief)

    async def _read_status(self, call, *, is_brief):
        try:
            with suppress(grpc.aio.AioRpcError):
                async for response in call:
                    self.received += response
                    if is_brief:
                        return "OK"
            return (await call.code()).name
        finally:
            call.cancel()

    async def send_stream(self, path, requests):
        async def write_requests():
            while (request := await requests.get()) is not None:
                await call.write(request.SerializeToString())
            await call.done_writing()

        call = self.channel.stream_stream(path)(metadata=self.metadata)
        async with run_beside(write_requests()):
            return await self._read_status(call, is_brief=False)


class SingleCalls(SmallCalls):
    """Compressed gRPC calls, which no batch takes."""

    padding, compression = PADDING, grpc.Compression.Gzip

    @staticmethod
    def can_carry(method):
        return True


class Pipeline(Transport):
    """Calls on one stream."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._stream = pipeline_pb2_grpc.PipelineServiceStub(self.channel).Call(metadata=self.metadata)
        self._numbers, self._statuses, self._writing = itertools.count(1), {}, asyncio.Lock()
        self._greeting = asyncio.get_running_loop().create_future()
        self._reader = asyncio.create_task(self._read_answers())

    async def call(self, method, request):
        number = next(self._numbers)
        status = self._statuses[number] = asyncio.get_running_loop().create_future()
        call = {"id": number, "method": path_of(method), "request": request.SerializeToString()}
        # If a write meets the rejection of its stream, grpc.aio reports INTERNAL instead of the node's status.
        await asyncio.wait([self._greeting, self._reader], return_when=asyncio.FIRST_COMPLETED)
        if self._greeting.done():
            async with self._writing:
                await self._stream.write(pipeline_pb2.PipelineServiceCallRequest(calls=[call]))
        await asyncio.wait([status, self._reader], return_when=asyncio.FIRST_COMPLETED)
        return status.result() if status.done() else (await self._stream.code()).name

    async def _read_answers(self):
        with suppress(grpc.aio.AioRpcError):
            self._greeting.set_result(await self._stream.read())
            while (response := await self._stream.read()) is not grpc.aio.EOF:
                for answer in response.answers:
                    self.received += answer.response
                    code = status_pb2.Status.FromString(answer.status).code
                    self._statuses.pop(answer.id).set_result(code_pb2.Code.Name(code))


class Http(Transport):
    """The Connect protocol on the HTTP port."""

    @staticmethod
    def can_carry(method):
        return not (method.client_streaming and method.server_streaming)

    codec = "proto"

    @staticmethod
    def encode(request):
        return request.SerializeToString()

    async def call(self, method, request, *, is_brief=True):
        is_brief = is_brief and method.server_streaming
        if method.client_streaming or (method.server_streaming and self.codec == "proto"):
            return await self.send_stream(path_of(method), fill_queue(request, None), is_brief=is_brief)
        async with self._post(path_of(method), f"application/{self.codec}") as (send, receive):
            send(h11.Data(self.encode(request)), h11.EndOfMessage())
            status, content = await receive(lambda content: is_brief and b"\n" in content)
        if status != 200:
            return json.loads(content)["code"].upper()
        lines = content.splitlines() if method.server_streaming else []
        return _name_status(lines[0 if is_brief else -1]) if lines else "OK"

    async def send_stream(self, path, requests, *, is_brief=False):
        async def write_requests():
            while (request := await requests.get()) is not None:
                send(h11.Data(struct.pack(">BI", 0, len(body := self.encode(request))) + body))
            send(h11.EndOfMessage())

        media = f"application/connect+{self.codec}"
        async with self._post(path, media) as (send, receive), run_beside(write_requests()):
            _, content = await receive(lambda content: is_brief and content[0] == 0)
        if is_brief and content[0] == 0:
            return "OK"
        while content[0] == 0:
            content = content[5 + int.from_bytes(content[1:5]) :]
        return _name_status(content[5:])

    @asynccontextmanager
    async def _post(self, path, media):
        """Yield a function that sends the request's events, and one that returns the response's status and body."""

        def send(*events):
            writer.write(b"".join(map(connection.send, events)))

        async def receive(is_enough):
            content, status = b"", 0
            while not (content and is_enough(content)):
                if (event := connection.next_event()) is h11.NEED_DATA:
                    connection.receive_data(await reader.read(65_536))
                elif isinstance(event, h11.Response):
                    status = event.status_code
                elif isinstance(event, h11.Data):
                    content += event.data
                else:
                    break
            self.received += content
            return status, content

        headers = [("host", self.node.http_address), ("content-type", media), ("transfer-encoding", "chunked")]
        reader, writer = await asyncio.open_connection(*self.node.http_address.split(":"))
        connection = h11.Connection(h11.CLIENT)
        with closing(writer):
            send(h11.Request(method="POST", target=path, headers=headers + self.metadata))
            yield send, receive


class Json(Http):
    """JSON on the HTTP port, as from curl. The node passes these requests on as messages instead of bytes."""

    codec = "json"

    @staticmethod
    def encode(request):
        return json_format.MessageToJson(request).encode()


def _name_status(last_message):
    return json.loads(last_message).get("error", {}).get("code", "ok").upper()


def fill_queue(*items):
    queue = asyncio.Queue()
    for item in items:
        queue.put_nowait(item)
    return queue


TRANSPORTS = {"single": SingleCalls, "batch": SmallCalls, "pipeline": Pipeline, "http": Http, "json": Json}


@asynccontextmanager
async def connect(transport, node, token="", credentials=None):
    async with tls.connect_async(node.client_address, (), credentials) as channel:
        yield transport(node, channel, token)
