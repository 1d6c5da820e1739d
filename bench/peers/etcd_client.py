"""The few calls of etcd's gRPC API that the benchmarks need, on grpc.aio."""

import json
import urllib.request
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, message_factory, text_format

_SCHEMA = """
name: "etcd_subset.proto" syntax: "proto3"
message_type { name: "KeyValue"
  field { name: "key" number: 1 type: TYPE_BYTES } field { name: "value" number: 5 type: TYPE_BYTES }
  field { name: "mod_revision" number: 3 type: TYPE_INT64 } }
message_type { name: "Range"
  field { name: "key" number: 1 type: TYPE_BYTES } field { name: "range_end" number: 2 type: TYPE_BYTES }
  field { name: "serializable" number: 7 type: TYPE_BOOL } }
message_type { name: "RangeResponse" field { name: "kvs" number: 2 type_name: ".KeyValue" label: LABEL_REPEATED } }
message_type { name: "Put"
  field { name: "key" number: 1 type: TYPE_BYTES } field { name: "value" number: 2 type: TYPE_BYTES } }
message_type { name: "Operation"
  field { name: "range" number: 1 type_name: ".Range" } field { name: "put" number: 2 type_name: ".Put" } }
message_type { name: "Result" field { name: "range" number: 1 type_name: ".RangeResponse" } }
message_type { name: "Compare" field { name: "target" number: 2 type: TYPE_INT32 }
  field { name: "key" number: 3 type: TYPE_BYTES } field { name: "mod_revision" number: 6 type: TYPE_INT64 } }
message_type { name: "Txn" field { name: "compare" number: 1 type_name: ".Compare" label: LABEL_REPEATED }
  field { name: "success" number: 2 type_name: ".Operation" label: LABEL_REPEATED }
  field { name: "failure" number: 3 type_name: ".Operation" label: LABEL_REPEATED } }
message_type { name: "TxnResponse" field { name: "succeeded" number: 2 type: TYPE_BOOL }
  field { name: "responses" number: 3 type_name: ".Result" label: LABEL_REPEATED } }
message_type { name: "Grant" field { name: "ttl" number: 1 type: TYPE_INT64 } }
message_type { name: "Granted" field { name: "id" number: 2 type: TYPE_INT64 } }
message_type { name: "Revoke" field { name: "id" number: 1 type: TYPE_INT64 } }
message_type { name: "Lock"
  field { name: "name" number: 1 type: TYPE_BYTES } field { name: "lease" number: 2 type: TYPE_INT64 } }
message_type { name: "Watch" field { name: "create" number: 1 type_name: ".Range" } }
"""
_TYPES: dict[str, Any] = message_factory.GetMessages([text_format.Parse(_SCHEMA, descriptor_pb2.FileDescriptorProto())])

TIMEOUT = 60.0

_COMPARE_MOD_REVISION = 2

_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    # Otherwise the wait for a starting server would be rounded up to gRPC's backoff.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
]


class EtcdClient:
    """A client of one member. Its calls wait for the member to listen, and its reads are local, like ours."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.aio.insecure_channel(address, _OPTIONS)

    async def _call(self, method: str, request: Any, service: str = "etcdserverpb.KV") -> bytes:
        call: Any = self._channel.unary_unary(f"/{service}/{method}")
        response: bytes = await call(request.SerializeToString(), timeout=TIMEOUT, wait_for_ready=True)
        return response

    async def put_many(self, entries: Iterable[tuple[str, str]]) -> None:
        """Write at most 128 keys in one transaction."""
        puts = [{"put": {"key": key.encode(), "value": value.encode()}} for key, value in entries]
        await self._call("Txn", _TYPES["Txn"](success=puts))

    async def update(self, key: str, value: str) -> None:
        """Read a key, and replace its value in a transaction that requires its revision, until one succeeds."""
        raw = await self._call("Range", _TYPES["Range"](key=key.encode(), serializable=True))
        (pair,) = _TYPES["RangeResponse"].FromString(raw).kvs
        put, read = {"put": {"key": pair.key, "value": value.encode()}}, {"range": {"key": pair.key}}
        while True:
            compare = {"target": _COMPARE_MOD_REVISION, "key": pair.key, "mod_revision": pair.mod_revision}
            raw = await self._call("Txn", _TYPES["Txn"](compare=[compare], success=[put], failure=[read]))
            if (response := _TYPES["TxnResponse"].FromString(raw)).succeeded:
                return
            (pair,) = response.responses[0].range.kvs

    async def create(self, key: str, value: str) -> None:
        """Write a key in a transaction that requires its absence."""
        compare = {"target": _COMPARE_MOD_REVISION, "key": key.encode(), "mod_revision": 0}
        put = {"put": {"key": key.encode(), "value": value.encode()}}
        raw = await self._call("Txn", _TYPES["Txn"](compare=[compare], success=[put]))
        if not _TYPES["TxnResponse"].FromString(raw).succeeded:
            raise RuntimeError(f"{key} exists")

    async def read_linearizable(self, key: str) -> None:
        await self._call("Range", _TYPES["Range"](key=key.encode()))

    async def lock(self, name: str, ttl: int) -> Callable[[], Awaitable[object]]:
        """Wait for a lock under a new lease. The result revokes that lease, which releases the lock in one call."""
        raw = await self._call("LeaseGrant", _TYPES["Grant"](ttl=ttl), "etcdserverpb.Lease")
        lease = _TYPES["Granted"].FromString(raw).id
        await self._call("Lock", _TYPES["Lock"](name=name.encode(), lease=lease), "v3lockpb.Lock")
        return lambda: self._call("LeaseRevoke", _TYPES["Revoke"](id=lease), "etcdserverpb.Lease")

    async def read_prefix(self, prefix: str) -> dict[str, str]:
        """Return the keys that have a prefix."""
        raw = await self._call("Range", _TYPES["Range"](**_range_of(prefix), serializable=True))
        return {pair.key.decode(): pair.value.decode() for pair in _TYPES["RangeResponse"].FromString(raw).kvs}

    async def open_watch(self, prefix: str) -> None:
        """Start a watch, and cancel it as soon as the server has confirmed it."""
        request = _TYPES["Watch"](create=_range_of(prefix)).SerializeToString()
        call: Any = self._channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([request]), timeout=TIMEOUT)
        await call.read()
        call.cancel()

    async def close(self) -> None:
        await self._channel.close()


def add_member(address: str, peer_url: str) -> None:
    """Announce a new member, which may then start."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    body = json.dumps({"peerURLs": [peer_url]}).encode()
    opener.open(f"http://{address}/v3/cluster/member/add", body, TIMEOUT).close()


def _range_of(prefix: str) -> dict[str, bytes]:
    return {"key": prefix.encode(), "range_end": prefix.encode() + b"\xff"}
