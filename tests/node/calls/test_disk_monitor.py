"""A node that cannot store writes says so, and a node whose disk is only slow still serves patient clients."""

import asyncio
import json
import sqlite3
import threading
from contextlib import asynccontextmanager, contextmanager
from tempfile import TemporaryDirectory
from unittest.mock import Mock, patch

import grpc.aio
import pytest
from click.testing import CliRunner
from google.rpc.status_pb2 import Status
from grpc_health.v1 import health_pb2, health_pb2_grpc

from gossip_grpc import AsyncClient, DeadlineError, GossipError, Node, UnavailableError
from gossip_grpc.cli.root import root
from gossip_grpc.client.transport import breaker
from gossip_grpc.common.backoff import Backoff
from gossip_grpc.core.messages import Records
from gossip_grpc.gen.gossip.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    common_pb2,
    kv_pb2,
    kv_pb2_grpc,
    pipeline_pb2,
    pipeline_pb2_grpc,
)
from gossip_grpc.node.calls import disk_monitor
from tests.node.web.test_http import ask
from tests.support.nodes import agree, config, settle, until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, outlast, shorten

SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING
WATCH_NODE = cluster_pb2.ClusterServiceWatchNodeRequest()


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch):
    shorten(monkeypatch, disk_monitor, "CHECK_INTERVAL", 0.05)
    shorten(monkeypatch, disk_monitor, "COMMIT_TIMEOUT", 0.2)


@asynccontextmanager
async def two_nodes(tmp_path):
    async with (
        asyncio.timeout(DEADLINE),
        Node(config("a", data_dir=str(tmp_path / "a"))) as a,
        Node(config("b", a, data_dir=str(tmp_path / "b"))) as b,
        grpc.aio.insecure_channel(a.client_address) as channel,
    ):
        await settle(a, b)
        yield a, b, channel


@contextmanager
def broken_disk(node, fault):
    repaired, commit = threading.Event(), node.storage._commit_batch  # noqa: SLF001

    def fail_commit(batch, *, closing):
        if fault == "full" and not repaired.is_set():
            raise sqlite3.OperationalError("database or disk is full")
        repaired.wait()
        commit(batch, closing=closing)

    with patch.object(node.storage, "_commit_batch", fail_commit):
        try:
            yield
        finally:
            repaired.set()


def put(channel, key, timeout, durability=common_pb2.DURABILITY_DISK):
    request = kv_pb2.KeyValueServicePutRequest(key=key, value={"text": "1"}, durability=durability)
    return kv_pb2_grpc.KeyValueServiceStub(channel).Put(request, timeout=timeout)


async def run_health(node, *options, code=0):
    result = await asyncio.to_thread(CliRunner().invoke, root, ["health", "--address", node.client_address, *options])
    assert result.exit_code == code, result.output
    return result.output


@asynccontextmanager
async def draining_node(tmp_path):
    async with two_nodes(tmp_path) as (a, b, channel):
        await a.kv.put("flag", "on")
        with broken_disk(a, "hung"):
            await a.kv.put("unsaved", "1", durability="memory")
            await until(lambda: a.running.disk.should_drain)
            yield a, b, channel


async def next_state(stream, *, is_ready, has_problem):
    while True:
        state = await stream.read()
        if (state.is_ready, bool(state.disk_problem)) == (is_ready, has_problem):
            return


@pytest.mark.parametrize("fault", ["full", "hung"])
@pytest.mark.real
async def test_a_node_leaves_its_load_balancer_only_while_another_member_can_write(tmp_path, fault):
    async with two_nodes(tmp_path) as (a, b, channel):
        states = cluster_pb2_grpc.ClusterServiceStub(channel).WatchNode(WATCH_NODE)
        health = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        assert (await health.read()).status == SERVING
        with broken_disk(a, fault):
            await a.kv.put("a", "1", durability="memory")
            await next_state(states, is_ready=True, has_problem=True)
            assert (await health.read()).status == NOT_SERVING
            state = await cluster_pb2_grpc.ClusterServiceStub(channel).WatchNode(WATCH_NODE).read()
            assert state.is_ready
            paths = ("/readyz", "/readyz?exclude=disk", "/livez")
            assert [(await ask(a.http_address, path)).status for path in paths] == [503, 200, 200]
            assert "gossip_disk_failing 1" in (await ask(a.http_address, "/metrics")).text
            assert (await a.status()).storage.error
            assert "it cannot write to its disk" in await run_health(a, code=3)
            with broken_disk(b, fault):
                await b.kv.put("b", "1", durability="memory")
                assert (await health.read()).status == SERVING
                await next_state(states, is_ready=True, has_problem=True)
                assert (await ask(a.http_address, "/readyz")).status == 200
                assert await run_health(a) == "ready, but the node cannot write to its disk\n"
                assert json.loads(await run_health(a, "--output", "json"))["disk_problem"] == "cannot write to its disk"
            assert (await health.read()).status == NOT_SERVING
        assert (await health.read()).status == SERVING
        await next_state(states, is_ready=True, has_problem=False)


@pytest.mark.parametrize("kind", ["without a disk", "without a vote", "for local clients", "at another site"])
@pytest.mark.real
async def test_a_node_stays_in_its_load_balancer_if_the_writable_member_is_not_behind_it(tmp_path, kind):
    settings = {
        "without a disk": {"data_dir": ""},
        "without a vote": {"voter": "off"},
        "for local clients": {"client_listen": f"unix:{tmp_path}/s"},
        "at another site": {"profile": "wan", "zone": "branch"},
    }[kind]
    own = {"profile": "wan", "zone": "office"} if "zone" in settings else {}
    async with (
        Node(config("a", data_dir=str(tmp_path / "a"), **own)) as a,
        Node(config("b", a, **{"data_dir": str(tmp_path / "b")} | settings)) as b,
    ):
        await agree(a, b)
        await until(lambda: "b" in a.engine.view.membership.directory.reachable_peers())
        monitor = a.running.disk
        search = patch.object(monitor, "_find_writable_peers", wraps=monitor._find_writable_peers)  # noqa: SLF001
        with broken_disk(a, "full"), search as searches:
            with pytest.raises(GossipError, match="disk is full"):
                await a.kv.put("a", "1")
            await until(lambda: searches.call_count > 1)
            assert (await ask(a.http_address, "/readyz")).status == 200


@pytest.mark.real
async def test_a_draining_node_fails_the_health_check_of_every_caller(tmp_path):
    async with draining_node(tmp_path) as (a, _, channel):
        check = health_pb2_grpc.HealthStub(channel).Check
        assert (await check(health_pb2.HealthCheckRequest())).status == NOT_SERVING
        assert (await check(health_pb2.HealthCheckRequest(service="gossip.v1.KeyValueService"))).status == NOT_SERVING
        servicer = a._servers.standard_services[1].health  # noqa: SLF001  Python cannot omit its user agent
        for header in ("user-agent", "gossip-client"):
            caller = Mock(**{"invocation_metadata.return_value": [(header, "kube-probe/1.34")]})
            assert (await servicer.Check(health_pb2.HealthCheckRequest(), caller)).status == NOT_SERVING


async def test_writes_that_time_out_at_a_hung_disk_stop_no_reads_of_a_fail_fast_client(tmp_path, monkeypatch):
    monkeypatch.setattr(breaker, "REOPEN_BACKOFF", Backoff(3600, 3600))
    monkeypatch.setattr(disk_monitor.DiskMonitor, "check_write", lambda *_, **__: None)  # as early in a stall
    async with draining_node(tmp_path) as (a, _, _), AsyncClient(a.client_address, fail_fast=True) as client:
        await client.kv.get("flag", timeout=CALL_TIMEOUT)
        for _ in range(2):
            await until(lambda: client.problem is None)
            with pytest.raises(DeadlineError):
                await client.kv.put("key", "1", timeout=0.1)
        with pytest.raises(UnavailableError, match="was not sent"):
            await client.kv.put("key", "1")
        assert (await client.kv.get("flag", timeout=CALL_TIMEOUT)).value == "on"


@pytest.mark.parametrize("other_http", ["127.0.0.1:0", ""])
@pytest.mark.real
async def test_a_node_that_serves_only_http_leaves_its_balancer_if_another_one_serves_http(tmp_path, other_http):
    def without_grpc(name, *seeds, **settings):
        return config(name, *seeds, data_dir=str(tmp_path / name), client_listen=f"unix:{sockets}/{name}", **settings)

    with TemporaryDirectory() as sockets:  # a short path
        async with Node(without_grpc("a")) as a, Node(without_grpc("b", a, http_listen=other_http)) as b:
            await agree(a, b)
            members = a.driver.members
            with broken_disk(a, "full"), patch.object(members, "call_address", wraps=members.call_address) as probes:
                await a.kv.put("a", "1", durability="memory")
                await until(lambda: a.running.disk.problem and probes.call_count > 3)
                assert (await ask(a.http_address, "/readyz")).status == (503 if other_http else 200)


@pytest.mark.real
async def test_an_open_http_port_sends_no_local_client_away(tmp_path, monkeypatch):
    def local(name, *seeds):
        return Node(config(name, *seeds, data_dir=str(tmp_path / name), client_listen=f"unix:{sockets}/{name}"))

    monkeypatch.setattr(disk_monitor, "DEFAULT_WRITE_PATIENCE", 0.1)
    with TemporaryDirectory() as sockets:
        async with local("a") as a, local("b", a) as b, grpc.aio.insecure_channel(f"unix:{sockets}/a") as channel:
            await agree(a, b)
            with broken_disk(a, "hung"):
                await a.kv.put("a", "1", durability="memory")
                await until(lambda: a.running.disk.should_drain)
                await put(channel, "local", DEADLINE, common_pb2.DURABILITY_MEMORY)
                request = health_pb2.HealthCheckRequest(service="gossip.v1.KeyValueService")
                assert (await health_pb2_grpc.HealthStub(channel).Check(request)).status == SERVING


async def test_a_new_client_reads_at_a_hung_disk_and_writes_at_its_next_address(tmp_path):
    async with draining_node(tmp_path) as (a, b, _):
        async with AsyncClient([a.client_address, closed_port()], shuffle=False, fail_fast=True) as reader:
            assert (await reader.kv.get("flag", timeout=CALL_TIMEOUT)).value == "on"
        async with AsyncClient([a.client_address, b.client_address], shuffle=False) as writer:
            await writer.kv.put("key", "1", timeout=CALL_TIMEOUT)
        assert b.engine.store.registers.get("key").origin.node_id == "b"


async def test_a_hung_disk_rejects_only_the_writes_that_would_not_wait_for_it(tmp_path, monkeypatch):
    async with two_nodes(tmp_path) as (a, b, channel):
        with broken_disk(a, "hung"):
            waiting = put(channel, "waiting", DEADLINE)
            await until(lambda: a.running.disk.should_drain)
            patient = put(channel, "patient", DEADLINE)
            await put(channel, "memory", DEADLINE, common_pb2.DURABILITY_MEMORY)
            await until(lambda: a.engine.store.registers.get("patient"))
            attempt = 0
            while await put(channel, f"hasty{attempt}", 0.5).code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                attempt += 1
            assert a.engine.store.registers.get(f"hasty{attempt}") is None
            shorten(monkeypatch, disk_monitor, "DEFAULT_WRITE_PATIENCE", 0.2)
            await asyncio.sleep(disk_monitor.DEFAULT_WRITE_PATIENCE)
            entries = kv_pb2.KeyValueServicePutManyRequest(entries=[{"key": "many", "value": {"text": "1"}}])
            for call in (
                put(channel, "no deadline", None),
                put(channel, "late", DEADLINE, common_pb2.DURABILITY_MEMORY),
                kv_pb2_grpc.KeyValueServiceStub(channel).PutMany(iter([entries])),
            ):
                assert await call.code() is grpc.StatusCode.UNAVAILABLE
                assert (await call.trailing_metadata())["gossip-reason"] == "DISK_FAILED"
            await a.kv.put("embedded", "1", durability="memory")
        await asyncio.gather(waiting, patient)
        await put(channel, "after", None)
        await agree(a, b)


async def test_a_hung_disk_rejects_no_write_without_another_member(tmp_path, monkeypatch):
    async with Node(config(data_dir=str(tmp_path))) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        await put(channel, "first", DEADLINE)
        with broken_disk(node, "hung"):
            waiting = put(channel, "waiting", DEADLINE)
            await until(lambda: node.running.disk.problem)
            await outlast(monkeypatch, disk_monitor, "DEFAULT_WRITE_PATIENCE")
            assert await put(channel, "memory", None, common_pb2.DURABILITY_MEMORY).code() is grpc.StatusCode.OK
        await waiting


async def test_a_large_commit_gets_more_time(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_monitor, "COMMIT_TIMEOUT_PER_CHANGE", 0.001)
    async with two_nodes(tmp_path) as (a, _, _):
        await a.kv.put("saved", "1")
        with broken_disk(a, "hung"):
            await a.kv.put_many({f"k{number}": "1" for number in range(1000)}, durability="memory")
            await until(lambda: a.storage.operation and a.storage.operation.changes >= 1000)
            await asyncio.sleep(0.5)
            assert not a.running.disk.problem
            await until(lambda: a.running.disk.problem)


def pipelined_puts(*ids):
    requests = [kv_pb2.KeyValueServicePutRequest(key=f"k{number}", value={"text": "1"}) for number in ids]
    calls = [
        {"id": number, "method": "/gossip.v1.KeyValueService/Put", "request": request.SerializeToString()}
        for number, request in zip(ids, requests, strict=True)
    ]
    return pipeline_pb2.PipelineServiceCallRequest(calls=calls)


async def read_answers(stream, count):
    answers = []
    while len(answers) < count:
        answers += (await stream.read()).answers
    return answers


async def test_pipelined_writes_wait_for_the_disk_without_a_task_each(tmp_path):
    async with two_nodes(tmp_path) as (a, _, channel):
        stream = pipeline_pb2_grpc.PipelineServiceStub(channel).Call()
        await stream.read()
        tasks = len(asyncio.all_tasks())
        with broken_disk(a, "hung"):
            await stream.write(pipelined_puts(*range(1, 201)))
            await until(lambda: a.engine.store.registers.get("k200"))
            read = {"id": 300, "method": "/gossip.v1.KeyValueService/List"}
            await stream.write(pipeline_pb2.PipelineServiceCallRequest(cancelled_ids=[1], calls=[read]))
            assert [answer.id for answer in await read_answers(stream, 1)] == [300]
            assert len(asyncio.all_tasks()) < tasks + 100
        answers = await read_answers(stream, 199)
        assert {answer.id for answer in answers if not answer.HasField("status")} == set(range(2, 201))


async def test_cancelled_pipelined_writes_leave_no_task_behind_while_the_disk_hangs(tmp_path):
    def count_waiting_tasks():
        return sum(task.get_coro().__name__ == "_finish_calls" for task in asyncio.all_tasks())

    async with two_nodes(tmp_path) as (a, _, channel):
        stream = pipeline_pb2_grpc.PipelineServiceStub(channel).Call()
        await stream.read()
        with broken_disk(a, "hung"):
            await stream.write(pipelined_puts(1, 2))
            await until(lambda: a.engine.store.registers.get("k2") and count_waiting_tasks())
            await stream.write(pipeline_pb2.PipelineServiceCallRequest(cancelled_ids=[1, 2]))
            await until(lambda: not count_waiting_tasks())
        await stream.write(pipelined_puts(3))
        assert [answer.id for answer in await read_answers(stream, 1)] == [3]


async def test_pipelined_writes_fail_if_their_commit_does(tmp_path):
    async with two_nodes(tmp_path) as (a, _, channel):
        stream = pipeline_pb2_grpc.PipelineServiceStub(channel).Call()
        await stream.read()
        with broken_disk(a, "full"):
            await stream.write(pipelined_puts(1, 2, 3))
            messages = [Status.FromString(answer.status).message for answer in await read_answers(stream, 3)]
        assert all("disk is full" in message for message in messages), messages


@pytest.mark.parametrize("fault", ["full", "hung"])
async def test_a_saved_write_is_sent_although_it_shares_its_message_with_an_unsaved_one(tmp_path, fault):
    def list_sent_keys():
        messages = [call.args[0].message for call in write.call_args_list]
        return {record.slot for message in messages if isinstance(message, Records) for record in message.records}

    async with two_nodes(tmp_path) as (a, b, _):
        await a.kv.put("saved", "1")
        await agree(a, b)
        await until(lambda: "b" in a.driver.protocol.links.open)
        with broken_disk(a, fault), patch.object(a.driver.streams, "write", wraps=a.driver.streams.write) as write:
            await a.kv.put("unsaved", "1", durability="memory")
            await a.driver.wait_submitted()
            records = [a.engine.store.registers.get(key) for key in ("saved", "unsaved")]
            a.driver.step(lambda _: a.driver.protocol.links.send("b", Records(records)))
            await until(lambda: "saved" in list_sent_keys())
            assert "unsaved" not in list_sent_keys()


@pytest.mark.parametrize("method", ["Put", "PutMany"])
async def test_bulk_writes_do_not_pile_up_in_the_commit_for_which_a_small_write_waits(tmp_path, monkeypatch, method):
    def write_bulk(key):
        entry, stub = {"key": key, "value": {"data": bytes(100_000)}}, kv_pb2_grpc.KeyValueServiceStub(channel)
        if method == "Put":
            return stub.Put(kv_pb2.KeyValueServicePutRequest(**entry))
        return stub.PutMany(iter([kv_pb2.KeyValueServicePutManyRequest(entries=[entry])]))

    monkeypatch.setattr(disk_monitor, "COMMIT_TIMEOUT", DEADLINE)
    async with two_nodes(tmp_path) as (a, _, channel):
        with broken_disk(a, "hung"):
            calls = [write_bulk(f"bulk{number}") for number in range(8)]
            await until(lambda: sum(client.calls for client in a.running.clients.list_busiest()) == 8)
            for key in (f"small{number}" for number in range(20)):  # a single one can overtake all bulk writes
                calls.append(put(channel, key, DEADLINE))
                await until(lambda key=key: a.engine.store.registers.get(key))
            assert sum(a.engine.store.registers.get(f"bulk{number}") is not None for number in range(8)) <= 3
        await asyncio.gather(*calls)
