"""How a node serves pipelined calls."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2, pipeline_pb2, pipeline_pb2_grpc
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.server.fairness import fair_queue
from gossip_grpc.node.server.fairness.clients import ClientTable
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.transport import pipeline, stalls
from gossip_grpc.node.server.transport.pipeline import PipelineServicer
from tests.support.callers import Caller
from tests.support.nodes import config
from tests.support.processes import DEADLINE
from tests.support.timing import shorten

Frame = pipeline_pb2.PipelineServiceCallRequest
Answers = pipeline_pb2.PipelineServiceCallResponse
Call = pipeline_pb2.PipelinedCall
KEY_VALUE = "/gossip.v1.KeyValueService/"


@pytest.fixture(autouse=True)
def instant_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, the fair queue would split the batches that these tests count."""
    monkeypatch.setattr(fair_queue, "create_work_clock", lambda: lambda: 0.0)


class Servicer:
    """Responds to Get with the requested key. Responses for `slow` keys wait until the test releases them."""

    def __init__(self) -> None:
        self.go_on = asyncio.Event()
        self.begun = 0
        self.three_begun = asyncio.Event()
        self.given_up = asyncio.Event()

    async def Get(self, request: kv_pb2.KeyValueServiceGetRequest, _: object) -> kv_pb2.KeyValueServiceGetResponse:
        self.begun += 1
        if self.begun == 3:
            self.three_begun.set()
        if request.key.startswith("slow"):
            try:
                await self.go_on.wait()
            except asyncio.CancelledError:
                self.given_up.set()
                raise
        if not request.key:
            raise LocalError("key is empty", field="key")
        return kv_pb2.KeyValueServiceGetResponse(entry=kv_pb2.Entry(key=request.key))

    Apply = Put = Touch = Delete = DeleteMany = GetMany = List = PutMany = Watch = Get


class Stream:
    """One stream to a servicer, without a network."""

    def __init__(self, servicer: Servicer) -> None:
        self.servicer = PipelineServicer()
        service = kv_pb2.DESCRIPTOR.services_by_name["KeyValueService"]
        self.servicer.methods = MethodTable({service: servicer}, listener="a test", limits="")
        self.servicer.clients = ClientTable()
        self._frames: asyncio.Queue[Frame | None] = asyncio.Queue()
        self.responses = self.servicer.Call(self._requests(), Caller())

    async def _requests(self) -> AsyncIterator[Frame]:
        while (frame := await self._frames.get()) is not None:
            yield frame

    def send(self, *keys: str, first: int = 1, method: str = "Get", timeout_ms: int = 0) -> None:
        self._frames.put_nowait(
            Frame(
                calls=[
                    Call(
                        id=number,
                        method=method if "/" in method else KEY_VALUE + method,
                        request=kv_pb2.KeyValueServiceGetRequest(key=key).SerializeToString(),
                        timeout_ms=timeout_ms,
                    )
                    for number, key in enumerate(keys, first)
                ]
            )
        )

    def cancel(self, *names: int) -> None:
        self._frames.put_nowait(Frame(cancelled_ids=names))

    def end(self) -> None:
        self._frames.put_nowait(None)

    async def answer(self) -> Answers:
        async with asyncio.timeout(DEADLINE):
            return await anext(self.responses)


@pytest.fixture
async def servicer() -> Servicer:
    return Servicer()


@pytest.fixture
async def stream(servicer: Servicer) -> AsyncIterator[Stream]:
    one = Stream(servicer)
    async with aclosing(one.responses):  # type: ignore[type-var]  # it is a generator
        assert await one.answer() == Answers()  # the empty first response
        yield one


def keys(answers: Answers) -> list[str]:
    return [kv_pb2.KeyValueServiceGetResponse.FromString(one.response).entry.key for one in answers.answers]


async def test_calls_in_one_message_get_their_responses_in_one_message(stream: Stream) -> None:
    stream.send("a", "b", "c")
    answers = await stream.answer()
    assert keys(answers) == ["a", "b", "c"]
    assert [one.id for one in answers.answers] == [1, 2, 3]


@pytest.mark.timings([0])
@pytest.mark.parametrize(("messages", "timeout_ms", "begun"), [(5, 0, 0), (20, 0, 1), (5, 900, 0)])
async def test_after_a_stall_calls_wait_while_a_backlog_is_read_but_not_forever(
    stream: Stream, servicer: Servicer, messages: int, timeout_ms: int, begun: int
) -> None:
    stream.send("a", timeout_ms=timeout_ms)
    time.sleep(2 * stalls.MIN_STALL)  # noqa: ASYNC251  stalls the node
    for _ in range(messages):
        await asyncio.sleep(stalls.CATCH_UP_PAUSE / 2)
        stream.cancel()
    assert servicer.begun == begun


@pytest.mark.timings([0])
async def test_the_wait_after_a_stall_leaves_a_call_half_of_its_remaining_time(
    stream: Stream, servicer: Servicer
) -> None:
    stream.send("a", timeout_ms=1_800)
    time.sleep(1)  # noqa: ASYNC251  stalls the node
    for _ in range(6):
        await asyncio.sleep(0.1)
        stream.cancel()
    assert servicer.begun == 1


async def test_a_waiting_call_does_not_block_others(stream: Stream, servicer: Servicer) -> None:
    stream.send("slow", "quick")
    assert keys(await stream.answer()) == ["quick"]
    stream.send("later", first=3)
    assert keys(await stream.answer()) == ["later"]
    servicer.go_on.set()
    assert keys(await stream.answer()) == ["slow"]


async def test_a_pipelined_call_fails_with_the_same_status_as_a_unary_call(stream: Stream) -> None:
    stream.send("", "a")
    refused, answered = (await stream.answer()).answers
    status, info = Status.FromString(refused.status), ErrorInfo()
    assert (status.code, status.message) == (grpc.StatusCode.INVALID_ARGUMENT.value[0], "key is empty")
    assert status.details[0].Unpack(info)
    assert info.reason == "INVALID_ARGUMENT"
    assert answered.HasField("response")


@pytest.mark.parametrize(
    ("method", "text"),
    [("Watch", "cannot be pipelined"), ("PutMany", "cannot be pipelined"), ("Rename", "has no method")],
)
async def test_streaming_and_unknown_methods_are_rejected(stream: Stream, method: str, text: str) -> None:
    stream.send("a", method=method)
    assert text in Status.FromString((await stream.answer()).answers[0].status).message


async def test_a_call_is_cancelled_when_its_caller_stops_waiting(stream: Stream, servicer: Servicer) -> None:
    stream.send("slow", "a")
    assert keys(await stream.answer()) == ["a"]
    stream.cancel(1)
    async with asyncio.timeout(DEADLINE):
        await servicer.given_up.wait()


async def test_a_call_is_cancelled_at_its_deadline(stream: Stream, servicer: Servicer) -> None:
    stream.send("slow one", timeout_ms=3_600_000)
    stream.send("slow two", first=2, timeout_ms=1)
    async with asyncio.timeout(DEADLINE):
        await servicer.given_up.wait()
    servicer.go_on.set()
    assert keys(await stream.answer()) == ["slow one"]


async def test_no_more_calls_are_read_while_too_many_are_open(
    stream: Stream, servicer: Servicer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "MAX_OPEN_CALLS", 3)
    stream.send("slow 1", "slow 2", "slow 3")
    stream.send("a", first=4)
    answer = asyncio.create_task(stream.answer())
    await servicer.three_begun.wait()
    for _ in range(10):
        await asyncio.sleep(0)
    assert servicer.begun == 3
    servicer.go_on.set()
    assert keys(await answer) == ["slow 1", "slow 2", "slow 3"]
    assert keys(await stream.answer()) == ["a"]


async def test_a_message_with_many_calls_is_processed_incrementally(
    stream: Stream, servicer: Servicer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "MAX_OPEN_CALLS", 3)
    monkeypatch.setattr(pipeline, "CALLS_PER_STEP", 1)
    stream.send(*(f"slow {number}" for number in range(10)))
    answer = asyncio.create_task(stream.answer())
    await servicer.three_begun.wait()
    for _ in range(10):
        await asyncio.sleep(0)
    assert servicer.begun == 3
    servicer.go_on.set()
    answered = len((await answer).answers)
    while answered < 10:
        answered += len((await stream.answer()).answers)


async def test_unread_responses_apply_backpressure_to_new_calls(
    stream: Stream, servicer: Servicer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "MAX_ANSWER_BYTES", 100)
    monkeypatch.setattr(pipeline, "MAX_MESSAGE_BYTES", 100)
    stream.send(*"abc" * 20)
    assert len((await stream.answer()).answers) < 60
    stream.send("x", first=101)
    for _ in range(10):
        await asyncio.sleep(0)
    assert servicer.begun < 60  # the new call has not started, nor have all of the earlier ones
    while keys(await stream.answer()) != ["x"]:
        pass


async def test_the_id_of_an_open_call_cannot_be_reused(stream: Stream, servicer: Servicer) -> None:
    stream.send("slow")
    stream.send("a")
    for _ in range(10):
        await asyncio.sleep(0)
    servicer.go_on.set()
    assert keys(await stream.answer()) == ["slow"]
    with pytest.raises(LocalError, match="id 1 belongs to a call that is still open"):
        await stream.answer()


async def test_a_half_closed_stream_ends_after_its_last_response(stream: Stream, servicer: Servicer) -> None:
    stream.send("slow")
    stream.end()
    servicer.go_on.set()
    assert keys(await stream.answer()) == ["slow"]
    with pytest.raises(StopAsyncIteration):
        await stream.answer()


@pytest.mark.parametrize("why", ["age", "size", "stop"])
async def test_a_node_asks_the_client_to_close_a_stream_and_serves_the_remaining_calls(
    servicer: Servicer, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if why == "age":
        shorten(monkeypatch, pipeline, "MAX_STREAM_AGE", 0.001)
    monkeypatch.setattr(pipeline, "MAX_STREAM_BYTES", 200)
    stream = Stream(servicer)
    async with aclosing(stream.responses):  # type: ignore[type-var]  # as above
        await stream.answer()
        if why == "size":
            stream.send("slow 1", "slow 2")
            stream.send("slow 3", first=3)
        elif why == "stop":
            stream.servicer.close()
        assert await stream.answer() == Answers(closing=True)
        stream.send("a", first=4)
        assert keys(await stream.answer()) == ["a"]


async def test_the_writes_of_one_message_are_one_commit(tmp_path: Path) -> None:
    async with (
        Node(config(data_dir=str(tmp_path / "data"), gossip_interval=3600)) as node,
        grpc.aio.insecure_channel(node.client_address) as channel,
    ):
        await node.wait_ready()
        puts = [
            Call(
                id=number,
                method=KEY_VALUE + "Put",
                request=kv_pb2.KeyValueServicePutRequest(
                    key=f"k{number}", value=common_pb2.Value(text="v")
                ).SerializeToString(),
            )
            for number in range(50)
        ]
        method: Any = pipeline_pb2_grpc.PipelineServiceStub(channel).Call
        call = method()
        await call.read()
        await node.kv.put("before", "v")
        assert node.storage is not None
        before = node.storage.commits
        await call.write(Frame(calls=puts))
        answered = 0
        while answered < 50:
            answered += len((await call.read()).answers)
        assert node.storage.commits == before + 1
