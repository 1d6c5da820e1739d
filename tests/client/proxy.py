"""A raw HTTP/2 server for client tests, which responds like a proxy whose upstream node is down or unknown.

gRPC translates such responses into its own status codes and messages, and a grpcio server cannot produce them.
"""

import base64
import socket
import ssl
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Thread

from google.protobuf.any_pb2 import Any
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

from gossip_grpc.gen.gossip.v1.cluster_pb2 import ClusterServiceWatchNodeRequest

Frames = Callable[[int], bytes]
"""Returns the bytes to send for a stream ID."""

WATCH_NODE = ClusterServiceWatchNodeRequest(can_rebalance=True).SerializeToString()
"""The request that a client makes on its own. It stays unanswered, so that it takes no response of a test."""


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">I", len(payload))[1:] + bytes([kind, flags]) + struct.pack(">I", stream) + payload


def _headers(stream: int, status: str, content_type: str, **more: str) -> bytes:
    named = {":status": status, "content-type": content_type, **more}
    fields = ((name.encode(), value.encode()) for name, value in named.items())
    return _frame(1, 5 if more else 4, stream, b"".join(b"\0%c%b%c%b" % (len(a), a, len(b), b) for a, b in fields))


def messages(*sent: Message) -> Frames:
    """The headers and messages of a gRPC response, without trailers."""
    data = b"".join(b"\0" + struct.pack(">I", len(body)) + body for body in (one.SerializeToString() for one in sent))
    return lambda stream: _headers(stream, "200", "application/grpc") + _frame(0, 0, stream, data)


def reset(code: int) -> Frames:
    """RST_STREAM with a code of RFC 9113, 7."""
    return lambda stream: _frame(3, 0, stream, struct.pack(">I", code))


def refusal(code: int) -> Frames:
    """A gRPC error status whose reason does not come from a node."""
    info = Any()
    info.Pack(ErrorInfo(domain="proxy.example", reason="INVALID_ARGUMENT"))
    details = base64.b64encode(Status(code=code, details=[info]).SerializeToString()).decode().rstrip("=")
    named = {"grpc-status": str(code), "grpc-status-details-bin": details}
    return lambda stream: _headers(stream, "200", "application/grpc", **named)


def page(status: str) -> Frames:
    """A plain web page instead of a gRPC response."""
    return lambda stream: _headers(stream, status, "text/html") + _frame(0, 1, stream, b"<html>")


def end(stream: int) -> bytes:
    """Ends a response without the trailers that gRPC requires."""
    return _frame(0, 1, stream)


def goaway(stream: int) -> bytes:
    """A GOAWAY frame, after which the server closes the connection."""
    return _frame(7, 0, 0, struct.pack(">II", stream, 0))


@contextmanager
def proxy(*answers: Sequence[Frames], tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Start a server and yield its address. It sends these responses in order, and then repeats the last one."""
    left = iter(answers)

    def serve(connection: socket.socket) -> None:
        if tls:
            connection = tls.wrap_socket(connection, server_side=True, do_handshake_on_connect=False)
        with suppress(OSError, struct.error), connection, connection.makefile("rb") as received:
            received.read(24)  # the preface
            connection.sendall(_frame(4, 0, 0))
            while True:
                high, low, kind, flags, stream = struct.unpack(">BHBBI", received.read(9))
                payload = received.read(high << 16 | low)
                if kind in (4, 6) and not flags & 1:
                    connection.sendall(_frame(kind, 1, 0, payload if kind == 6 else b""))
                if kind == 0 and flags & 1 and payload[5:] != WATCH_NODE:  # END_STREAM: the request is complete
                    for frames in next(left, answers[-1]):
                        connection.sendall(sent := frames(stream))
                        if sent[3] == 7:  # GOAWAY
                            return

    def accept() -> None:
        with suppress(OSError):
            while True:
                Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        Thread(target=accept, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)
