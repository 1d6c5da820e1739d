"""Pipelined calls: how a node serves them, and when and how clients send them."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status
from grpc._channel import _Rendezvous

from gossip_grpc.client import AsyncClient, Client, DeadlineError, GossipError, InvalidArgumentError, UnavailableError
from gossip_grpc.client.transport import pipeline as client_pipeline
from gossip_grpc.embedding.node import Node
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import common_pb2, kv_pb2, kv_pb2_grpc, pipeline_pb2, pipeline_pb2_grpc
from gossip_grpc.server import pipeline
from gossip_grpc.server.methods import MethodTable
from gossip_grpc.server.pipeline import PipelineServicer
from tests.callers import Caller
from tests.nodes import config
from tests.processes import DEADLINE

Frame = pipeline_pb2.PipelineServiceCallRequest
Answers = pipeline_pb2.PipelineServiceCallResponse
Call = pipeline_pb2.PipelinedCall
KEY_VALUE = "/gossip.v1.KeyValueService/"


# The node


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

    Put = Delete = List = PutMany = Watch = Get


class Stream:
    """One stream to a servicer, without a network."""

    def __init__(self, servicer: Servicer) -> None:
        self.servicer = PipelineServicer()
        service = kv_pb2.DESCRIPTOR.services_by_name["KeyValueService"]
        self.servicer.methods = MethodTable({service: servicer}, listener="a test", limits="")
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
        monkeypatch.setattr(pipeline, "MAX_STREAM_AGE", 0.001)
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


# Clients


class FakeNode:
    """Serves unary Put and Get, and handles pipeline streams as the test specifies."""

    def __init__(self, script: Callable[[FakeNode, AsyncIterator[Frame]], AsyncIterator[Answers]]) -> None:
        self.alone = 0
        self.streams = 0
        self.streamed = 0
        self.called = asyncio.Event()
        self.cancelled = asyncio.Event()
        self.address = ""
        self._script = script

    async def Put(self, request: Any, context: Any) -> kv_pb2.KeyValueServicePutResponse:
        self.alone += 1
        await asyncio.sleep(0)
        return kv_pb2.KeyValueServicePutResponse()

    async def Get(self, request: Any, context: Any) -> kv_pb2.KeyValueServiceGetResponse:
        self.alone += 1
        return kv_pb2.KeyValueServiceGetResponse(entry=kv_pb2.Entry(key="alone"))

    Delete = List = PutMany = Watch = Get

    async def Call(self, requests: AsyncIterator[Frame], context: Any) -> AsyncIterator[Answers]:
        self.streams += 1
        async for answers in self._script(self, requests):
            yield answers

    def answers(self, frame: Frame) -> Answers:
        if frame.cancelled_ids:
            self.cancelled.set()
        self.streamed += len(frame.calls)
        self.called.set()
        return Answers(answers=[pipeline_pb2.PipelinedAnswer(id=one.id, response=b"") for one in frame.calls])


@asynccontextmanager
async def fake_node(script: Callable[[FakeNode, AsyncIterator[Frame]], AsyncIterator[Answers]]) -> AsyncIterator[Any]:
    node: Any = FakeNode(script)
    server = grpc.aio.server()
    kv_pb2_grpc.add_KeyValueServiceServicer_to_server(node, server)
    pipeline_pb2_grpc.add_PipelineServiceServicer_to_server(node, server)
    node.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        yield node
    finally:
        await server.stop(None)


async def works(node: FakeNode, requests: AsyncIterator[Frame]) -> AsyncIterator[Answers]:
    yield Answers()
    async for frame in requests:
        yield node.answers(frame)


async def is_old(node: FakeNode, requests: AsyncIterator[Frame]) -> AsyncIterator[Answers]:
    if node.address:
        raise NotImplementedError
    yield Answers()


async def says_nothing(node: FakeNode, requests: AsyncIterator[Frame]) -> AsyncIterator[Answers]:
    async for frame in requests:
        node.answers(frame)
    yield Answers()


async def breaks(node: FakeNode, requests: AsyncIterator[Frame]) -> AsyncIterator[Answers]:
    yield Answers()
    async for frame in requests:
        node.answers(frame)
        return


async def fails(node: FakeNode, requests: AsyncIterator[Frame]) -> AsyncIterator[Answers]:
    yield Answers()
    async for frame in requests:
        node.answers(frame)
        raise RuntimeError("of the test")


async def closes(node: FakeNode, requests: AsyncIterator[Frame]) -> AsyncIterator[Answers]:
    yield Answers()
    async for frame in requests:
        answers = node.answers(frame)
        answers.closing = True
        yield answers


async def does_nothing(node: FakeNode, requests: AsyncIterator[Frame]) -> AsyncIterator[Answers]:
    yield Answers()
    async for frame in requests:
        node.answers(frame)


class Callers:
    """Several callers of one client, of either kind."""

    def __init__(self, kind: type[Client | AsyncClient], address: str) -> None:
        self.client = kind(address)

    def call(self, verb: str, *arguments: Any, **more: Any) -> Any:
        method = getattr(self.client.kv, verb)
        if isinstance(self.client, AsyncClient):
            return method(*arguments, **more)
        return asyncio.to_thread(method, *arguments, **more)

    async def put(self, count: int = 5, **more: Any) -> list[Any]:
        async with asyncio.timeout(DEADLINE):
            return await asyncio.gather(*(self.call("put", f"k{n}", "v", **more) for n in range(count)))

    async def open_stream(self, node: Any, **more: Any) -> None:
        """Make calls until they are pipelined."""
        while not node.streamed:
            await self.put(**more)

    async def __aenter__(self) -> Callers:
        return self

    async def __aexit__(self, *_: object) -> None:
        if isinstance(self.client, AsyncClient):
            await self.client.close()
        else:
            await asyncio.to_thread(self.client.close)


@pytest.fixture(params=[AsyncClient, Client])
def kind(request: pytest.FixtureRequest) -> Any:
    return request.param


async def test_concurrent_calls_share_a_stream(kind: Any) -> None:
    async with fake_node(works) as node, Callers(kind, node.address) as callers:
        await callers.put(1)
        await callers.put(1)
        assert (node.alone, node.streams) == (2, 0)  # sequential calls are not pipelined
        await callers.open_stream(node)
        alone, streamed = node.alone, node.streamed
        await callers.put(5)
        assert (node.alone, node.streamed, node.streams) == (alone, streamed + 5, 1)


@pytest.mark.parametrize(("period", "is_green", "streams"), [(DEADLINE, False, 1), (0, False, 0), (DEADLINE, True, 0)])
async def test_a_single_caller_gets_a_stream_if_it_calls_often_and_has_real_threads(
    kind: Any, period: float, is_green: bool, streams: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossip_grpc.client.transport.pipeline.FREQUENT_CALL_COUNT", 3)
    monkeypatch.setattr("gossip_grpc.client.transport.pipeline.FREQUENT_CALL_PERIOD", period)
    monkeypatch.setattr("gossip_grpc.client.transport.pipeline.has_green_threads", lambda: is_green)
    async with fake_node(works) as node, Callers(kind, node.address) as callers, asyncio.timeout(DEADLINE):
        while node.alone + node.streamed < 10 or node.streamed < streams:
            await callers.put(1)
        assert node.streams == streams


@pytest.mark.parametrize("script", [is_old, says_nothing])
async def test_calls_fall_back_to_unary_if_the_node_has_no_pipeline_or_a_proxy_buffers_it(
    kind: Any, script: Any
) -> None:
    async with fake_node(script) as node, Callers(kind, node.address) as callers:
        while not node.streams:
            await callers.put()
        alone = node.alone
        await callers.put(5)
        assert (node.alone, node.streamed) == (alone + 5, 0)


async def test_a_stream_that_opens_just_as_it_times_out_fails_no_call(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, timed_out, may_cancel = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    cancel, earlier_threads = _Rendezvous.cancel, set(threading.enumerate())

    def cancel_late(call: Any) -> bool:
        # A thread of the previous test may still be cancelling its own stream.
        if threading.current_thread() not in earlier_threads and not may_cancel.is_set():
            loop.call_soon_threadsafe(timed_out.set)
            may_cancel.wait(DEADLINE)
        return cancel(call)

    async def responds_late(node: FakeNode, requests: AsyncIterator[Frame]) -> AsyncIterator[Answers]:
        is_first = node.streams == 1
        await timed_out.wait()
        yield Answers()
        async for frame in requests:
            if is_first:  # these calls would be lost with the stream
                may_cancel.set()
            else:
                yield node.answers(frame)

    monkeypatch.setattr(_Rendezvous, "cancel", cancel_late)
    monkeypatch.setattr(client_pipeline, "STREAM_OPEN_TIMEOUT", 0.2)
    monkeypatch.setattr(client_pipeline, "STREAM_OPEN_WAIT", 0)
    async with fake_node(responds_late) as node, Callers(Client, node.address) as callers, asyncio.timeout(DEADLINE):
        try:
            while not timed_out.is_set():
                await callers.put()
            for _ in range(20):
                await callers.put()
            assert not may_cancel.is_set()
        finally:
            may_cancel.set()


@pytest.mark.parametrize("script", [breaks, fails])
async def test_when_a_stream_breaks_its_writes_are_in_doubt_and_its_reads_are_retried(kind: Any, script: Any) -> None:
    async with fake_node(script) as node, Callers(kind, node.address) as callers:
        with pytest.raises(UnavailableError) as caught:
            await callers.open_stream(node)
        assert caught.value.may_have_taken_effect
    async with fake_node(script) as node, Callers(kind, node.address) as callers:
        while not node.streamed:
            entries = await asyncio.gather(*(callers.call("get", "k") for _ in range(5)))
            assert {entry.key for entry in entries} == {"alone"}


async def test_a_stream_that_broke_leaves_no_task_behind() -> None:
    async with fake_node(breaks) as node, Callers(AsyncClient, node.address) as callers:
        with pytest.raises(UnavailableError):
            await callers.open_stream(node)
        sending = [task for task in asyncio.all_tasks() if "_consume_request_iterator" in repr(task)]
        _, left = await asyncio.wait(sending, timeout=DEADLINE) if sending else ((), ())
        assert not left


async def test_a_stream_that_the_node_closes_fails_no_call(kind: Any) -> None:
    async with fake_node(closes) as node, Callers(kind, node.address) as callers:
        while node.streams < 3:
            await callers.put()


async def test_a_stream_stays_below_the_proxy_size_limit_and_each_call_is_sent_once(
    kind: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_pipeline, "MAX_STREAM_BYTES", 2_000)
    sizes: list[int] = []
    put: list[str] = []

    async def measures(node: FakeNode, requests: AsyncIterator[Frame]) -> AsyncIterator[Answers]:
        yield Answers()
        sizes.append(0)
        number = len(sizes) - 1
        async for frame in requests:
            sizes[number] += 5 + frame.ByteSize()  # gRPC writes the length before each message
            put.extend(kv_pb2.KeyValueServicePutRequest.FromString(one.request).key for one in frame.calls)
            yield node.answers(frame)

    async with fake_node(measures) as node, Callers(kind, node.address) as callers:
        calls = 0
        while len(sizes) < 5:
            await callers.put(20)
            calls += 20
        assert node.alone + len(put) == calls
    assert 1_000 < max(sizes) <= 2_000


async def test_a_pipelined_call_has_a_deadline_that_is_sent_to_the_node(kind: Any) -> None:
    async with fake_node(does_nothing) as node, Callers(kind, node.address) as callers:
        while True:
            with pytest.raises(DeadlineError) as caught:
                await callers.open_stream(node, timeout=0.3)
            if node.streamed:  # on an overloaded machine, the deadline may pass before a stream opens
                break
        assert caught.value.may_have_taken_effect
        async with asyncio.timeout(DEADLINE):
            await node.cancelled.wait()


async def test_a_cancelled_call_is_cancelled_at_the_node() -> None:
    async with fake_node(does_nothing) as node, Callers(AsyncClient, node.address) as callers:
        calling = asyncio.create_task(callers.open_stream(node))
        await node.called.wait()
        calling.cancel()
        async with asyncio.timeout(DEADLINE):
            await node.cancelled.wait()


async def test_closing_a_client_ends_its_calls(kind: Any) -> None:
    async with fake_node(does_nothing) as node, Callers(kind, node.address) as callers:
        calling = asyncio.create_task(callers.open_stream(node))
        await node.called.wait()
        await callers.__aexit__()
        with pytest.raises(GossipError, match="this client is closed"):
            await calling


async def test_pipelined_and_unary_calls_have_the_same_results_and_errors(node: Node, kind: Any) -> None:
    async with Callers(kind, node.client_address) as callers:

        async def outcomes() -> list[str]:
            found = []
            for verb, arguments in (("put", ("k", "v")), ("get", ("k",)), ("get", ("none",)), ("put", ("", "v"))):
                try:
                    found.append(type(await callers.call(verb, *arguments)).__name__)
                except GossipError as error:
                    found.append(
                        f"{type(error).__name__} {error} {error.reason} {error.fields} {sorted(error.metadata)}"
                    )
            return found

        alone = await outcomes()
        shared: Any = next(iter(callers.client._pipelines.values()))  # noqa: SLF001  no call says which way it went
        while shared._streams.current is None:  # noqa: SLF001  as above
            await callers.put()
        assert await outcomes() == alone
        assert InvalidArgumentError.__name__ in alone[-1]
