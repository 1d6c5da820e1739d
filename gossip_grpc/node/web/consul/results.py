"""The result of a read, with its index.

A client sends the index of its last result, to wait for a different one. Some clients discard a response whose index
has not grown. Nodes share no counter, so the index of a list is derived from the client's own:

    bits 32 to 52   the client's counter, plus one if the result has changed
    bits 0 to 31    a hash of the path and the result, never 0

It therefore grows for each client, at any node and after any restart, provided that a result is sorted and has nothing
that differs between nodes. Clients use the index of a single key as its version, so that is its `ModifyIndex`, an even
number. An absent key has an odd one. All indexes stay below 2^53, which JavaScript can represent.
"""

import json
from dataclasses import dataclass

from xxhash import xxh3_64_intdigest

from gossip_grpc.common import parsing
from gossip_grpc.node.web.consul.requests import ConsulRequest

JSON, TEXT = "application/json", "text/plain; charset=utf-8"

_HASH_RANGE, _COUNTER_RANGE = 1 << 32, 1 << 21


@dataclass(frozen=True, slots=True)
class Result:
    """A response. `index` is 0 for a write, and `is_confirmed` says that the voters have confirmed a read."""

    body: bytes = b""
    index: int = 0
    status: int = 200
    media: str = JSON
    is_confirmed: bool = False


def encode_json(request: ConsulRequest, document: object) -> bytes:
    text = json.dumps(document, indent=4) if request.is_pretty else json.dumps(document, separators=(",", ":"))
    return text.encode()


def encode_error(text: str, status: int) -> Result:
    return Result(f"{parsing.escape_controls(text)}\n".encode(errors="replace"), status=status, media=TEXT)


def build_list_result(request: ConsulRequest, document: object) -> Result:
    """Return a result with the index of a list."""
    body, given = encode_json(request, document), request.read_number("index")
    digest = xxh3_64_intdigest(body, xxh3_64_intdigest(request.path.encode())) % _HASH_RANGE or 1
    counter, known = divmod(given, _HASH_RANGE)
    return Result(body, given if known == digest else (counter + 1) % _COUNTER_RANGE * _HASH_RANGE + digest)


def version_of(clock: int) -> int:
    """Return the `ModifyIndex` of an entry."""
    return 2 * clock


def index_of_absent_key(request: ConsulRequest) -> int:
    return request.read_number("index") | 1
