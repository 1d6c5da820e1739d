"""What the schema says about each method, by the type of its request."""

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from gossip_grpc.gen.gossip.v1 import (
    cluster_pb2,
    common_pb2,
    counter_pb2,
    discovery_pb2,
    event_pb2,
    history_pb2,
    kv_pb2,
    lock_pb2,
    query_pb2,
    set_pb2,
)

_METHODS = {
    GetMessageClass(method.input_type): method
    for schema in (
        cluster_pb2,
        counter_pb2,
        discovery_pb2,
        event_pb2,
        history_pb2,
        kv_pb2,
        lock_pb2,
        query_pb2,
        set_pb2,
    )
    for service in schema.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}

RULES: dict[type[Message], int] = {
    kind: method.GetOptions().Extensions[common_pb2.rule].retry for kind, method in _METHODS.items()
}
"""The `Retry` rule of each method, by request type."""

_PROVABLE_WRITES = frozenset(
    kind
    for kind, method in _METHODS.items()
    if RULES[kind] != common_pb2.RETRY_READ_ONLY and "session" in method.output_type.fields_by_name
)

_WAITING_REQUESTS = frozenset(kind for kind in _METHODS if "wait" in kind.DESCRIPTOR.fields_by_name)


def is_waiter(request: Message) -> bool:
    """Whether a call asks the node to wait for a change, as for the release of a lock."""
    return type(request) in _WAITING_REQUESTS and request.HasField("wait")


def is_provable_write(request: Message) -> bool:
    """Whether a wait for copies must cover a call: every write whose response has a session."""
    return type(request) in _PROVABLE_WRITES
