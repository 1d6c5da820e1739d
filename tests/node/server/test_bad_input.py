"""Invalid requests from the network get the right status and reason, and change nothing.

The error names the invalid field, and the node keeps serving.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, cast

import grpc
import grpc.aio
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo
from grpc_status import rpc_status

from gossip_grpc.gen.gossip.v1 import cluster_pb2, common_pb2, counter_pb2, kv_pb2, peer_pb2, set_pb2
from gossip_grpc.node.embedding.node import Node
from gossip_grpc.node.wire.common import encode_page_token
from gossip_grpc.node.wire.links import PROTOCOL_VERSION
from tests.support.nodes import config

Code = grpc.StatusCode
text = common_pb2.Value(text="x")
me = peer_pb2.Sender(cluster="default", protocol=PROTOCOL_VERSION, node_id="evil", generation=1, address="127.0.0.1:1")
foreign = peer_pb2.Sender(
    cluster="other", protocol=PROTOCOL_VERSION, node_id="evil", generation=1, address="127.0.0.1:1"
)
origins = [common_pb2.Origin(node_id="evil", generation=1)]


@dataclass
class Case:
    """A request that must be rejected."""

    method: str
    request: Message | bytes
    code: grpc.StatusCode
    reason: str
    field: str = ""


def kv(method: str, request: Message | bytes, field: str, reason: str = "INVALID_ARGUMENT") -> Case:
    return Case(f"KeyValueService/{method}", request, Code.INVALID_ARGUMENT, reason, field)


def counter(method: str, request: Message, field: str) -> Case:
    return Case(f"CounterService/{method}", request, Code.INVALID_ARGUMENT, "INVALID_ARGUMENT", field)


def sets(method: str, request: Message, field: str) -> Case:
    return Case(f"SetService/{method}", request, Code.INVALID_ARGUMENT, "INVALID_ARGUMENT", field)


def push(
    delta: peer_pb2.Delta,
    field: str,
    *,
    code: grpc.StatusCode = Code.INVALID_ARGUMENT,
    reason: str = "MALFORMED",
    **more: Any,
) -> Case:
    return Case("PeerService/Push", peer_pb2.PushRequest(sender=me, delta=delta, **more), code, reason, field)


def register(**fields: Any) -> peer_pb2.RegisterRecord:
    return peer_pb2.RegisterRecord(**{"origin": 0, "sequence": 1, "clock": 1, "key": "k", "text": "v", **fields})


def delta(*registers: peer_pb2.RegisterRecord, **fields: Any) -> peer_pb2.Delta:
    return peer_pb2.Delta(**{"origins": origins, "registers": registers, **fields})


def pull(digest: peer_pb2.Digest, field: str) -> Case:
    request = peer_pb2.PullRequest(sender=me, digest=digest)
    return Case("PeerService/Pull", request, Code.INVALID_ARGUMENT, "MALFORMED", field)


def sent_by(code: grpc.StatusCode, reason: str, field: str, **changed: Any) -> list[Case]:
    sender = peer_pb2.Sender()
    sender.CopyFrom(me)
    for name, value in changed.items():
        setattr(sender, name, value)
    return [
        Case("PeerService/Push", peer_pb2.PushRequest(sender=sender, delta=delta(register())), code, reason, field),
        Case("PeerService/Pull", peer_pb2.PullRequest(sender=sender), code, reason, field),
    ]


def probe(field: str, code: grpc.StatusCode = Code.INVALID_ARGUMENT, reason: str = "MALFORMED", **changed: Any) -> Case:
    fields = {"sender": me, "target_node_id": "n2", **changed}
    return Case("PeerService/Probe", peer_pb2.ProbeRequest(**fields), code, reason, field)


def unknown_digest(**fields: Any) -> peer_pb2.Digest:
    return peer_pb2.Digest(origins=[peer_pb2.OriginDigest(origin=origins[0], **fields)])


HEADER = peer_pb2.DeltaHeader(base=unknown_digest(sequence=5), snapshot=unknown_digest(sequence=9))
JUNK = "*?"
NOT_UTF8 = encode_page_token("kv ", b"\xff")
FORGED = "AAAAAAAAAAAAAA"
LONG_KEY = "k" * 513
BIG = 1 << 20

CASES = {
    # Clients
    "get: empty key": kv("Get", kv_pb2.KeyValueServiceGetRequest(), "key"),
    "put: empty key": kv("Put", kv_pb2.KeyValueServicePutRequest(value=text), "key"),
    "put: oversize key": kv("Put", kv_pb2.KeyValueServicePutRequest(key=LONG_KEY, value=text), "key"),
    "put: no value": kv("Put", kv_pb2.KeyValueServicePutRequest(key="k"), "value"),
    "put: value without kind": kv("Put", kv_pb2.KeyValueServicePutRequest(key="k", value=common_pb2.Value()), "value"),
    "put: oversize text": kv(
        "Put", kv_pb2.KeyValueServicePutRequest(key="k", value=common_pb2.Value(text="x" * (BIG + 1))), "value"
    ),
    "put: a time to live of 0": kv("Put", kv_pb2.KeyValueServicePutRequest(key="k", value=text, ttl=Duration()), "ttl"),
    "put: a negative time to live": kv(
        "Put", kv_pb2.KeyValueServicePutRequest(key="k", value=text, ttl=Duration(seconds=-1)), "ttl"
    ),
    "put: nanoseconds of two seconds": kv(
        "Put", kv_pb2.KeyValueServicePutRequest(key="k", value=text, ttl=Duration(nanos=2 * 10**9)), "ttl.nanos"
    ),
    "put: a 5 MiB message": kv(
        "Put", kv_pb2.KeyValueServicePutRequest(key="k", value=common_pb2.Value(data=b"x" * (5 * BIG))), "value"
    ),
    "put: junk instead of a message": kv("Put", b"\xff\xff\xff\xff", "", "MALFORMED"),
    "put: a wrong type (key as a number)": kv("Put", b"\x0a\x80", "", "MALFORMED"),
    "put: a key that is not UTF-8": kv("Put", b"\x0a\x02\xc3\x28", "", "MALFORMED"),
    "delete: empty key": kv("Delete", kv_pb2.KeyValueServiceDeleteRequest(), "key"),
    "list: negative page size": kv("List", kv_pb2.KeyValueServiceListRequest(page_size=-1), "page_size"),
    "list: oversize prefix": kv("List", kv_pb2.KeyValueServiceListRequest(prefix="k" * 4097), "prefix"),
    "list: forged page token": kv("List", kv_pb2.KeyValueServiceListRequest(page_token=FORGED), "page_token"),
    "list: forged page token that is not UTF-8": kv(
        "List", kv_pb2.KeyValueServiceListRequest(page_token=NOT_UTF8), "page_token"
    ),
    "counter get: empty key": counter("Get", counter_pb2.CounterServiceGetRequest(), "key"),
    "counter add: empty key": counter("Add", counter_pb2.CounterServiceAddRequest(amount=1), "key"),
    "counter reset: oversize key": counter("Reset", counter_pb2.CounterServiceResetRequest(key="k" * 4097), "key"),
    "counter list: forged page token": counter(
        "List", counter_pb2.CounterServiceListRequest(page_token=FORGED), "page_token"
    ),
    "set get: empty key": sets("Get", set_pb2.SetServiceGetRequest(), "key"),
    "set get: forged page token": sets("Get", set_pb2.SetServiceGetRequest(key="k", page_token=FORGED), "page_token"),
    "set add: no elements": sets("Add", set_pb2.SetServiceAddRequest(key="k"), "elements"),
    "set add: too many elements": sets(
        "Add", set_pb2.SetServiceAddRequest(key="k", elements=[text] * 1001), "elements"
    ),
    "set add: empty element": sets(
        "Add", set_pb2.SetServiceAddRequest(key="k", elements=[text, common_pb2.Value(text="")]), "elements[1]"
    ),
    "set add: unset element": sets(
        "Add", set_pb2.SetServiceAddRequest(key="k", elements=[common_pb2.Value()]), "elements[0]"
    ),
    "set add: oversize element": sets(
        "Add",
        set_pb2.SetServiceAddRequest(key="k", elements=[common_pb2.Value(data=b"x" * 65_537)]),
        "elements[0]",
    ),
    "set contains: no elements": sets("Contains", set_pb2.SetServiceContainsRequest(key="k"), "elements"),
    "set remove: no elements": sets("Remove", set_pb2.SetServiceRemoveRequest(key="k"), "elements"),
    "set list: negative page size": sets("List", set_pb2.SetServiceListRequest(page_size=-5), "page_size"),
    "members: forged page token": Case(
        "ClusterService/ListMembers",
        cluster_pb2.ClusterServiceListMembersRequest(page_token=FORGED),
        Code.INVALID_ARGUMENT,
        "INVALID_ARGUMENT",
        "page_token",
    ),
    "members: no status": Case(
        "ClusterService/ListMembers",
        cluster_pb2.ClusterServiceListMembersRequest(
            statuses=[cluster_pb2.MEMBER_STATUS_DEAD, cluster_pb2.MEMBER_STATUS_UNSPECIFIED]
        ),
        Code.INVALID_ARGUMENT,
        "INVALID_ARGUMENT",
        "statuses[1]",
    ),
    "set tags: not printable": Case(
        "ClusterService/SetTags",
        cluster_pb2.ClusterServiceSetTagsRequest(tags={"a": "\x00"}),
        Code.INVALID_ARGUMENT,
        "INVALID_ARGUMENT",
        "tags",
    ),
    "watch: junk token": Case(
        "ClusterService/WatchMembers",
        cluster_pb2.ClusterServiceWatchMembersRequest(resume_token="a/b"),  # noqa: S106 - no secret
        Code.INVALID_ARGUMENT,
        "INVALID_ARGUMENT",
        "resume_token",
    ),
    # Peers. tests/node/wire/test_records.py covers what the codec rejects; here each method has one such case.
    **{
        f"sender: {name} ({case.method})": case
        for name, cases in {
            "foreign cluster": sent_by(Code.FAILED_PRECONDITION, "FOREIGN_CLUSTER", "sender.cluster", cluster="other"),
            "junk name": sent_by(Code.INVALID_ARGUMENT, "MALFORMED", "sender.node_id", node_id="a b"),
        }.items()
        for case in cases
    },
    "push: origin index outside the table": push(delta(register(origin=7)), "delta.registers[0].origin"),
    "push: clock above 2^62": push(delta(register(clock=2**62 + 1)), "", reason="CLOCK_POISON"),
    "push: clock that nobody can have yet": push(delta(register(clock=2**62)), "", reason="CLOCK_POISON"),
    "push: delta made for another state": push(
        delta(register(), header=HEADER),
        "delta.header.base.run",
        code=Code.ABORTED,
        reason="BROKEN_TRANSFER",
        transfer=1,
    ),
    "push: a superseded chunk without a transfer": push(delta(register(), superseded=True), "transfer"),
    "push: a member of a megabyte": push(
        delta(members=[peer_pb2.MemberRecord(sequence=1, clock=1, incarnation=1, peer_address="a:1", zone="z" * BIG)]),
        "delta.members[0]",
    ),
    "push: a delta of a poisonous clock": push(
        peer_pb2.Delta(header=peer_pb2.DeltaHeader(base=peer_pb2.Digest(), clock=2**62 + 1), complete=True),
        "",
        reason="CLOCK_POISON",
        transfer=1,
    ),
    "push: a 5 MiB message": push(
        delta(register(text="x" * (5 * BIG))), "", code=Code.RESOURCE_EXHAUSTED, reason="MESSAGE_LIMIT"
    ),
    "push: junk instead of a message": Case("PeerService/Push", b"\xff\xff", Code.INVALID_ARGUMENT, "MALFORMED"),
    "pull: a floor above the sequence": pull(unknown_digest(sequence=3, floor=4), "digest.origins[0].floor"),
    # Failure detection
    "probe: foreign cluster": probe("sender.cluster", Code.FAILED_PRECONDITION, "FOREIGN_CLUSTER", sender=foreign),
    "probe: no target": probe("target_node_id", target_node_id=""),
    "probe: junk for a target": probe("target_node_id", target_node_id=JUNK),
}


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with Node(config("n1", gossip_interval=3600)) as node:
        await node.kv.put("old", "value")
        await node.set.add("s", "a")
        # The node validates clocks only after its first sync, so complete one digest exchange with equal hashes.
        node.engine.lifecycle.is_synced = True
        yield node


@pytest.mark.parametrize("name", CASES)
async def test_bad_input_gets_its_status_and_changes_nothing(node: Node, name: str) -> None:
    case = CASES[name]
    before = node.engine.digest()[1], node.engine.store.clock.time
    error = await refused(node, case)
    assert error.code() is case.code, error.details()
    info, request = details(error)
    assert (info.domain, info.reason) == ("gossip-grpc", case.reason)
    assert [violation.field for violation in request.field_violations] == ([case.field] if case.field else [])
    assert case.field in (error.details() or "")
    assert (node.engine.digest()[1], node.engine.store.clock.time) == before
    assert (await node.kv.get("old")).value == "value"
    await node.kv.put("new", "value")


async def test_a_page_ends_before_it_grows_beyond_its_limit(node: Node) -> None:
    for number in range(4):
        await node.kv.put(f"big{number}", "x" * 600_000)
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        token, pages = "", []
        while True:
            request = kv_pb2.KeyValueServiceListRequest(prefix="big", page_token=token)
            raw = await stub(channel, "KeyValueService/List")(request.SerializeToString(), timeout=180)
            response = kv_pb2.KeyValueServiceListResponse.FromString(raw)
            pages.append([entry.key for entry in response.entries])
            token = response.next_page_token
            if not token:
                break
    assert pages == [["big0"], ["big1"], ["big2"], ["big3"]]


async def test_unknown_fields_are_ignored(node: Node) -> None:
    known = kv_pb2.KeyValueServicePutRequest(key="k", value=text).SerializeToString()
    unknown = b"\xba\x3e\x04junk"  # field 999, length-delimited
    async with grpc.aio.insecure_channel(node.client_address) as channel:
        await stub(channel, "KeyValueService/Put")(known + unknown, timeout=180)
    assert (await node.kv.get("k")).value == "x"


async def refused(node: Node, case: Case) -> grpc.aio.AioRpcError:
    raw = case.request if isinstance(case.request, bytes) else case.request.SerializeToString()
    address = node.peer_address if case.method.startswith("PeerService") else node.client_address
    async with grpc.aio.insecure_channel(address) as channel:
        if case.method in ("PeerService/Pull", "ClusterService/WatchMembers"):
            streaming: Any = channel.unary_stream(f"/gossip.v1.{case.method}")
            answer = streaming(raw, timeout=180).read()
        else:
            answer = stub(channel, case.method)(raw, timeout=180)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await answer
    return caught.value


def stub(channel: grpc.aio.Channel, method: str) -> Any:
    return channel.unary_unary(f"/gossip.v1.{method}")


def details(error: grpc.aio.AioRpcError) -> tuple[ErrorInfo, BadRequest]:
    status = rpc_status.from_call(cast("grpc.Call", error))
    info, request = ErrorInfo(), BadRequest()
    assert status is not None, f"no details: {error}"
    for detail in status.details:
        detail.Unpack(info)
        detail.Unpack(request)
    return info, request
