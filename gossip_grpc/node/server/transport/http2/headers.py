"""gRPC's headers and trailers, as in its PROTOCOL-HTTP2.md. This module does no IO."""

import base64
import binascii
from collections.abc import Iterable
from math import inf
from typing import NamedTuple
from urllib.parse import quote

from grpc import StatusCode

type Headers = tuple[tuple[bytes, bytes], ...]
type Metadata = Iterable[tuple[str, str | bytes]]

MAX_METADATA_BYTES = 16 << 10
"""gRPC's limit on a call's headers, each of which counts `HEADER_OVERHEAD` besides its name and value."""

HEADER_OVERHEAD = 32

ZLIB_FORMATS = {b"gzip": 31, b"deflate": 15}
"""zlib's `wbits` for each encoding of requests. Responses are not compressed."""

RESPONSE_HEADERS: Headers = (
    (b":status", b"200"),
    (b"content-type", b"application/grpc"),
    (b"grpc-accept-encoding", b"identity, deflate, gzip"),
)
NOT_GRPC_HEADERS: Headers = ((b":status", b"415"),)
STATUS_OK: Headers = ((b"grpc-status", b"0"),)

_SECONDS_PER_UNIT = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_MAX_TIMEOUT_UNITS = 1e9  # grpcio takes a larger number for no timeout
_TRANSPORT_HEADERS = frozenset({b"te", b"content-type", b"grpc-encoding", b"grpc-accept-encoding"})
_UNESCAPED = "".join(map(chr, range(32, 127))).replace("%", "")


class TransportError(Exception):
    """A call breaks a rule of gRPC itself, and ends with this status."""

    def __init__(self, code: StatusCode, details: str) -> None:
        super().__init__(details)
        self.code = code


class NotGrpcError(TransportError):
    """A request is plain HTTP. Its sender would take the status 200 of a failed gRPC call for success."""

    def __init__(self) -> None:
        super().__init__(StatusCode.UNKNOWN, "this port serves only gRPC, which needs POST and `te: trailers`")


class RequestHead(NamedTuple):
    """A request's headers, apart from its timeout. It also serves as `grpc.HandlerCallDetails`."""

    method: str = ""
    invocation_metadata: tuple[tuple[str, str | bytes], ...] = ()
    encoding: bytes = b"identity"


def split_timeout(headers: Headers) -> tuple[Headers, float]:
    """Return the other headers, which a client repeats in each call, and the timeout in seconds.

    A malformed timeout stays among the headers, where `parse_head` rejects it.
    """
    index = len(headers)
    for name, value in reversed(headers):
        index -= 1
        if name == b"grpc-timeout":
            digits, unit = value[:-1].rstrip(), _SECONDS_PER_UNIT.get(value[-1:])
            if unit and digits.isdigit():
                count = float(digits)
                return headers[:index] + headers[index + 1 :], count * unit if count <= _MAX_TIMEOUT_UNITS else inf
    return headers, inf


def parse_head(headers: Headers) -> RequestHead:
    """Parse headers that are valid HTTP/2. Raises TransportError if they are not those of a gRPC call."""
    named = dict(headers)
    if named.get(b":method") != b"POST" or named.get(b"te") != b"trailers" or _is_plain_type(named):
        raise NotGrpcError
    if (size := sum([len(name) + len(value) + HEADER_OVERHEAD for name, value in headers])) > MAX_METADATA_BYTES:
        problem = f"received metadata size exceeds hard limit ({size} vs. {MAX_METADATA_BYTES})"
        raise TransportError(StatusCode.RESOURCE_EXHAUSTED, problem)
    if b"grpc-timeout" in named:
        raise TransportError(StatusCode.INTERNAL, "grpc-timeout must be one number with a unit, such as 5S")
    if (encoding := named.get(b"grpc-encoding", b"identity")) != b"identity" and encoding not in ZLIB_FORMATS:
        raise TransportError(StatusCode.INTERNAL, "the grpc-encoding is not supported; use gzip or deflate")
    metadata = [
        (name.decode("latin-1"), _decode_binary(name, value) if name.endswith(b"-bin") else value.decode("latin-1"))
        for name, value in headers
        if name[:1] != b":" and name not in _TRANSPORT_HEADERS
    ]
    return RequestHead(named[b":path"].decode("latin-1"), tuple(metadata), encoding)


def _is_plain_type(named: dict[bytes, bytes]) -> bool:
    """Whether the body is JSON, a form or text, as from curl. grpcio ignores the type, so clients may send others."""
    return named.get(b"content-type", b"").lower().startswith((b"application/json", b"application/x-www-", b"text/"))


def _decode_binary(name: bytes, value: bytes) -> bytes:
    try:
        return base64.b64decode(value + b"=" * (-len(value) % 4), validate=True)
    except binascii.Error:
        raise TransportError(StatusCode.INTERNAL, f"the metadata {name[:100].decode()} is not base64") from None


def encode_metadata(metadata: Metadata) -> Headers:
    return tuple(
        (name.encode(), base64.b64encode(value).rstrip(b"=") if isinstance(value, bytes) else value.strip().encode())
        for name, value in metadata
    )


def encode_status(code: StatusCode, details: str) -> Headers:
    message = quote(details, _UNESCAPED, errors="replace")
    if message != message.strip():  # HTTP/2 forbids spaces at the ends of a value
        message = message.replace(" ", "%20")
    return (b"grpc-status", b"%d" % code.value[0]), (b"grpc-message", message.encode())
