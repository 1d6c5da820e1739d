"""Converts arguments into request fields, and rejects only those that cannot be encoded.

The node validates values and limits, because they depend on its configuration. Each error names the invalid field.
"""

import json
from collections.abc import Iterable, Mapping
from datetime import timedelta
from functools import lru_cache
from math import inf
from typing import Any, cast

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from gossip_grpc.common.arguments import MAX_WAIT_SECONDS as MAX_WAIT_SECONDS
from gossip_grpc.common.arguments import check_flag as check_flag
from gossip_grpc.common.arguments import check_integer as check_integer
from gossip_grpc.common.arguments import check_text as check_text
from gossip_grpc.common.arguments import check_timeout as check_timeout
from gossip_grpc.common.arguments import invalid_argument as invalid_argument
from gossip_grpc.common.arguments import to_milliseconds
from gossip_grpc.gen.gossip.v1 import common_pb2

MIN_TTL = 0.001
"""The shortest TTL in seconds. Rounding to milliseconds would hide a shorter one from the node."""

_DURABILITIES: dict[str, common_pb2.Durability.ValueType] = {
    "memory": common_pb2.DURABILITY_MEMORY,
    "disk": common_pb2.DURABILITY_DISK,
}


def encode_value(field: str, given: object) -> common_pb2.Value:
    if isinstance(given, bytes):
        return common_pb2.Value(data=given)
    if not isinstance(given, str):
        raise invalid_argument(field, f"must be str or bytes, not {type(given).__name__}")
    return common_pb2.Value(text=check_text(field, given))


def encode_content(field: str, given: object) -> common_pb2.Value:
    """Encode a key's value or an event's payload. A mapping or a list becomes JSON text."""
    if type(given) is not str and isinstance(given, Mapping | list | tuple):
        try:
            given = json.dumps(
                dict(given) if isinstance(given, Mapping) else given, ensure_ascii=False, allow_nan=False
            )
        except (TypeError, ValueError, RecursionError) as error:
            raise invalid_argument(field, f"cannot be JSON: {error}") from error
    return encode_value(field, given)


def add_elements[M: Message](request: M, given: Iterable[object]) -> M:
    """Fill in a request's `elements` and return it. Building each message apart and copying it takes twice as long."""
    elements = cast("Any", request).elements
    for element in given:
        if type(element) is str and element.isascii():
            elements.add(text=element)
        else:
            elements.append(encode_value(f"elements[{len(elements)}]", element))
    return request


def encode_durability(given: object) -> common_pb2.Durability.ValueType:
    if given is None:
        return common_pb2.DURABILITY_UNSPECIFIED
    if not isinstance(given, str) or given not in _DURABILITIES:
        raise invalid_argument("durability", f"must be one of {', '.join(_DURABILITIES)}, not {given!r}")
    return _DURABILITIES[given]


def encode_ttl(field: str, given: object) -> Duration | None:
    """Encode seconds or a timedelta, rounded up to milliseconds. Returns None for 0."""
    if type(given) is float and not given:
        return None
    milliseconds = to_milliseconds(field, given)
    return Duration(seconds=milliseconds // 1000, nanos=milliseconds % 1000 * 10**6) if milliseconds else None


def encode_expiry(field: str, given: object) -> Duration | None:
    """Encode the TTL of stored data. None means no expiry."""
    if given is None:
        return None
    duration = encode_ttl(field, given)
    if (given.total_seconds() if isinstance(given, timedelta) else cast("float", given)) < MIN_TTL:
        raise invalid_argument(field, f"is {given} s; give at least {MIN_TTL} s, or None for no expiry")
    return duration


def encode_duration(field: str, given: object) -> Duration:
    """Encode seconds or a timedelta. The node checks the range."""
    if type(given) is int or type(given) is float:
        return _encode_seconds(field, given)
    return encode_ttl(field, given) or Duration()


@lru_cache(64, typed=True)
def _encode_seconds(field: str, number: float) -> Duration:
    """Cached, because a rate limiter passes the same window in every call. Requests copy the message."""
    return encode_ttl(field, number) or Duration()


def check_tags(given: object) -> dict[str, str]:
    if not isinstance(given, Mapping):
        raise invalid_argument("tags", f"must be a mapping, not {type(given).__name__}")
    return {check_text("tags", name): check_text(f"tags[{name!r}]", content) for name, content in given.items()}


def check_page_size(given: object) -> int:
    """Check a page size. 0 selects the node's default."""
    return check_integer("page_size", given, 32)


def check_seconds(field: str, given: object) -> float:
    """Check a wait in seconds, which may be 0."""
    if not isinstance(given, int | float) or isinstance(given, bool) or not given >= 0:
        raise invalid_argument(field, f"must be a number of seconds, at least 0, not {given!r}")
    return min(given, MAX_WAIT_SECONDS)


def check_reconnect(given: object) -> float:
    """Check the seconds for which a stream tries to reconnect."""
    if not isinstance(given, int | float) or isinstance(given, bool) or not given >= 0:
        raise invalid_argument("reconnect", f"must be a number of seconds, 0 not to reconnect, not {given!r}")
    return given if given <= MAX_WAIT_SECONDS else inf


def check_request_id(given: object) -> str:
    """Check the idempotency key of an increment or an event. None becomes an empty string."""
    return "" if given is None else check_text("request_id", given)
