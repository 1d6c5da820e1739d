"""Runs h2spec, which must be on PATH, against the nghttp2 engine. Each case that fails needs an explanation here."""

import asyncio
import subprocess
from xml.etree import ElementTree

import grpc

from gossip_grpc.node.server.transport.http2 import session
from gossip_grpc.node.server.transport.http2.headers import RequestHead
from gossip_grpc.node.server.transport.http2.listener import Http2Listener
from gossip_grpc.node.server.transport.listeners import client_options
from tests.support.nodes import config
from tests.support.processes import DEADLINE

# h2spec tests RFC 7540, and libnghttp2 implements its successor. Each of these is decided inside libnghttp2.
KNOWN_FAILURES = {
    # It keeps no state for closed streams, and discards their frames, which section 5.1 of RFC 9113 allows.
    "closed: Sends a DATA frame after sending RST_STREAM frame",
    "closed: Sends a HEADERS frame after sending RST_STREAM frame",
    "closed: Sends a DATA frame",
    "closed: Sends a HEADERS frame",
    # For the same reason, a skipped ID looks like that of a closed stream. The call is not started.
    "Sends stream identifier that is numerically smaller than previous",
    # RFC 9113 deprecates these priorities, so PRIORITY frames are ignored.
    "Sends PRIORITY frame that depend on itself",
    "Sends a PRIORITY frame with 0x0 stream identifier",
    # It closes the connection instead of the stream, as section 5.4.1 allows for any error.
    "Sends multiple WINDOW_UPDATE frames increasing the flow control window to above 2^31-1 on a stream",
}


class AnyMethod(grpc.GenericRpcHandler):
    def service(self, details):
        async def respond(_, stream):
            while not stream.is_half_closed:  # noqa: ASYNC110  the bodies are no gRPC messages, so `read` would fail
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.2)  # the cases for half-closed streams need them to stay open
            return b"response"

        return grpc.stream_unary_rpc_method_handler(respond)


async def test_only_the_known_cases_of_h2spec_fail(monkeypatch, tmp_path):
    # A node rejects h2spec's plain HTTP requests at once, so the cases for open streams would test nothing.
    monkeypatch.setattr(session, "parse_head", lambda _: RequestHead())
    listener, report = Http2Listener(client_options(config())), tmp_path / "report.xml"
    command = ["h2spec", "--host=127.0.0.1", f"--port={listener.bind('127.0.0.1:0')}", "--timeout=4", "-j", report]
    listener.add_handlers(AnyMethod())
    await listener.start()
    try:
        await asyncio.to_thread(subprocess.run, command, timeout=2 * DEADLINE, check=False)
    finally:
        await listener.stop(None)
    cases = list(ElementTree.parse(report).iter("testcase"))  # noqa: S314  h2spec wrote it
    assert len(cases) == 145
    assert {case.attrib["classname"] for case in cases if len(case)} == KNOWN_FAILURES  # also if skipped
