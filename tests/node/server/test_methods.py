"""The method table dispatches every call, whatever its transport."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from gossip_grpc.errors import LocalError, ProtocolError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2
from gossip_grpc.node.server.methods import (
    MAX_DATA_REQUEST_BYTES,
    MAX_QUERY_REQUEST_BYTES,
    Authorize,
    MethodTable,
    RpcMethod,
)
from tests.support.callers import Caller

KEY_VALUE = kv_pb2.DESCRIPTOR.services_by_name["KeyValueService"]
GET, PUT, PUT_MANY, WATCH = (f"/gossip.v1.KeyValueService/{name}" for name in ("Get", "Put", "PutMany", "Watch"))


class Servicer:
    """Responds with the requested keys."""

    async def Get(self, request: kv_pb2.KeyValueServiceGetRequest, _: object) -> kv_pb2.KeyValueServiceGetResponse:
        if not request.key:
            raise LocalError("key is empty", field="key")
        return kv_pb2.KeyValueServiceGetResponse(entry=kv_pb2.Entry(key=request.key))

    async def Put(self, *_: object) -> None:
        raise RuntimeError("a secret")

    async def PutMany(self, requests: AsyncIterator[Any], _: object) -> kv_pb2.KeyValueServicePutManyResponse:
        return kv_pb2.KeyValueServicePutManyResponse(written=sum([len(one.entries) async for one in requests]))

    async def Watch(
        self, request: kv_pb2.KeyValueServiceWatchRequest, _: object
    ) -> AsyncIterator[kv_pb2.KeyValueServiceWatchResponse]:
        for letter in "ab":
            yield kv_pb2.KeyValueServiceWatchResponse(key=request.prefix + letter)
        raise LocalError("no more")

    Apply = Touch = Delete = DeleteMany = GetMany = List = Get


def methods(authorize: Authorize | None = None) -> MethodTable:
    return MethodTable({KEY_VALUE: Servicer()}, listener="a test", limits="be brief", authorize=authorize)


async def batches(*sizes: int) -> AsyncIterator[kv_pb2.KeyValueServicePutManyRequest]:
    for size in sizes:
        yield kv_pb2.KeyValueServicePutManyRequest(entries=[kv_pb2.PutManyEntry(key="k")] * size)


async def test_a_request_may_be_bytes_or_a_message() -> None:
    request = kv_pb2.KeyValueServiceGetRequest(key="k")
    for form in (request, request.SerializeToString()):
        assert (await methods().handle_unary(GET, form, Caller())).entry.key == "k"


async def test_streaming_calls_are_dispatched_too() -> None:
    assert (await methods().handle_unary(PUT_MANY, batches(2, 3), Caller())).written == 5
    keys = []
    with pytest.raises(LocalError, match="no more"):  # noqa: PT012  what comes before the error counts
        async for response in methods().handle_stream(WATCH, kv_pb2.KeyValueServiceWatchRequest(prefix="x"), Caller()):
            keys += [response.key]
    assert keys == ["xa", "xb"]


@pytest.mark.parametrize(
    ("name", "request_", "reason", "text"),
    [
        (GET, b"", Reason.INVALID_ARGUMENT, "key is empty"),
        (GET, b"\xff", Reason.MALFORMED, "not a message of this method's type"),
        (GET, b"x" * (MAX_QUERY_REQUEST_BYTES + 1), Reason.MESSAGE_LIMIT, "at most 1,048,576 are allowed: be brief"),
        (PUT, b"x" * (MAX_DATA_REQUEST_BYTES + 1), Reason.MESSAGE_LIMIT, "at most 8,388,608 are allowed: be brief"),
        (PUT, b"", Reason.INTERNAL, "internal error; see the node's log"),
        ("/gossip.v1.KeyValueService/Rename", b"", Reason.NOT_IMPLEMENTED, "the methods of that service are Get"),
        ("/gossip.v1.NoService/Rename", b"", Reason.NOT_IMPLEMENTED, "a test; version"),
    ],
)
async def test_malformed_messages_raise_protocol_errors_only(
    name: str, request_: bytes, reason: Reason, text: str
) -> None:
    with pytest.raises(ProtocolError) as caught:
        await methods().handle_unary(name, request_, Caller())
    assert caught.value.reason is reason
    assert text in str(caught.value)


async def test_every_request_of_every_kind_of_call_is_authorized() -> None:
    asked: list[str] = []

    def refuse_second(method: RpcMethod, request: Any, _: object) -> None:
        asked.append(f"{method.name} {type(request).__name__}")
        if len(asked) == 2:
            raise LocalError("not you")

    one = methods(refuse_second)
    await one.handle_unary(GET, kv_pb2.KeyValueServiceGetRequest(key="k"), Caller())
    with pytest.raises(LocalError, match="not you"):
        await anext(one.handle_stream(WATCH, b"", Caller()))
    asked.clear()
    with pytest.raises(LocalError, match="not you"):
        await one.handle_unary(PUT_MANY, batches(1, 1, 1), Caller())
    assert asked == [f"{PUT_MANY} KeyValueServicePutManyRequest"] * 2


async def test_closing_a_stream_ends_its_handler() -> None:
    ended = []

    class Endless(Servicer):
        async def Watch(self, *_: object) -> AsyncIterator[Any]:
            try:
                while True:
                    yield common_pb2.Value()
            finally:
                ended.append(True)

    one = MethodTable({KEY_VALUE: Endless()}, listener="a test", limits="")
    async with contextlib.aclosing(one.handle_stream(WATCH, b"", Caller())) as responses:
        await anext(responses)
    assert ended
