"""Responses in JSON are those of protobuf's own formatter."""

import json
from math import inf, nan

import pytest
from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.client.schema import RULES
from gossip_grpc.gen.gossip.v1 import cluster_pb2, kv_pb2
from gossip_grpc.node.web.responses import to_json
from tests.node.web.test_requests import messages

RESPONSES = [
    method.output_type
    for file in dict.fromkeys(kind.DESCRIPTOR.file for kind in RULES)
    for service in file.services_by_name.values()
    for method in service.methods
]


@given(st.sampled_from(RESPONSES), st.data())
def test_each_response_follows_the_json_mapping(kind: Descriptor, data: st.DataObject) -> None:
    message = data.draw(messages(kind))
    assert json.loads(to_json(message)) == json_format.MessageToDict(message)


@pytest.mark.parametrize("phi", [nan, inf, -inf, 0.0, 0.1])
def test_unusual_numbers_follow_it_too(phi: float) -> None:
    member = cluster_pb2.Member(phi=phi, status=99, tags={"role": "é"})
    assert to_json(member) == json_format.MessageToJson(member, indent=None, ensure_ascii=False)


@pytest.mark.parametrize("control", ["\n", "\x7f", "\x85", "\u2028"])
def test_a_response_has_no_control_character(control: str) -> None:
    text = to_json(kv_pb2.Entry(key=control))
    assert (text.isprintable(), json.loads(text)) == (True, {"key": control})
