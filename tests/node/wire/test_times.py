"""Durations and timestamps of the client services."""

import pytest
from google.protobuf.duration_pb2 import Duration

from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.node.wire.common import decode_ttl, encode_duration, encode_moment, encode_timestamp


def ttl(seconds: int = 0, nanos: int = 0) -> kv_pb2.KeyValueServicePutRequest:
    return kv_pb2.KeyValueServicePutRequest(ttl=Duration(seconds=seconds, nanos=nanos))


@pytest.mark.parametrize(
    ("given", "milliseconds"),
    [
        (ttl(30), 30_000),
        (ttl(1, 500_000_000), 1_500),
        (ttl(0, 1_000_001), 2),
        (ttl(0, 999_000_001), 1_000),
        (ttl(315_360_000), 315_360_000_000),
        (kv_pb2.KeyValueServicePutRequest(), 0),
    ],
)
def test_a_ttl_is_rounded_up_to_milliseconds(given: kv_pb2.KeyValueServicePutRequest, milliseconds: int) -> None:
    assert decode_ttl(given) == milliseconds


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (ttl(), "0 s"),
        (ttl(-5), "-5 s"),
        (ttl(0, -500_000_000), "-0.5 s"),
        (ttl(-1, 999_999_999), "-0.000000001 s"),
        (ttl(315_360_000, 1), "315360000.000000001 s"),
        (ttl(2**63 - 1), "9223372036854775807 s"),
        (ttl(-(2**63)), "-9223372036854775808 s"),
    ],
)
def test_a_ttl_out_of_range_is_rejected_with_the_bounds(given: kv_pb2.KeyValueServicePutRequest, said: str) -> None:
    with pytest.raises(LocalError) as caught:
        decode_ttl(given, "entries[1].ttl")
    assert str(caught.value) == (
        f"entries[1].ttl is {said}; give 0.001 to 315360000 s, or omit it for a value that never expires"
    )
    assert caught.value.field == "entries[1].ttl"


@pytest.mark.parametrize(("seconds", "nanos"), [(1, -1), (0, 10**9), (-1, 2 * 10**9), (0, -(10**9)), (5, 2**31 - 1)])
def test_an_invalid_duration_is_rejected(seconds: int, nanos: int) -> None:
    with pytest.raises(LocalError, match=rf"^ttl.nanos is {nanos}; give 0 to 999999999$") as caught:
        decode_ttl(ttl(seconds, nanos))
    assert caught.value.field == "ttl.nanos"


@pytest.mark.parametrize(
    ("seconds", "wanted"),
    [
        (0.0, Duration()),
        (9.959, Duration(seconds=9, nanos=959_000_000)),
        (0.000_312_4, Duration(nanos=312_000)),
        (-1.5, Duration(seconds=-1, nanos=-500_000_000)),
        (0.999_999_9, Duration(seconds=1)),
    ],
)
def test_durations_have_whole_microseconds_and_one_sign(seconds: float, wanted: Duration) -> None:
    assert encode_duration(seconds) == wanted


def test_timestamps_use_the_wall_clock() -> None:
    assert encode_moment(2.5, 1000.0) == encode_timestamp(1_002_500)
    assert encode_moment(2.5, -1000.0) == encode_timestamp(0)
    assert encode_timestamp(1_767_225_600_500).ToJsonString() == "2026-01-01T00:00:00.500Z"
