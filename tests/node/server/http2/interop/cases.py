"""The behaviours of gRPC's interop test descriptions, from the stock gRPC of four languages, on both engines.

Messages are plain bytes, so no stubs are needed. Each client runs the lines of its input concurrently on one channel,
and prints their results in order:

    METHOD TIMEOUT_MS gzip|identity STEP...   ->   CODE|DETAILS_HEX|ECHOED_HEADER|ECHOED_TRAILER_HEX|RESPONSE_SIZE,...

A step is `read`, `close`, `cancel`, or `SIZE:TEXT`, which sends the text padded with spaces. The cases for cloud
credentials, load reports and compressed responses are left out, because a node has none of those.
"""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.transport.engines import create_client_listener
from gossip_grpc.node.server.transport.handlers import UnknownMethodHandler
from gossip_grpc.node.server.transport.listeners import client_options
from tests.stock_clients.shops import ROOT, build_example, build_typescript_library, run_build
from tests.support.nodes import config
from tests.support.processes import DEADLINE

HERE = Path(__file__).parent
LANGUAGES = os.environ.get("CLIENT_LANGUAGES", "python go typescript java").split()
DETAILS = {"plain": "test status message", "special": "\t\ntest with whitespace\r\nand Unicode ☺ and 😈, 100% \t\n"}
SIZES = "31415,9,2653,58979"


class Case(NamedTuple):
    method: str
    steps: str
    sizes: str = ""
    code: str = "OK"
    details: str | None = None
    encoding: str = "identity"
    timeout: float = DEADLINE


LARGE_UNARY = Case("Test/Unary", "271828:314159 close", "314159")
CASES = {  # each successful one is also custom_metadata
    "empty_unary": Case("Test/Unary", "0: close", "0"),
    "large_unary": LARGE_UNARY,
    "client_compressed_unary": LARGE_UNARY._replace(encoding="gzip"),
    "client_streaming": Case("Test/Sum", "27182: 8: 1828: 45904: close", "74922"),
    "client_compressed_streaming": Case("Test/Sum", "27182: 45904: close", "73086", encoding="gzip"),
    "server_streaming": Case("Test/Duplex", f"20:{SIZES} close", SIZES),
    "ping_pong": Case("Test/Duplex", "27182:31415 read 8:9 read 1828:2653 read 45904:58979 read close", SIZES),
    "empty_stream": Case("Test/Duplex", "close"),
    "status_code_and_message, unary": Case("Test/Unary", "9:plain close", "", "UNKNOWN", DETAILS["plain"]),
    "status_code_and_message, duplex": Case("Test/Duplex", "1:9 read 9:plain", "9", "UNKNOWN", DETAILS["plain"]),
    "special_status_message": Case("Test/Unary", "9:special close", "", "UNKNOWN", DETAILS["special"]),
    "unimplemented_method": Case("Test/Missing", "0: close", "", "UNIMPLEMENTED"),
    "unimplemented_service": Case("Missing/Unary", "0: close", "", "UNIMPLEMENTED"),
    "cancel_after_begin": Case("Test/Sum", "cancel", "", "CANCELLED"),
    "cancel_after_first_response": Case("Test/Duplex", "27182:31415 read cancel", "31415", "CANCELLED"),
    "timeout_on_sleeping_server": Case("Test/Sum", "27182:", "", "DEADLINE_EXCEEDED", timeout=0.001),
    **{f"concurrent_large_unary {number}": LARGE_UNARY for number in range(100)},
}


async def echo_metadata(context):
    metadata = dict(context.invocation_metadata())
    await context.send_initial_metadata((("echo", metadata["echo"]),))
    context.set_trailing_metadata((("echo-bin", metadata["echo-bin"]),))


async def build_responses(request, context):
    if (text := request.decode().strip()) in DETAILS:
        await context.abort(grpc.StatusCode.UNKNOWN, DETAILS[text])
    return [bytes(int(size or 0)) for size in text.split(",")]


async def serve_unary(_, context):
    [response] = await build_responses(await context.read(), context)
    await echo_metadata(context)
    return response


async def serve_sum(_, context):
    total = 0
    while (request := await context.read()) is not grpc.aio.EOF:
        total += len(request)
    await echo_metadata(context)
    return bytes(total)


async def serve_duplex(_, context):
    await echo_metadata(context)
    while (request := await context.read()) is not grpc.aio.EOF:
        for response in await build_responses(request, context):
            await context.write(response)


@pytest.fixture
async def address(engine):
    handlers = {
        "Unary": grpc.stream_unary_rpc_method_handler(serve_unary),
        "Sum": grpc.stream_unary_rpc_method_handler(serve_sum),
        "Duplex": grpc.stream_stream_rpc_method_handler(serve_duplex),
    }
    listener = create_client_listener(engine, config(), client_options(config()))
    port = listener.bind("127.0.0.1:0")
    listener.add_handlers(grpc.method_handlers_generic_handler("Test", handlers))
    listener.add_handlers(UnknownMethodHandler(MethodTable({}, listener="a test", limits="")))
    await listener.start()
    yield f"127.0.0.1:{port}"
    await listener.stop(None)


@pytest.fixture(scope="module", params=LANGUAGES)
def command(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp(request.param)
    if request.param == "go":
        run_build(ROOT, "go", "build", "-o", directory / "client", HERE / "go")
        return [directory / "client"]
    if request.param == "java":
        return ["java", "-XX:TieredStopAtLevel=1", "-cp", build_example("java") / "target/lib/*", HERE / "Client.java"]
    if request.param == "typescript":
        (directory / "node_modules").symlink_to(build_typescript_library() / "node_modules")
        return ["node", shutil.copy(HERE / "client.mjs", directory)]
    return [sys.executable, HERE / "client.py"]


async def test_a_stock_client_passes_the_interop_cases(command, address):
    script = "".join(
        f"{case.method} {case.timeout * 1000:.0f} {case.encoding} {case.steps}\n" for case in CASES.values()
    )
    output = await asyncio.to_thread(
        subprocess.check_output, [*command, address], input=script, text=True, timeout=2 * DEADLINE
    )
    for (name, case), line in zip(CASES.items(), output.splitlines(), strict=True):
        code, details, header, trailer, sizes = line.split("|")
        assert (int(code), sizes) == (grpc.StatusCode[case.code].value[0], case.sizes), (name, bytes.fromhex(details))
        if case.code == "OK":
            assert (header, trailer) == ("value", "abababab"), name
        elif case.details is not None:
            assert bytes.fromhex(details).decode() == case.details, name
