"""A request of millions of tiny items is rejected before it is decoded, and every valid one passes."""

import pytest
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.core.model.limits import MAX_BATCH
from gossip_grpc.gen.gossip.v1.kv_pb2 import KeyValueServicePutManyRequest
from gossip_grpc.node.server.methods import MAX_REQUEST_ITEMS
from gossip_grpc.node.wire.item_counts import has_more_items
from tests.safety.cases import METHODS
from tests.support.tiny_items import encode_tiny_items, list_repeated_paths

PUT_MANY = KeyValueServicePutManyRequest.DESCRIPTOR


@pytest.mark.parametrize("name", METHODS)
def test_the_items_of_each_list_and_map_count(name):
    kind = METHODS[name].input_type
    for path in list_repeated_paths(kind):
        raw = encode_tiny_items(path, 200)
        GetMessageClass(kind).FromString(raw)
        assert has_more_items(kind, raw, 199), [field.name for field in path]
        assert not has_more_items(kind, raw, 200 + len(path)), [field.name for field in path]


def test_a_tag_with_needless_bytes_counts_too():
    raw = bytes([PUT_MANY.fields_by_name["entries"].number << 3 | 0x82, 0, 0x80, 0]) * 100
    assert len(KeyValueServicePutManyRequest.FromString(raw).entries) == 100
    assert has_more_items(PUT_MANY, raw, 99)


def test_the_largest_batch_passes_although_its_values_look_like_items():
    entry = {"key": "key", "value": {"text": "\n\0" * 20}, "ttl": {"seconds": 1, "nanos": 1}}
    raw = KeyValueServicePutManyRequest(entries=[entry] * MAX_BATCH).SerializeToString()
    assert not has_more_items(PUT_MANY, raw, MAX_REQUEST_ITEMS // 4)


@given(st.lists(st.sampled_from([0, 1, 2, 8, 9, 10, 11, 12, 13, 18, 26, 34, 0x80, 0x8A, 0xFF]), max_size=30).map(bytes))
def test_whatever_the_decoder_accepts_has_no_more_items_than_were_counted(raw):
    has_more_items(PUT_MANY, raw, 5)
    try:
        count = len(KeyValueServicePutManyRequest.FromString(raw).entries)
    except DecodeError:
        return
    assert not count or has_more_items(PUT_MANY, raw, count - 1)
