"""Triggers each error reason at a running node, and checks the error that the caller receives over gRPC.

Also covers the requests that gRPC itself rejects.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, cast
from unittest.mock import ANY, patch

import grpc
import grpc.aio
import pytest
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo, RetryInfo
from grpc_status import rpc_status

from gossip_grpc.client import AsyncClient, GossipError
from gossip_grpc.core.members.membership import MemberChange, MemberState
from gossip_grpc.core.model.limits import FairQuota, Limits
from gossip_grpc.core.model.records import Origin
from gossip_grpc.core.writing.writes import Writes
from gossip_grpc.errors import Reason
from gossip_grpc.gen.gossip.v1 import (
    cluster_pb2,
    common_pb2,
    counter_pb2,
    history_pb2,
    kv_pb2,
    lock_pb2,
    peer_pb2,
    query_pb2,
)
from gossip_grpc.node.calls import session_waits
from gossip_grpc.node.conditions import admission
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.peers.member_calls import OutcomeUnknownError
from gossip_grpc.node.queries.asking import MAX_ASKED_QUERIES
from gossip_grpc.node.server.transport.statuses import MESSAGE_BYTES, RETRY_SECONDS, STATUS
from gossip_grpc.node.storage import writer
from gossip_grpc.node.watch.member_view import MAX_MEMBER_LOG_ENTRIES
from gossip_grpc.node.wire.links import PROTOCOL_VERSION
from gossip_grpc.process.config import Config
from gossip_grpc.process.security import ClusterKeyFile, tls
from tests.support.nodes import config, failing_disks
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.samples import member
from tests.support.timing import shorten

GET = "gossip.v1.KeyValueService/Get"
PUT = "gossip.v1.KeyValueService/Put"
PUT_MANY = "gossip.v1.KeyValueService/PutMany"
APPLY = "gossip.v1.KeyValueService/Apply"
LOCK = "gossip.v1.LockService/Lock"
PUSH = "gossip.v1.PeerService/Push"
WATCH = "gossip.v1.ClusterService/WatchMembers"

SOMETHING = common_pb2.Value(text="x")
CREATE = kv_pb2.KeyValueServiceApplyRequest(
    conditions=[{"key": "k", "absent": True}], puts=[{"key": "k", "value": SOMETHING}]
)
EVIL = [common_pb2.Origin(node_id="evil", generation=1)]


def put(**fields: Any) -> kv_pb2.KeyValueServicePutRequest:
    return kv_pb2.KeyValueServicePutRequest(**{"key": "k", "value": SOMETHING, **fields})


def push(
    *, sender: str = "evil", cluster: str = "default", protocol: int = PROTOCOL_VERSION, **fields: Any
) -> peer_pb2.PushRequest:
    who = peer_pb2.Sender(cluster=cluster, protocol=protocol, node_id=sender, generation=1, address="127.0.0.1:1")
    return peer_pb2.PushRequest(sender=who, **fields)


@dataclass
class Told:
    """The error that a failed call returns."""

    code: grpc.StatusCode
    message: str
    reason: str = ""
    domain: str = ""
    metadata: Any = None
    fields: Sequence[str] = ()
    retry: int | None = None


@dataclass
class Bench:
    """A node, and helpers that make its calls fail."""

    node: Node
    monkeypatch: pytest.MonkeyPatch

    async def fail(self, method: str, *requests: Message | bytes, timeout: float = DEADLINE) -> Told:  # noqa: ASYNC109  the call's deadline
        """Call any method at the listener that serves it, and read responses until the call fails."""
        address = self.node.peer_address if "PeerService" in method else self.node.client_address
        return await fail(address, method, *requests, timeout=timeout)


async def fail(address: str, method: str, *requests: Message | bytes, timeout: float = DEADLINE) -> Told:  # noqa: ASYNC109  as above
    raws = [one if isinstance(one, bytes) else one.SerializeToString() for one in requests]
    options = (("grpc.max_send_message_length", -1), ("grpc.use_local_subchannel_pool", 1))
    async with grpc.aio.insecure_channel(address, options=options) as channel:
        if len(raws) == 1:  # grpc.aio reports INTERNAL if a request stream's write races with the node's error
            call = channel.unary_stream(f"/{method}")(raws[0], timeout=timeout)
        else:
            call = channel.stream_stream(f"/{method}")(iter(raws), timeout=timeout)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            async for _ in call:
                pass
    return told_by(caught.value)


def told_by(error: grpc.aio.AioRpcError) -> Told:
    told = Told(error.code(), error.details() or "")
    status = rpc_status.from_call(cast("grpc.Call", error))
    if status is None:
        return told
    info, request, retry = ErrorInfo(), BadRequest(), RetryInfo()
    for detail in status.details:
        assert detail.Unpack(info) or detail.Unpack(request) or detail.Unpack(retry), detail
        if detail.Is(RetryInfo.DESCRIPTOR):
            told.retry = retry.retry_delay.ToSeconds()
    told.reason, told.domain, told.metadata = info.reason, info.domain, dict(info.metadata)
    told.fields = [violation.field for violation in request.field_violations]
    assert all(violation.description == told.message for violation in request.field_violations)
    return told


@dataclass
class Provocation:
    """How to trigger an error reason, and the field and metadata that the error must carry."""

    bring_about: Callable[[Bench], Awaitable[Told]]
    field: str
    metadata: dict[str, Any]
    settings: dict[str, Any]


PROVOCATIONS: dict[Reason, Provocation] = {}


def provokes(
    reason: Reason, field: str = "", metadata: dict[str, Any] | None = None, **settings: Any
) -> Callable[[Callable[[Bench], Awaitable[Told]]], None]:
    def register(bring_about: Callable[[Bench], Awaitable[Told]]) -> None:
        PROVOCATIONS[reason] = Provocation(bring_about, field, metadata or {}, settings)

    return register


@asynccontextmanager
async def bench(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, **settings: Any) -> AsyncIterator[Bench]:
    if settings.pop("disk", False):
        settings["data_dir"] = str(tmp_path / "data")
    if access := settings.pop("access", ""):
        file = tmp_path / "access.toml"
        file.write_text(access)
        settings["access_file"] = str(file)
    if settings.pop("secured", False):
        key = tmp_path / "cluster.key"
        key.touch(0o600)
        key.write_text(f"gossip-key-1:{'A' * 43}")
        settings["cluster_key_file"] = str(key)
    async with Node(config(**{"gossip_interval": 3600, **settings})) as node:
        if "join" not in settings:
            await node.wait_ready()
        yield Bench(node, monkeypatch)


@pytest.mark.real
@pytest.mark.parametrize("reason", Reason)
async def test_each_error_reaches_the_caller_with_its_reason(
    reason: Reason, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    provocation = PROVOCATIONS[reason]
    async with bench(monkeypatch, tmp_path, **provocation.settings) as made:
        told = await provocation.bring_about(made)
    assert (told.reason, told.domain) == (reason, "gossip-grpc")
    assert told.code is STATUS[reason]
    assert told.fields == ([provocation.field] if provocation.field else [])
    assert provocation.field in told.message
    assert told.retry == RETRY_SECONDS.get(reason)
    assert told.metadata == provocation.metadata


# Errors caused by clients


@provokes(Reason.INVALID_ARGUMENT, field="key")
async def _(bench: Bench) -> Told:
    return await bench.fail(PUT, put(key=""))


@provokes(Reason.KEY_NOT_FOUND)
async def _(bench: Bench) -> Told:
    return await bench.fail(GET, kv_pb2.KeyValueServiceGetRequest(key="nothing"))


@provokes(Reason.CLOCK_WRONG)
async def _(bench: Bench) -> Told:
    bench.monkeypatch.setattr(bench.node.running.vitals, "note_clocks", lambda _: None)
    bench.node.engine.writes.clock_skew = 3600.0
    return await bench.fail(PUT, put(ttl={"seconds": 60}))


@provokes(Reason.MALFORMED)
async def _(bench: Bench) -> Told:
    return await bench.fail(PUT, b"\xff\xff\xff\xff")


@provokes(Reason.NOT_IMPLEMENTED)
async def _(bench: Bench) -> Told:
    return await bench.fail("gossip.v1.KeyValueService/Rename", b"")


@provokes(Reason.MESSAGE_LIMIT)
async def _(bench: Bench) -> Told:
    told = await bench.fail(PUT, put(value=common_pb2.Value(data=b"x" * 12_000_000)))
    assert "has 12,000,013 bytes; at most 8,388,608 are allowed: max_value_bytes is 1,048,576" in told.message
    return told


@provokes(Reason.COUNTER_OVERFLOW, field="amount")
async def _(bench: Bench) -> Told:
    await bench.node.counter.add("c", 1)
    return await bench.fail(
        "gossip.v1.CounterService/Add", counter_pb2.CounterServiceAddRequest(key="c", amount=2**63 - 1)
    )


@provokes(Reason.RECORD_LIMIT, max_records=1)
async def _(bench: Bench) -> Told:
    await bench.node.kv.put("one", "v")
    return await bench.fail(PUT, put(key="two"))


@provokes(Reason.NO_DISK, field="durability")
async def _(bench: Bench) -> Told:
    return await bench.fail(PUT, put(durability=common_pb2.DURABILITY_DISK))


@provokes(Reason.NO_HISTORY)
async def _(bench: Bench) -> Told:
    return await bench.fail("gossip.v1.HistoryService/Get", history_pb2.HistoryServiceGetRequest(key="k"))


@provokes(Reason.MEMBER_NOT_FOUND)
async def _(bench: Bench) -> Told:
    return await bench.fail(
        "gossip.v1.ClusterService/ExplainMember", cluster_pb2.ClusterServiceExplainMemberRequest(node_id="nobody")
    )


@provokes(Reason.MEMBER_ALIVE)
async def _(bench: Bench) -> Told:
    return await bench.fail(
        "gossip.v1.ClusterService/ForgetMember", cluster_pb2.ClusterServiceForgetMemberRequest(node_id="a")
    )


@provokes(Reason.MEMBER_UNREACHABLE)
async def _(bench: Bench) -> Told:
    node, gone = bench.node, Origin("gone", 1)
    node.driver.step(partial(node.engine.on_push, gone, closed_port(), [member(gone)], None))
    return await bench.fail("gossip.v1.ClusterService/Ping", cluster_pb2.ClusterServicePingRequest(node_id="gone"))


# Sessions

ELSEWHERE = common_pb2.Session(clock=5, dots=[common_pb2.Dot(origin=EVIL[0], sequence=7)])


@provokes(Reason.SESSION_BEHIND, metadata={"missing": "evil/1:7", "missing_count": "1"})
async def _(bench: Bench) -> Told:
    bench.monkeypatch.setattr(session_waits, "_wait_timeout", lambda context: 0.2)
    return await bench.fail(GET, kv_pb2.KeyValueServiceGetRequest(key="k", session=ELSEWHERE))


@provokes(Reason.SESSION_LOST, metadata={"lost": "evil/1:7", "lost_count": "1"})
async def _(bench: Bench) -> Told:
    gone = Origin("evil", 1)
    bench.node.driver.step(partial(bench.node.engine.on_push, gone, "evil:1", [member(gone, left=True)], None))
    return await bench.fail(GET, kv_pb2.KeyValueServiceGetRequest(key="k", session=ELSEWHERE))


@provokes(Reason.SESSION_LIMIT)
async def _(bench: Bench) -> Told:
    bench.monkeypatch.setattr(FairQuota, "try_acquire", lambda *_: False)
    return await bench.fail(GET, kv_pb2.KeyValueServiceGetRequest(key="k", session=ELSEWHERE))


@provokes(Reason.CLOCK_POISON, field="session.clock")
async def _(bench: Bench) -> Told:
    return await bench.fail(PUT, put(session=common_pb2.Session(clock=2**61)))


# Watching


@provokes(Reason.JOIN_FAILED)
async def _(bench: Bench) -> Told:
    request = cluster_pb2.ClusterServiceJoinRequest(addresses=[bench.node.client_address])
    return await bench.fail("gossip.v1.ClusterService/Join", request)


@provokes(Reason.CONDITION_FAILED, metadata={"key": "k", "session": ANY})
async def _(bench: Bench) -> Told:
    await bench.node.kv.put("k", "taken")
    return await bench.fail(APPLY, CREATE)


@provokes(Reason.OUTCOME_UNKNOWN)
async def _(bench: Bench) -> Told:
    async def break_off(*_: object, **__: object) -> None:
        raise OutcomeUnknownError("closed")

    bench.monkeypatch.setattr(bench.node.engine.conditions, "route_call", lambda: "other")
    bench.monkeypatch.setattr(bench.node.driver.members, "call", break_off)
    return await bench.fail(APPLY, CREATE)


@provokes(Reason.NO_MAJORITY)
async def _(bench: Bench) -> Told:
    conditions = bench.node.engine.conditions
    bench.monkeypatch.setattr(conditions.rules, "list_unreached", lambda: ["b", "c"])
    return await bench.fail(APPLY, CREATE)


@provokes(Reason.DECISION_LIMIT)
async def _(bench: Bench) -> Told:
    bench.monkeypatch.setattr(admission, "MAX_CALLS", 0)
    bench.monkeypatch.setattr(admission, "WAIT_SHARE", 0)
    return await bench.fail(APPLY, CREATE)


@provokes(Reason.NO_VOTERS)
async def _(bench: Bench) -> Told:
    node, other = bench.node, Origin("other", 1)
    node.driver.step(partial(node.engine.on_push, other, closed_port(), [member(other)], None))
    return await bench.fail(APPLY, CREATE)


@provokes(Reason.LOCK_HELD, metadata={"token": ANY})
async def _(bench: Bench) -> Told:
    async with bench.node.lock("job"):
        return await bench.fail(LOCK, lock_pb2.LockServiceLockRequest(name="job", holder="second"))


@provokes(Reason.LOCK_LOST)
async def _(bench: Bench) -> Told:
    return await bench.fail(LOCK, lock_pb2.LockServiceLockRequest(name="job", token=1))


@provokes(Reason.COPIES_MISSING, metadata={"node_id": "a", "copies": "", "copy_count": "0"})
async def _(bench: Bench) -> Told:
    return await bench.fail("gossip.v1.ClusterService/WaitForCopies", cluster_pb2.ClusterServiceWaitForCopiesRequest())


@provokes(Reason.QUERY_LIMIT)
async def _(bench: Bench) -> Told:
    with ExitStack() as in_flight:
        for client in range(MAX_ASKED_QUERIES):
            in_flight.enter_context(bench.node.running.queries.admit_query(str(client)))
        return await bench.fail("gossip.v1.QueryService/Ask", query_pb2.QueryServiceAskRequest(name="q"))


@provokes(Reason.QUEUE_LIMIT)
async def _(bench: Bench) -> Told:
    with patch.object(bench.node.running.budget, "has_share", return_value=False):
        return await bench.fail("gossip.v1.ClusterService/GetStatus", b"")


@provokes(Reason.WATCH_LIMIT, max_watchers=0)
async def _(bench: Bench) -> Told:
    return await bench.fail(WATCH, b"")


async def fail_to_watch(bench: Bench, so_that: Callable[[], Coroutine[Any, Any, None]]) -> Told:
    """Read the snapshot, run `so_that`, and keep reading until the watch fails."""
    async with grpc.aio.insecure_channel(bench.node.client_address) as channel:
        watch: Any = channel.unary_stream(f"/{WATCH}")
        call = watch(b"", timeout=DEADLINE)
        await call.read()
        await call.read()
        ending = asyncio.create_task(so_that())

        async def read_on() -> None:
            while await call.read() is not grpc.aio.EOF:
                pass

        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await read_on()
        await ending
    return told_by(caught.value)


@provokes(Reason.SLOW_WATCHER, metadata={"resume_token": ANY})
async def _(bench: Bench) -> Told:
    node = bench.node

    async def much_happens() -> None:
        for _ in range(MAX_MEMBER_LOG_ENTRIES + 1):
            node.member_events.add(
                MemberChange("a", MemberState.ALIVE, MemberState.ALIVE, True, "updated its member record"),
                node.driver.now(),
            )

    told = await fail_to_watch(bench, much_happens)
    assert told.metadata["resume_token"].startswith("a/")
    return told


@provokes(Reason.STOPPING, metadata={"resume_token": ANY})
async def _(bench: Bench) -> Told:
    told = await fail_to_watch(bench, bench.node.stop)
    assert told.metadata["resume_token"].startswith("a/")
    return told


# The node's own state


@provokes(Reason.OUT_OF_SYNC, join=("127.0.0.1:1",), bootstrap_window=0.1, bootstrap_alone="on")
async def _(bench: Bench) -> Told:
    async with grpc.aio.insecure_channel(bench.node.client_address) as channel:
        call = channel.unary_stream(f"/{WATCH}")(b"", timeout=DEADLINE, metadata=[("gossip-prefer-in-sync", "pod")])
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            async for _ in call:
                pass
    return told_by(caught.value)


@provokes(Reason.NOT_READY, join=("127.0.0.1:1",), bootstrap_window=3600)
async def _(bench: Bench) -> Told:
    return await bench.fail(PUT, put())


@asynccontextmanager
async def broken_disk(bench: Bench) -> AsyncIterator[None]:
    """Make every commit fail inside the block."""
    storage = bench.node.storage
    assert storage is not None
    await storage.wait_saved(storage.ticket)  # what the node wrote when it started
    shorten(bench.monkeypatch, writer, "RETRY_INTERVAL", 0.01)
    with failing_disks():
        yield


@provokes(Reason.NOT_ON_DISK, disk=True)
async def _(bench: Bench) -> Told:
    async with broken_disk(bench):
        told = await bench.fail(PUT, put())
        assert (await bench.node.kv.get("k")).value == "x"
    return told


@provokes(Reason.DISK_FAILED, disk=True)
async def _(bench: Bench) -> Told:
    async with broken_disk(bench):
        await bench.fail(PUT, put())
        return await bench.fail(PUT, put(key="other"))


@provokes(Reason.INTERNAL)
async def _(bench: Bench) -> Told:
    def bug(*_: object, **__: object) -> None:
        raise RuntimeError("a secret of the node")

    bench.monkeypatch.setattr(Writes, "put", bug)
    told = await bench.fail(PUT, put())
    assert told.message == "internal error; see the node's log"
    return told


# Errors caused by peers


@provokes(Reason.FOREIGN_CLUSTER, field="sender.cluster")
async def _(bench: Bench) -> Told:
    return await bench.fail(PUSH, push(cluster="other"))


@provokes(Reason.INCOMPATIBLE_PROTOCOL, field="sender.protocol")
async def _(bench: Bench) -> Told:
    return await bench.fail(PUSH, push(protocol=99))


@provokes(Reason.WRONG_CERTIFICATE, field="sender.node_id", secured=True)
async def _(bench: Bench) -> Told:
    other = ClusterKeyFile(bench.node.config.cluster_key_file, "other").load()
    async with tls.connect_async(bench.node.peer_address, (), other) as channel:
        method: Any = channel.unary_unary(f"/{PUSH}")
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await method(push(sender="somebody").SerializeToString(), timeout=DEADLINE)
    return told_by(caught.value)


@provokes(Reason.UNAUTHENTICATED, access='[[client]]\ncertificate = "ann"\nrole = "read"')
async def _(bench: Bench) -> Told:
    return await bench.fail(GET, kv_pb2.KeyValueServiceGetRequest(key="k"))


@provokes(Reason.PERMISSION_DENIED, field="key", access='[[client]]\nanyone = true\nrole = "read"\nkv = ["a/"]')
async def _(bench: Bench) -> Told:
    return await bench.fail(GET, kv_pb2.KeyValueServiceGetRequest(key="k"))


@provokes(Reason.BROKEN_TRANSFER, field="chunk")
async def _(bench: Bench) -> Told:
    return await bench.fail(PUSH, push(delta=peer_pb2.Delta(), transfer=1, chunk=3))


@provokes(Reason.SYNC_LIMIT)
async def _(bench: Bench) -> Told:
    base = peer_pb2.Digest(run=bench.node.engine.store.run)
    begun = peer_pb2.Delta(header=peer_pb2.DeltaHeader(base=base, clock=1))
    async with grpc.aio.insecure_channel(bench.node.peer_address) as channel:
        begin: Any = channel.unary_unary(f"/{PUSH}")
        for number in range(Limits().max_inbound_syncs):
            await begin(push(sender=f"n{number}", delta=begun, transfer=1).SerializeToString(), timeout=DEADLINE)
    return await bench.fail(PUSH, push(sender="another", delta=begun, transfer=1))


# Details that only some errors have


@pytest.fixture
async def made(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[Bench]:
    async with bench(monkeypatch, tmp_path) as made:
        yield made


async def test_a_deleted_key_comes_with_the_session_of_its_deletion(made: Bench) -> None:
    await made.node.kv.put("k", "v")
    await made.node.kv.delete("k")
    told = await made.fail(GET, kv_pb2.KeyValueServiceGetRequest(key="k"))
    assert (told.reason, list(told.metadata)) == (Reason.KEY_NOT_FOUND, ["session"])


async def test_a_failed_upload_always_reports_the_number_written(made: Bench) -> None:
    def batch(*keys: str) -> Message:
        entries = [kv_pb2.PutManyEntry(key=key, value=SOMETHING) for key in keys]
        return kv_pb2.KeyValueServicePutManyRequest(entries=entries)

    for wrong in (batch(""), b"\xff\xff", b"x" * 9_000_000):
        told = await made.fail(PUT_MANY, batch("a", "b"), wrong)
        assert told.reason in (Reason.INVALID_ARGUMENT, Reason.MALFORMED, Reason.MESSAGE_LIMIT)
        assert told.metadata == {"written": "2", "session": ANY}


async def test_an_error_that_quotes_very_long_input_still_arrives(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(Config, "limits", Limits(max_key_bytes=4096))
    async with bench(monkeypatch, tmp_path) as made:
        for key in ("x" * 4096, "\x01\x02" * 2048, "é" * 2048):
            told = await made.fail(GET, kv_pb2.KeyValueServiceGetRequest(key=key))
            assert told.reason == Reason.KEY_NOT_FOUND
            assert len(told.message.encode()) <= MESSAGE_BYTES
            assert told.message.startswith("there is no value for ")
            assert told.message.endswith("...")


async def test_a_call_at_the_wrong_port_names_the_right_port(made: Bench) -> None:
    for address, method, which in (
        (made.node.client_address, PUSH, f"for clients, and peers call {made.node.peer_address}"),
        (made.node.peer_address, PUT, f"for peers, and clients call {made.node.client_address}"),
        (made.node.client_address, "shop.v1.Orders/Get", "for clients"),
    ):
        told = await fail(address, method, b"")
        assert (told.code, told.reason) == (grpc.StatusCode.UNIMPLEMENTED, Reason.NOT_IMPLEMENTED)
        assert f"this port is {which}" in told.message
        assert method in told.message


async def test_an_unknown_method_of_a_known_service_gets_its_siblings_instead_of_another_port(made: Bench) -> None:
    told = await fail(made.node.client_address, "gossip.v1.KeyValueService/Set", b"")
    assert (told.code, "Put" in told.message, "port" in told.message) == (grpc.StatusCode.UNIMPLEMENTED, True, False)


async def test_the_python_client_says_that_it_reached_a_port_for_peers(made: Bench) -> None:
    async with AsyncClient(made.node.peer_address) as client:
        with pytest.raises(GossipError, match="this port is for peers") as caught:
            await client.kv.put("k", "v")
    assert caught.value.reason == Reason.NOT_IMPLEMENTED


# Requests that gRPC rejects before they reach the node


@pytest.mark.parametrize(("method", "size"), [(PUT, 20_000_000), (PUSH, 9_000_000)])
async def test_a_message_too_large_for_grpc_is_rejected_by_grpc(made: Bench, method: str, size: int) -> None:
    told = await made.fail(method, b"x" * size)
    assert (told.code, told.reason) == (grpc.StatusCode.RESOURCE_EXHAUSTED, "")
    assert "larger than max" in told.message
    await made.node.kv.put("still", "here")


def test_every_reason_has_a_code() -> None:
    assert set(STATUS) == set(Reason)
