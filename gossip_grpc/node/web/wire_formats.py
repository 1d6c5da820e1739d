"""The content types and envelopes of Connect and gRPC-Web, and the form of their errors."""

import asyncio
import base64
import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any
from urllib.parse import quote

from google.protobuf import descriptor_pool, json_format
from google.protobuf.message import Message
from google.rpc.status_pb2 import Status

from gossip_grpc.common import parsing
from gossip_grpc.common.responses import REASON
from gossip_grpc.errors import LocalError
from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.node.server.methods import RpcMethod
from gossip_grpc.node.server.transport.statuses import reason_of
from gossip_grpc.node.web.http import HttpExchange
from gossip_grpc.node.web.requests import FieldError, from_json
from gossip_grpc.node.web.responses import to_json

THREAD_DECODE_MIN_BYTES = 65_536
"""JSON messages of at least this size are decoded in a thread, so that they do not stall the event loop."""

COMPRESSED_FLAG, _CONNECT_END_FLAG, _GRPC_END_FLAG = 0x01, 0x02, 0x80

CODES = {
    1: ("canceled", 499),
    2: ("unknown", 500),
    3: ("invalid_argument", 400),
    4: ("deadline_exceeded", 504),
    5: ("not_found", 404),
    6: ("already_exists", 409),
    7: ("permission_denied", 403),
    8: ("resource_exhausted", 429),
    9: ("failed_precondition", 400),
    10: ("aborted", 409),
    11: ("out_of_range", 400),
    12: ("unimplemented", 501),
    13: ("internal", 500),
    14: ("unavailable", 503),
    15: ("data_loss", 500),
    16: ("unauthenticated", 401),
}
"""The Connect name and HTTP status of each gRPC status code."""


@dataclass(frozen=True, slots=True)
class WireFormat:
    """The encoding of a call's messages, selected by its content type.

    Attributes:
        envelopes: "connect", "grpc-web", or empty for a plain body.
        base64: whether bodies are base64, for browsers that cannot read binary streams.
        is_strict: whether the JSON is written by hand; see `from_json`.
    """

    media: str
    is_json: bool
    envelopes: str = ""
    base64: bool = False
    is_strict: bool = False

    async def decode(self, method: RpcMethod, raw: bytes) -> Message | bytes:
        """Decode a JSON request. Protobuf is returned undecoded."""
        if not self.is_json:
            return raw
        if len(raw) >= THREAD_DECODE_MIN_BYTES:
            return await asyncio.to_thread(self._from_json, method, raw)
        return self._from_json(method, raw)

    def _from_json(self, method: RpcMethod, raw: bytes) -> Message:
        try:
            return from_json(method.request, raw, is_strict=self.is_strict, is_write=is_write(method.name))
        except FieldError as error:
            raise LocalError(str(error), field=error.field) from None
        except (ValueError, RecursionError) as error:
            name = method.request.DESCRIPTOR.name
            why = (
                "it is nested too deeply"
                if isinstance(error, RecursionError)
                else parsing.escape_controls(str(error)[:300])
            )
            raise LocalError(f"the request is not a valid {name} in JSON: {why}; see docs/api.md") from None

    def encode(self, response: Message) -> bytes:
        return to_json(response).encode() if self.is_json else response.SerializeToString()


WIRE_FORMATS = {
    form.media: form
    for form in (
        WireFormat("application/json", is_json=True, is_strict=True),
        WireFormat("application/proto", is_json=False),
        WireFormat("application/connect+json", is_json=True, envelopes="connect"),
        WireFormat("application/connect+proto", is_json=False, envelopes="connect"),
        WireFormat("application/grpc-web+json", is_json=True, envelopes="grpc-web"),
        WireFormat("application/grpc-web+proto", is_json=False, envelopes="grpc-web"),
        WireFormat("application/grpc-web", is_json=False, envelopes="grpc-web"),
        WireFormat("application/grpc-web-text+proto", is_json=False, envelopes="grpc-web", base64=True),
        WireFormat("application/grpc-web-text", is_json=False, envelopes="grpc-web", base64=True),
    )
}

NDJSON_TYPE = "application/x-ndjson"
"""The content type of a stream that was requested with plain JSON."""


def wire_format_of(exchange: HttpExchange) -> WireFormat | None:
    """Return the wire format of a request, or None if its content type is not supported."""
    return WIRE_FORMATS.get(exchange.headers.get("content-type", "").partition(";")[0].strip().lower())


@dataclass(frozen=True, slots=True)
class StreamEncoder:
    """Encodes the parts of a streamed response.

    Attributes:
        encode: encodes one response message.
        end: encodes the final status.
        keepalive: returns a part that clients ignore.
        keepalive_interval: idle seconds before a keepalive is sent; None for no keepalives.
    """

    media: str
    encode: Callable[[Message], bytes]
    end: Callable[[Status], bytes]
    keepalive: Callable[[], bytes]
    keepalive_interval: float | None


@cache
def is_write(method: str) -> bool:
    """Whether the method with this path may change something."""
    descriptor = descriptor_pool.Default().FindMethodByName(method[1:].replace("/", "."))
    return bool(descriptor.GetOptions().Extensions[common_pb2.rule].retry != common_pb2.RETRY_READ_ONLY)


def encode_envelope(form: WireFormat, flags: int, data: bytes) -> bytes:
    whole = bytes([flags]) + len(data).to_bytes(4, "big") + data
    return base64.b64encode(whole) if form.base64 else whole


def encode_trailer(form: WireFormat, status: Status) -> bytes:
    """Encode the final envelope of a stream."""
    if form.envelopes == "connect":
        return encode_envelope(
            form, _CONNECT_END_FLAG, json.dumps({"error": connect_error(status)} if status.code else {}).encode()
        )
    lines = [f"grpc-status: {status.code}"]
    if status.code:
        lines.append(f"grpc-message: {quote(status.message, safe=' !#$&()*+,/:;=?@[]')}")
        details = base64.b64encode(status.SerializeToString()).decode().rstrip("=")
        lines.append(f"grpc-status-details-bin: {details}")
        if reason := reason_of(status):
            lines.append(f"{REASON}: {reason}")
    return encode_envelope(form, _GRPC_END_FLAG, "".join(f"{line}\r\n" for line in lines).encode())


def connect_error(status: Status) -> dict[str, Any]:
    """Convert a status to a Connect error object."""
    name, _ = CODES.get(status.code, CODES[2])
    details = [
        {
            "type": detail.type_url.rpartition("/")[2],
            "value": base64.b64encode(detail.value).decode().rstrip("="),
            "debug": json_format.MessageToDict(detail),
        }
        for detail in status.details
    ]
    return {"code": name, "message": status.message, **({"details": details} if details else {})}
