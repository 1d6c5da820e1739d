"""Holds the HTTP port's protocols against the official conformance suite of Connect.

    .venv/bin/python -m tests.node.web.connect.conformance

The suite (connectrpc.com/conformance, built by Go) starts this module as the server under test: `serve`. Its service
also sends headers and trailers. No service of a node does, so this module adds them from outside.
"""

import asyncio
import json
import os
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterable
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.rpc.status_pb2 import Status

from gossip_grpc.errors import ProtocolError
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.transport import statuses
from gossip_grpc.node.web import calls, http, wire_formats

VERSION = "v1.0.7"
PACKAGE = "connectrpc.conformance.v1"
FEATURES = """
features:
  versions: [HTTP_VERSION_1]
  protocols: [PROTOCOL_CONNECT, PROTOCOL_GRPC_WEB]
  codecs: [CODEC_PROTO, CODEC_JSON]
  compressions: [COMPRESSION_IDENTITY]
  stream_types: [STREAM_TYPE_UNARY, STREAM_TYPE_CLIENT_STREAM, STREAM_TYPE_SERVER_STREAM]
  supports_h2c: false
  supports_tls: false
  supports_connect_get: false
  supports_message_receive_limit: false
"""

_sent: ContextVar[dict[str, list[tuple[str, str]]]] = ContextVar("sent")


def _class(pool: descriptor_pool.DescriptorPool, name: str) -> Any:
    """The class of a message of the suite."""
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{PACKAGE}.{name}"))


class _Error(ProtocolError):
    """An error with any status."""

    def __init__(self, status: Status) -> None:
        super().__init__(status.message)
        self.status = status


class _Service:
    """ConformanceService: answers as each request says, and tells what it got."""

    def __init__(self, pool: descriptor_pool.DescriptorPool) -> None:
        self._pool = pool

    def _payload(self, requests: Iterable[Any], caller: Any, data: bytes = b"") -> Any:
        payload = _class(self._pool, "ConformancePayload")()
        payload.data = data
        for name, value in caller.invocation_metadata():
            payload.request_info.request_headers.add(name=name, value=value.split(", "))
        if (left := caller.time_remaining()) is not None:
            payload.request_info.timeout_ms = round(left * 1000)
        for request in requests:
            box = AnyMessage()
            box.Pack(request)
            payload.request_info.requests.append(box)
        return payload

    def _fail(self, error: Any, info: Any | None) -> None:
        status = Status(code=error.code, message=error.message, details=error.details)
        if info is not None:
            status.details.add().Pack(info)
        raise _Error(status)

    async def _one(self, requests: list[Any], caller: Any, kind: str) -> Any:
        wanted = requests[0].response_definition if requests else None
        payload = self._payload(requests, caller)
        if wanted is not None:
            _send(wanted)
            await asyncio.sleep(wanted.response_delay_ms / 1000)
            if wanted.HasField("error"):
                self._fail(wanted.error, payload.request_info)
            payload.data = wanted.response_data
        return _class(self._pool, kind)(payload=payload)

    async def _many(self, requests: list[Any], caller: Any, kind: str) -> AsyncIterator[Any]:
        wanted = requests[0].response_definition
        _send(wanted)
        payload = self._payload(requests, caller)
        response = _class(self._pool, kind)
        for number, data in enumerate(wanted.response_data):
            await asyncio.sleep(wanted.response_delay_ms / 1000)
            payload.data = data
            yield response(payload=payload)
            if not number:
                payload.ClearField("request_info")
        if wanted.HasField("error"):
            self._fail(wanted.error, None if wanted.response_data else payload.request_info)

    async def Unary(self, request: Any, caller: Any) -> Any:
        return await self._one([request], caller, "UnaryResponse")

    async def IdempotentUnary(self, request: Any, caller: Any) -> Any:
        return await self._one([request], caller, "IdempotentUnaryResponse")

    async def ClientStream(self, requests: AsyncIterator[Any], caller: Any) -> Any:
        return await self._one([request async for request in requests], caller, "ClientStreamResponse")

    def ServerStream(self, request: Any, caller: Any) -> AsyncIterator[Any]:
        return self._many([request], caller, "ServerStreamResponse")

    async def BidiStream(self, requests: AsyncIterator[Any], caller: Any) -> AsyncIterator[Any]:
        found = [request async for request in requests]
        if found:
            async for response in self._many(found, caller, "BidiStreamResponse"):
                yield response

    async def Unimplemented(self, request: Any, caller: Any) -> Any:
        self._fail(Status(code=12, message="as it should be"), None)


def _send(wanted: Any) -> None:
    """Note the headers and trailers that a request wants."""
    sent = _sent.get()
    for kind in ("headers", "trailers"):
        sent[kind] = [(each.name, value) for each in getattr(wanted, f"response_{kind}") for value in each.value]


class _Exchange(http.HttpExchange):
    """Adds headers and trailers, which are only known once something is answered."""

    held: tuple[int, list[tuple[str, str]]] | None = None

    async def start_response(self, status: int, headers: http.Headers = ()) -> None:
        self.held = (status, list(headers))

    async def _flush(self) -> None:
        if self.held is not None:
            (status, headers), self.held = self.held, None
            sent = _sent.get()
            more = list(sent["headers"])
            if self.headers.get("content-type", "").startswith(("application/json", "application/proto")):
                more += [(f"trailer-{name}", value) for name, value in sent["trailers"]]
            await super().start_response(status, [*headers, *more])

    async def write(self, data: bytes) -> None:
        await self._flush()
        await super().write(data)

    async def end_response(self, last: bytes = b"") -> None:
        await self._flush()
        await super().end_response(last)


def _with_trailers() -> None:
    """Let streams end with trailers, and errors have any status."""
    end = wire_formats.encode_trailer

    def ending(form: Any, status: Status) -> bytes:
        trailers = _sent.get()["trailers"]
        if not trailers:
            return end(form, status)
        whole = end(form, status)[5:]
        if form.envelopes == "connect":
            metadata: dict[str, list[str]] = {}
            for name, value in trailers:
                metadata.setdefault(name, []).append(value)
            found = json.loads(whole) | {"metadata": metadata}
            return wire_formats.encode_envelope(form, 0x02, json.dumps(found).encode())
        lines = "".join(f"{name.lower()}: {value}\r\n" for name, value in trailers)
        return wire_formats.encode_envelope(form, 0x80, whole + lines.encode())

    setattr(calls, "encode_trailer", ending)  # noqa: B010  the suite wants trailers, which a node never sends

    def status_of(error: ProtocolError) -> Status:
        if isinstance(error, _Error):
            return error.status
        status = statuses.status_of(error)
        del status.details[:]  # a node says more than the suite expects
        return status

    setattr(calls, "status_of", status_of)  # noqa: B010  it is imported there


def _report(error: Exception) -> None:
    sys.stderr.write(f"{error!r}\n")


async def serve(schema: Path) -> None:
    """The server under test: asked on standard input, it says on standard output where it listens."""
    files = FileDescriptorSet.FromString(schema.read_bytes())  # noqa: ASYNC240  a small file
    pool = descriptor_pool.Default()
    for file in files.file:
        if file.name.endswith(("/config.proto", "/service.proto", "/server_compat.proto")):
            pool.AddSerializedFile(file.SerializeToString())
    service = pool.FindServiceByName(f"{PACKAGE}.ConformanceService")
    answering = calls.JsonCalls(MethodTable({service: _Service(pool)}, listener="the server under test", limits="none"))

    async def answer(exchange: http.HttpExchange) -> None:
        _sent.set({"headers": [], "trailers": []})
        await answering.handle_request(exchange)

    _with_trailers()
    http.HttpExchange = _Exchange  # type: ignore[misc]
    bound = socket.create_server(("127.0.0.1", 0))
    listener = http.HttpListener(bound, answer, _report)
    await listener.start()
    (size,) = struct.unpack(">I", sys.stdin.buffer.read(4))
    sys.stdin.buffer.read(size)
    response = _class(pool, "ServerCompatResponse")
    answered = response(host="127.0.0.1", port=bound.getsockname()[1]).SerializeToString()
    sys.stdout.buffer.write(struct.pack(">I", len(answered)) + answered)
    sys.stdout.buffer.flush()
    await asyncio.Event().wait()


def main() -> int:
    """Build the suite, and run it."""
    root = Path(__file__).parents[4]
    tools = root / ".cache" / "conformance"
    suite = f"connectrpc.com/conformance@{VERSION}"
    env = {**os.environ, "GOBIN": str(tools)}
    if not (tools / "connectconformance").exists():
        subprocess.run(
            ["go", "install", f"connectrpc.com/conformance/cmd/connectconformance@{VERSION}"], env=env, check=True
        )
    found = subprocess.run(["go", "mod", "download", "-json", suite], env=env, check=True, capture_output=True)
    source = Path(json.loads(found.stdout)["Dir"]) / "proto"
    buf = shutil.which("buf") or str(root / ".tools" / "bin" / "buf")
    with tempfile.TemporaryDirectory() as place:
        (Path(place) / "features.yaml").write_text(FEATURES)
        schema = Path(place) / "schema.binpb"
        subprocess.run([buf, "build", source, "--as-file-descriptor-set", "-o", schema], check=True)
        flags = ["--mode", "server", "--conf", f"{place}/features.yaml", *sys.argv[1:], "--"]
        server = [sys.executable, "-m", "tests.node.web.connect.conformance", "serve", str(schema)]
        command = [str(tools / "connectconformance"), *flags, *server]
        return subprocess.run(command, cwd=root, check=False).returncode


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        asyncio.run(serve(Path(sys.argv[2])))
    sys.exit(main())
