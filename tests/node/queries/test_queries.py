"""Queries between nodes in this process."""

import asyncio
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from typing import Any

import grpc.aio
import pytest

from gossip_grpc import AsyncClient, Client, Node, testing
from gossip_grpc.client import (
    Answer,
    GossipError,
    InvalidArgumentError,
    MemberNotFoundError,
    Query,
    QueryResult,
    ResourceExhaustedError,
)
from gossip_grpc.common.platforms.clocks import seconds_since_boot
from gossip_grpc.common.queries import MAX_PAYLOAD_BYTES, MAX_RUNNING_HANDLERS
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import query_pb2, query_pb2_grpc
from gossip_grpc.node.queries import asking, responders
from gossip_grpc.node.queries.relay import QueryRelay
from gossip_grpc.node.server.access.rights import PERMISSION_CHECKS
from gossip_grpc.process.security import access
from tests.support.nodes import agree, blocking_cluster, cluster, config, until, wait_for_links
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, lengthen, shorten


def statuses(result: QueryResult) -> dict[str, str]:
    return {answer.node_id: answer.status for answer in result}


async def respond_everywhere(stack: AsyncExitStack, nodes: list[Node]) -> Counter[str]:
    """Start echoing responders, and return how often each has run."""
    runs: Counter[str] = Counter()
    for node in nodes:

        async def echo(query: Query, name: str = node.config.node_id) -> str | bytes:
            runs[name] += 1
            return query.payload

        await stack.enter_async_context(node.query.respond("echo", echo))
    await agree(*nodes)
    await wait_for_links(*nodes)
    return runs


async def test_each_member_runs_a_query_once_on_any_path(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(9) as nodes, AsyncExitStack() as stack:
        runs = await respond_everywhere(stack, nodes)
        asker = min(nodes, key=lambda node: len(node.driver.protocol.links.open))

        async def check_echo(payload: str | bytes) -> None:
            runs.clear()
            result = await asker.query.ask("echo", payload, timeout=CALL_TIMEOUT)
            assert [answer.payload for answer in result] == [payload] * 9
            assert list(runs.values()) == [1] * 9

        async with asyncio.timeout(DEADLINE):  # links may still be changing, but soon no direct call is needed
            while True:
                calls = [node._servers.peer_methods.calls for node in nodes]  # noqa: SLF001
                await check_echo("on links")
                if not sum(one.pop("/gossip.v1.PeerService/Query", 0) for one in calls):
                    break
        lengthen(monkeypatch, responders, "ANSWER_RETENTION")
        await check_echo(b"\xff" * MAX_PAYLOAD_BYTES)
        shorten(monkeypatch, asking, "RELAY_TIMEOUT", 0.1)
        monkeypatch.setattr(QueryRelay, "_flush_report", lambda *_: None)
        await check_echo("relays lose the answers")
        monkeypatch.setattr(QueryRelay, "_relay_query", lambda *_: None)
        await check_echo("relays lose the query")


async def test_only_selected_members_receive_a_query(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(3) as nodes, AsyncExitStack() as stack:
        await nodes[1].set_tags({"role": "web"})
        runs = await respond_everywhere(stack, nodes)
        ask, seen = nodes[0].query.ask, []
        assert statuses(await ask("echo", tags={"role": "web"}, timeout=CALL_TIMEOUT)) == {"n1": "ok"}
        monkeypatch.setattr(nodes[1].running.queries.relay, "_relay_query", lambda *given: seen.append(given))
        [answer] = await ask("echo", {"a": 1}, nodes="n2", timeout=CALL_TIMEOUT)
        assert (answer.json(), runs, seen) == ({"a": 1}, {"n1": 1, "n2": 1}, [])
        for nobody in ({"nodes": "n7"}, {"tags": {"role": "db"}}):
            with pytest.raises(MemberNotFoundError):
                await ask("echo", **nobody)


async def test_answers_stream_in_and_name_each_failure() -> None:
    is_running = asyncio.Event()

    async def hang(_: Query) -> None:
        is_running.set()
        await asyncio.Event().wait()

    async with (
        cluster(3) as (a, b, c),
        AsyncClient(a.client_address, timeout=CALL_TIMEOUT) as client,
        client.query.respond("q", lambda _: str(1 / 0)),
        c.query.respond("q", hang),
    ):
        await agree(a, b, c)
        early: list[Any] = []
        asked = asyncio.create_task(client.query.ask("q", timeout=3600, on_answer=early.append))
        await until(lambda: len(early) == 2 and is_running.is_set())
        assert statuses(await a.query.ask("q", nodes="n2", timeout=0.1)) == {"n2": "timed_out"}
        await c.stop()
        result = await asyncio.wait_for(asked, DEADLINE)
        assert statuses(result) == {"n0": "failed", "n1": "no_responder", "n2": "died"}
        assert "ZeroDivisionError: division by zero" in [answer.error for answer in result]
        assert not result.ok


def test_blocking_callers_ask_and_respond() -> None:
    with testing.cluster(1) as [node], Client(node.client_address, timeout=CALL_TIMEOUT) as client:
        for asker, responder in ((node, client), (client, node)):
            name = type(asker).__name__
            with responder.query.respond(name, lambda query: "x" * query.json()[0]):
                result = asker.query.ask(name, [3], timeout=CALL_TIMEOUT)
                assert (result.ok, result.answers[0].payload) == (True, "xxx")
                [answer] = asker.query.ask(name, [MAX_PAYLOAD_BYTES + 1], timeout=CALL_TIMEOUT)
                assert "at most 65,536" in answer.error
        for wrong in ({"name": "a b"}, {"payload": "é" * 32769}, {"nodes": []}, {"timeout": 3601}, {"on_answer": 1}):
            with pytest.raises(InvalidArgumentError, match=next(iter(wrong))):
                client.query.ask(**{"name": "q", **wrong})


async def test_hung_handlers_are_bounded_and_harm_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    release, started = threading.Event(), []

    def hang(query: Query) -> None:
        started.append(query)
        release.wait(DEADLINE)

    monkeypatch.setattr(asking, "MAX_ASKED_QUERIES", 40)
    async with cluster(1) as [node], node.query.respond("a", hang), node.query.respond("b", hang):
        asks = [asyncio.create_task(node.query.ask("a", timeout=DEADLINE)) for _ in range(MAX_RUNNING_HANDLERS)]
        await until(lambda: len(started) == MAX_RUNNING_HANDLERS)
        assert statuses(await node.query.ask("a")) == {"n0": "busy"}
        asks += [asyncio.create_task(node.query.ask("b", timeout=DEADLINE)) for _ in range(4)]
        await until(lambda: len(started) == len(asks))
        with pytest.raises(ResourceExhaustedError, match="36 queries in flight"):
            await node.query.ask("b")
        release.set()
        assert all(result.ok for result in await asyncio.gather(*asks))


async def test_a_hung_responder_gets_no_queries_while_another_is_idle() -> None:
    async with cluster(1) as [node], grpc.aio.insecure_channel(node.client_address) as channel:
        hung = query_pb2_grpc.QueryServiceStub(channel).Respond(query_pb2.QueryServiceRespondRequest(name="q"))
        await hung.read()
        async with node.query.respond("q", lambda _: "healthy"):
            assert statuses(await node.query.ask("q", timeout=0.5)) == {"n0": "timed_out"}
            await until(lambda: not node.running.queries.responders._running)  # noqa: SLF001
            for _ in range(3):
                assert (await node.query.ask("q", timeout=DEADLINE)).ok


async def test_an_answer_that_reaches_another_node_counts_for_its_own_member() -> None:
    async with cluster(2) as nodes, AsyncExitStack() as stack:
        await agree(*nodes)
        channels = [await stack.enter_async_context(grpc.aio.insecure_channel(node.client_address)) for node in nodes]
        stubs = [query_pb2_grpc.QueryServiceStub(channel) for channel in channels]
        streams = [stub.Respond(query_pb2.QueryServiceRespondRequest(name="q"), timeout=DEADLINE) for stub in stubs]
        for stream in streams:
            await stream.read()
        asked = asyncio.create_task(nodes[0].query.ask("q", timeout=DEADLINE))
        queries = [(await stream.read()).query for stream in streams]
        for query, other, text in zip(queries, reversed(stubs), ("first", "second"), strict=True):
            answer = query_pb2.QueryServiceAnswerRequest(name="q", id=query.id, node_id="n9", payload={"text": text})
            assert not (await other.Answer(answer)).accepted
            answer.node_id = query.node_id
            assert [(await other.Answer(answer)).accepted for _ in range(2)] == [True, False]
        assert {answer.node_id: answer.payload for answer in await asked} == {"n0": "first", "n1": "second"}


@pytest.mark.skipif(sys.platform != "linux", reason="imitates the clocks of Linux")
async def test_a_query_expires_while_the_machine_is_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    query = query_pb2.Query(id="1", name="q", start_by_seconds=seconds_since_boot() + 60, timeout={"seconds": 60})
    read_clock = time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read_clock(clock) + 61 * (clock == time.CLOCK_BOOTTIME))
    answer = await responders.LocalResponders("n0").fetch_answer(query)
    assert answer.error == "the query arrived too late to run"


async def test_a_query_leaves_nothing_behind() -> None:
    async with cluster(2) as nodes, AsyncExitStack() as stack:
        await respond_everywhere(stack, nodes)
        await nodes[0].query.ask("echo", "x", timeout=0.3)

        def leftovers(node: Node) -> list[str]:
            queries = node.running.queries
            state = vars(queries.responders) | vars(queries.relay) | vars(queries)
            del state["max_unread_bytes"]  # a limit
            return [name for name, held in state.items() if isinstance(held, dict | set | int) and held]

        await until(lambda: all(sorted(leftovers(node)) == ["_streams", "built_in"] for node in nodes))


async def test_a_restarted_member_does_not_run_a_second_copy() -> None:
    query = query_pb2.Query(id="1", name="q", start_by_seconds=seconds_since_boot() + DEADLINE, timeout={"seconds": 9})
    first_sent_at = seconds_since_boot() - 1
    answer = await responders.LocalResponders("a").fetch_answer(query, first_sent_at)
    assert answer.status == query_pb2.ANSWER_STATUS_DIED


@pytest.mark.parametrize(
    ("entry", "allowed"),
    [
        ('role = "read"', set()),
        ('role = "write"', {"Ask", "Respond", "Answer"}),
        ('role = "write"\nquery = ["web/"]\nrespond = ["db/"]', {"Ask"}),
        ('role = "write"\nrespond = ["web/"]', {"Respond", "Answer"}),
    ],
)
def test_asking_and_responding_are_separate_permissions(entry: str, allowed: set[str]) -> None:
    rights = access.parse_access_file("", f"[[client]]\nanyone = true\n{entry}").find_rights("", [])
    request = query_pb2.QueryServiceAskRequest(name="web/reload")
    for method in ("QueryService/Ask", "QueryService/Respond", "QueryService/Answer", "ClusterService/Join"):
        check = PERMISSION_CHECKS[f"/gossip.v1.{method}"]
        if method.partition("/")[2] in allowed:
            check(rights, request)
        else:
            with pytest.raises(LocalError, match="use another token"):
                check(rights, request)


async def test_a_running_node_joins_only_its_own_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    lengthen(monkeypatch, "gossip_grpc.node.peers.new_seeds.CONTACT_TIMEOUT")
    async with (
        Node(config("a")) as a,
        Node(config("b")) as b,
        Node(config("a")) as namesake,
        Node(config("c", cluster="other")) as foreign,
    ):
        await b.kv.put("key", "value")
        for seed, problem in ((foreign, "belongs to 'other'"), (namesake, "also named a")):
            with pytest.raises(GossipError, match=problem):
                await a.join(seed.peer_address)
        for wrong in ((), ("0.0.0.0:1",)):
            with pytest.raises(InvalidArgumentError):
                await a.join(*wrong)
        assert [one.node_id for one in await a.join(foreign.peer_address, b.peer_address)] == ["", "b"]
        await agree(a, b)
        assert (await a.kv.get("key")).value == "value"
        assert [member.node_id for member in await a.members()] == ["a", "b"]
        assert len(await foreign.members()) == len(await namesake.members()) == 1


async def test_a_handler_that_stops_its_application_still_answers(monkeypatch):
    lengthen(monkeypatch, "gossip_grpc.client.streaming.responders.CLOSE_GRACE")
    async with cluster(1) as (node,):
        stop = asyncio.Event()

        async def shut_down(_):
            stop.set()
            await asyncio.sleep(0.01)
            return "bye"

        async with node.query.respond("stop", shut_down):
            asked = asyncio.create_task(node.query.ask("stop", timeout=DEADLINE))
            await stop.wait()
        assert [answer.payload for answer in await asked] == ["bye"]


def test_a_blocking_handler_that_stops_its_application_still_answers(monkeypatch):
    lengthen(monkeypatch, "gossip_grpc.client.streaming.responders.CLOSE_GRACE")
    stop = threading.Event()
    with testing.cluster(1) as (node,), ThreadPoolExecutor() as pool:
        with node.query.respond("stop", lambda _: stop.set() or time.sleep(0.05) or "bye"):
            asked = pool.submit(node.query.ask, "stop", timeout=DEADLINE)
            assert stop.wait(DEADLINE)
        assert [answer.payload for answer in asked.result()] == ["bye"]


async def test_a_handler_that_calls_exit_fails_its_answer():
    async with cluster(1) as (node,), node.query.respond("q", lambda _: sys.exit(2)):
        assert [answer.error for answer in await node.query.ask("q", timeout=DEADLINE)] == ["SystemExit: 2"]


def test_answers_are_received_while_a_callback_blocks(monkeypatch):
    has_first, has_second = threading.Event(), threading.Event()

    def record_answer(*fields):
        if "second" in fields:
            has_second.set()
        return Answer(*fields)

    def block(_):
        has_first.set()
        assert has_second.wait(DEADLINE)

    monkeypatch.setattr("gossip_grpc.client.operations.queries.Answer", record_answer)
    with (
        blocking_cluster(2) as (a, b),
        a.query.respond("q", lambda _: "first"),
        b.query.respond("q", lambda _: has_first.wait(DEADLINE) and "second"),
        Client(a.client_address) as client,
    ):
        assert [one.payload for one in client.query.ask("q", timeout=CALL_TIMEOUT, on_answer=block)] == [
            "first",
            "second",
        ]
