"""Requests in JSON: each message can be written so, and whatever else comes is refused and breaks nothing."""

import contextlib
import json
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.gen.gossip.v1 import cluster_pb2, counter_pb2, discovery_pb2, event_pb2, kv_pb2, set_pb2
from gossip_grpc.node.web.requests import from_json

REQUESTS = [
    method.input_type
    for file in (cluster_pb2, counter_pb2, discovery_pb2, event_pb2, kv_pb2, set_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
SCALARS: dict[int, st.SearchStrategy[Any]] = {
    FieldDescriptor.TYPE_BOOL: st.booleans(),
    FieldDescriptor.TYPE_BYTES: st.binary(max_size=9),
    FieldDescriptor.TYPE_DOUBLE: st.floats(allow_nan=False),
    FieldDescriptor.TYPE_FIXED64: st.integers(0, 2**64 - 1),
    FieldDescriptor.TYPE_INT32: st.integers(-(2**31), 2**31 - 1),
    FieldDescriptor.TYPE_INT64: st.integers(-(2**63), 2**63 - 1),
    FieldDescriptor.TYPE_SINT64: st.integers(-(2**63), 2**63 - 1),
    FieldDescriptor.TYPE_STRING: st.text(max_size=9),
    FieldDescriptor.TYPE_UINT32: st.integers(0, 2**32 - 1),
    FieldDescriptor.TYPE_UINT64: st.integers(0, 2**64 - 1),
}


@st.composite
def messages(draw: st.DrawFn, kind: Descriptor) -> Message:
    """A message with any of its fields."""
    made = GetMessageClass(kind)()
    if kind.full_name in ("google.protobuf.Duration", "google.protobuf.Timestamp"):
        made.FromNanoseconds(draw(st.integers(-(10**18), 10**18)))  # type: ignore[attr-defined]
        return made
    for field in draw(st.lists(st.sampled_from(list(kind.fields)), unique=True)) if kind.fields else ():
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            entry = draw(messages(field.message_type))
            made.MergeFrom(type(made)(**{field.name: {entry.key: entry.value}}))
        elif field.message_type is not None:
            part = draw(messages(field.message_type))
            target = getattr(made, field.name)
            (target.add() if field.is_repeated else target).CopyFrom(part)
        else:
            words = [word.number for word in field.enum_type.values] if field.enum_type else ()
            value = draw(st.sampled_from(words) if words else SCALARS[field.type])
            getattr(made, field.name).append(value) if field.is_repeated else setattr(made, field.name, value)
    return made


anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=9),
    lambda part: st.lists(part, max_size=3) | st.dictionaries(st.text(max_size=9), part, max_size=3),
    max_leaves=9,
)


@given(st.sampled_from(REQUESTS), st.data())
def test_each_request_can_be_written_in_json(kind: Descriptor, data: st.DataObject) -> None:
    message = data.draw(messages(kind))
    if kind.name == "ClusterServiceWaitForCopiesRequest" and not message.session.ByteSize():
        message.ClearField("session")  # plain JSON rejects an empty one, which would prove no write
    for names in (True, False):
        raw = json_format.MessageToJson(message, preserving_proto_field_name=names).encode()
        assert from_json(type(message), raw, is_strict=True) == message


@given(st.sampled_from(REQUESTS), st.data())
def test_arbitrary_json_is_a_valid_request_or_a_client_error(kind: Descriptor, data: st.DataObject) -> None:
    names = st.sampled_from([field.json_name for field in kind.fields] or [""])
    raw = data.draw(st.binary() | st.dictionaries(names, anything).map(json.dumps).map(str.encode))
    for is_strict in (True, False):
        with contextlib.suppress(ValueError, RecursionError):  # the caller receives these as errors
            assert isinstance(from_json(GetMessageClass(kind), raw, is_strict=is_strict), Message)


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"value": {"text": "a", "data": "YQ"}}, "value.data cannot be combined with `text`"),
        ({"key": "\ud800"}, "key has half of a surrogate pair"),
        ({"session": {"clock": 1.5}}, "session.clock is 1.5"),
    ],
)
def test_a_request_names_the_field_that_protobuf_cannot_take(fields: dict[str, Any], problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        from_json(kv_pb2.KeyValueServicePutRequest, json.dumps(fields).encode(), is_strict=True)


@pytest.mark.parametrize("number", [99, "99", -1])
def test_a_request_rejects_an_unknown_enum_number(number: object) -> None:
    raw = json.dumps({"durability": number}).encode()
    with pytest.raises(ValueError, match=r"durability is .*; expected one of .*MEMORY, DISK"):
        from_json(kv_pb2.KeyValueServicePutRequest, raw, is_strict=False)


@pytest.mark.parametrize(
    ("element", "problem"),
    [({"text": "a", "data": "YQ"}, "cannot be combined"), ({"text": "\ud800"}, "surrogate"), ({"text": 1}, "is 1")],
)
def test_an_invalid_element_among_plain_ones_is_named(element: dict[str, Any], problem: str) -> None:
    raw = json.dumps({"elements": [{"text": "plain"}, element]}).encode()
    with pytest.raises(ValueError, match=rf"elements\[1\].*{problem}"):
        from_json(set_pb2.SetServiceAddRequest, raw, is_strict=True)


def test_an_item_of_a_list_cannot_combine_two_alternative_texts() -> None:
    """No list of the schema has such items yet."""
    texts = [
        {"name": name, "number": number, "type": "TYPE_STRING", "oneof_index": 0} for number, name in enumerate("ab", 1)
    ]
    item = {"name": "Item", "field": texts, "oneof_decl": [{"name": "choice"}]}
    items = {"name": "items", "number": 1, "type_name": ".Item", "label": "LABEL_REPEATED"}
    schema = {"name": "list.proto", "message_type": [item, {"name": "Request", "field": [items]}]}
    pool = descriptor_pool.DescriptorPool()
    pool.Add(json_format.ParseDict(schema, descriptor_pb2.FileDescriptorProto()))
    kind = GetMessageClass(pool.FindMessageTypeByName("Request"))
    with pytest.raises(ValueError, match=r"items\[1\].b cannot be combined"):
        from_json(kind, b'{"items": [{"a": "x"}, {"a": "x", "b": "y"}]}', is_strict=True)
