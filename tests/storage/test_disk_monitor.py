"""A node that cannot store writes says so, and a node whose disk is only slow still serves patient clients."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, contextmanager
from unittest.mock import patch

import grpc.aio
import pytest
from google.rpc.status_pb2 import Status
from grpc_health.v1 import health_pb2, health_pb2_grpc

from gossip_grpc import Node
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
from gossip_grpc.server.diagnostics import disk
from tests.nodes import agree, config, until
from tests.processes import DEADLINE
from tests.web.test_http import ask

SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch):
    monkeypatch.setattr(disk, "CHECK_INTERVAL", 0.05)
    monkeypatch.setattr(disk, "COMMIT_TIMEOUT", 0.2)


@asynccontextmanager
async def two_nodes(tmp_path):
    async with (
        asyncio.timeout(DEADLINE),
        Node(config("a", data_dir=str(tmp_path / "a"))) as a,
        Node(config("b", a, data_dir=str(tmp_path / "b"))) as b,
        grpc.aio.insecure_channel(a.client_address) as channel,
    ):
        await agree(a, b)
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


async def next_state(stream, *, is_ready, has_problem):
    while True:
        state = await stream.read()
        if (state.is_ready, bool(state.disk_problem)) == (is_ready, has_problem):
            return


@pytest.mark.parametrize("fault", ["full", "hung"])
async def test_a_node_leaves_its_load_balancer_only_while_another_member_can_write(tmp_path, fault):
    async with two_nodes(tmp_path) as (a, b, channel):
        states = cluster_pb2_grpc.ClusterServiceStub(channel).WatchNode(cluster_pb2.ClusterServiceWatchNodeRequest())
        health = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        assert (await health.read()).status == SERVING
        with broken_disk(a, fault):
            await a.kv.put("a", "1", durability="memory")
            await next_state(states, is_ready=False, has_problem=True)
            assert (await health.read()).status == NOT_SERVING
            paths = ("/readyz", "/readyz?exclude=disk", "/livez")
            assert [(await ask(a.http_address, path)).status for path in paths] == [503, 200, 200]
            assert "gossip_disk_failing 1" in (await ask(a.http_address, "/metrics")).text
            assert (await a.status()).storage.error
            command = [sys.executable, "-m", "gossip_grpc", "health", "--address", a.client_address]
            probe = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
            assert (probe.returncode, probe.stdout) == (0, "ready, but the node cannot write to its disk\n")
            with broken_disk(b, fault):
                await b.kv.put("b", "1", durability="memory")
                assert (await health.read()).status == SERVING
                await next_state(states, is_ready=True, has_problem=True)
                assert (await ask(a.http_address, "/readyz")).status == 200
            assert (await health.read()).status == NOT_SERVING
        assert (await health.read()).status == SERVING
        await next_state(states, is_ready=True, has_problem=False)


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
            monkeypatch.setattr(disk, "DEFAULT_WRITE_PATIENCE", 0.2)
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
    monkeypatch.setattr(disk, "DEFAULT_WRITE_PATIENCE", 0.0)
    async with Node(config(data_dir=str(tmp_path))) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        await put(channel, "first", DEADLINE)
        with broken_disk(node, "hung"):
            waiting = put(channel, "waiting", DEADLINE)
            await until(lambda: node.running.disk.problem)
            assert await put(channel, "memory", None, common_pb2.DURABILITY_MEMORY).code() is grpc.StatusCode.OK
        await waiting


async def test_a_large_commit_gets_more_time(tmp_path, monkeypatch):
    monkeypatch.setattr(disk, "COMMIT_TIMEOUT_PER_CHANGE", 0.001)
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
        return sum(task.get_coro().__name__ == "_finish_after_commit" for task in asyncio.all_tasks())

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

    monkeypatch.setattr(disk, "COMMIT_TIMEOUT", DEADLINE)
    async with two_nodes(tmp_path) as (a, _, channel):
        with broken_disk(a, "hung"):
            calls = [write_bulk(f"bulk{number}") for number in range(8)]
            await until(lambda: sum(client.calls for client in a.running.clients.list_busiest()) == 8)
            for key in (f"small{number}" for number in range(20)):  # a single one can overtake all bulk writes
                calls.append(put(channel, key, DEADLINE))
                await until(lambda key=key: a.engine.store.registers.get(key))
            assert sum(a.engine.store.registers.get(f"bulk{number}") is not None for number in range(8)) <= 3
        await asyncio.gather(*calls)
