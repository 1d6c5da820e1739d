"""`gossip-grpc xds` as a process, with the stock gRPC clients of examples/integrations/xds."""

import asyncio
import datetime
import json
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner
from google.protobuf.wrappers_pb2 import StringValue

from gossip_grpc import Node
from gossip_grpc.cli.root import root
from gossip_grpc.process.security.cluster_key import Authority
from tests.conftest import IN_CI
from tests.support import processes
from tests.support.nodes import config, until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, NodeProcess

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "integrations" / "xds"
CLI = (sys.executable, "-m", "gossip_grpc")
PYTHON_CLIENT = (sys.executable, str(EXAMPLE / "client.py"))

AUTHORITY = Authority(bytes(32))

BUILD_TIMEOUT = 800
"""Seconds. With cold caches, a build downloads and compiles all of gRPC."""

STABLE_CALLS = 10
"""Consecutive calls that must all reach the expected instances."""


class Program:
    """A running process, and the lines that it has printed."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.lines: list[str] = []
        self.reader = asyncio.create_task(self.read_output())

    async def read_output(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            self.lines.append(line.decode().rstrip())

    async def wait_for_line(self, text: str) -> str:
        await until(lambda: any(text in line for line in self.lines) or self.reader.done())
        found = [line for line in self.lines if text in line]
        assert found, self.lines
        return found[0]


@asynccontextmanager
async def run_program(*command: str, **env: str) -> AsyncIterator[Program]:
    process = await asyncio.create_subprocess_exec(
        *command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=os.environ | env
    )
    program = Program(process)
    try:
        yield program
    finally:
        if process.returncode is None:
            process.kill()
        await asyncio.gather(process.wait(), program.reader)


def require_tools(*tools: str) -> None:
    if missing := [tool for tool in tools if shutil.which(tool) is None]:
        (pytest.fail if IN_CI else pytest.skip)(f"not on PATH: {', '.join(missing)}")


def write_bootstrap(path: Path, *flags: str) -> str:
    result = CliRunner().invoke(root, ["xds", "--print-bootstrap", *flags])
    assert result.exit_code == 0, result.output
    path.write_text(result.stdout)
    return str(path)


def write_certificate(stem: Path, authority: Authority, *names: str) -> tuple[str, ...]:
    """Write the TLS files of one side, and return the flags that name them."""
    cert, key = authority.issue_certificate(stem.name, names, datetime.datetime.now(datetime.UTC))
    flags: list[str] = []
    for kind, content in {"ca": authority.pem, "cert": cert, "key": key}.items():
        path = stem.with_suffix(f".{kind}")
        path.touch(0o600)
        path.write_bytes(content)
        flags += [f"--xds-tls-{kind}", str(path)]
    return tuple(flags)


async def wait_for_port(server: Program) -> str:
    return (await server.wait_for_line("serving xDS on")).rpartition(":")[2]


async def wait_for_calls(clients: Iterable[Program], *expected: str) -> None:
    """Wait until the next calls of every client reach all of these instances, and have no other outcome."""
    starts = {client: len(client.lines) for client in clients}

    def is_stable(client: Program) -> bool:
        assert client.process.returncode is None, client.lines
        return len(client.lines) >= starts[client] + STABLE_CALLS and {*client.lines[-STABLE_CALLS:]} == {*expected}

    try:
        await until(lambda: all(map(is_stable, starts)))
    except TimeoutError:
        pytest.fail(f"expected {expected}, got {[client.lines[-STABLE_CALLS:] for client in starts]}")


@pytest.fixture
def client_commands(tmp_path: Path) -> list[tuple[str, ...]]:
    """Build the Go and Java clients, and return the commands of all three languages."""
    require_tools("go", "mvn", "javac")
    maven = ("mvn", "--batch-mode", "--quiet", "dependency:copy-dependencies", f"-DoutputDirectory={tmp_path}/lib")
    for folder, command in {
        "go": ("go", "build", "-ldflags=-s -w", "-o", f"{tmp_path}/client", "."),
        "java": maven,
    }.items():
        subprocess.run(command, cwd=EXAMPLE / folder, check=True, timeout=BUILD_TIMEOUT)
    java: tuple[str, ...] = ("java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{tmp_path}/lib/*")
    # Java ignores the TLS files of the bootstrap file.
    (tmp_path / "ca.pem").write_bytes(AUTHORITY.pem)
    store = "-keystore", "trust.jks", "-storetype", "JKS", "-storepass", "secret"
    subprocess.run(["keytool", "-importcert", "-noprompt", "-file", "ca.pem", *store], cwd=tmp_path, check=True)
    java += (f"-Djavax.net.ssl.trustStore={tmp_path}/trust.jks",)
    return [PYTHON_CLIENT, (f"{tmp_path}/client",), (*java, str(EXAMPLE / "java" / "Client.java"))]


@pytest.mark.long
async def test_python_go_and_java_clients_follow_a_service_through_failures(
    client_commands: list[tuple[str, ...]], tmp_path: Path
) -> None:
    xds_address, node_address = free_ports(2)
    async with AsyncExitStack() as stack:
        start = stack.enter_async_context
        [app_node] = await start(processes.cluster(1))

        async def start_xds_node() -> NodeProcess:
            flags = "--node-id", "xds", "--join", app_node.peer_address, "--peer-listen", "127.0.0.1:0"
            node = await NodeProcess.start(*flags, "--client-listen", node_address, listen=False)
            stack.push_async_callback(node.close)
            return node

        async def start_instance(name: str) -> Program:
            command = sys.executable, str(EXAMPLE / "server.py"), name
            return await start(run_program(*command, GOSSIP_ADDRESS=app_node.client_address))

        server_tls = write_certificate(tmp_path / "server", AUTHORITY, "localhost")
        xds = *CLI, "xds", "--listen", xds_address, "--address", node_address, *server_tls[2:]  # without the CA
        server = await start(run_program(*xds))
        first = await start_instance("a")
        xds_node = await start_xds_node()
        await server.wait_for_line("connected and in sync")
        listen = "--listen", xds_address.replace("127.0.0.1", "localhost")
        bootstrap = write_bootstrap(tmp_path / "bootstrap.json", *listen, *server_tls[:2])
        clients = [await start(run_program(*command, GRPC_XDS_BOOTSTRAP=bootstrap)) for command in client_commands]
        await wait_for_calls(clients, "a")

        await start_instance("b")
        await wait_for_calls(clients, "a", "b")

        first.process.kill()
        await wait_for_calls(clients, "b")

        before_outage = [len(client.lines) for client in clients]
        assert not [line for line in server.lines if "rejected" in line]
        server.lines.clear()
        xds_node.kill()
        await server.wait_for_line("serving the last known endpoints")
        late_client = await start(run_program(*PYTHON_CLIENT, GRPC_XDS_BOOTSTRAP=bootstrap))
        await wait_for_calls([*clients, late_client], "b")

        # A new server without a node knows nothing, and must not tell the clients that the service is empty.
        server.process.terminate()
        assert await server.process.wait() == 0
        server = await start(run_program(*xds))
        await server.wait_for_line("cannot watch services")
        await wait_for_calls(clients, "b")
        await start_xds_node()
        await start_instance("c")
        await wait_for_calls(clients, "b", "c")
        for client, first_line in zip(clients, before_outage, strict=True):
            assert "UNAVAILABLE" not in map(str.upper, client.lines[first_line:])
        assert not [line for line in server.lines if "rejected" in line]


@pytest.mark.long
async def test_a_client_prefers_its_zone_and_stops_calling_drained_instances(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        start = stack.enter_async_context
        east = await start(Node(config("east", zone="east")))
        west = await start(Node(config("west", east, zone="west")))
        await west.wait_ready()
        listen = "--listen", free_ports(1)[0]
        server = await start(run_program(*CLI, "xds", *listen, "--address", east.client_address))
        registrations = []
        for zone, node in {"east": east, "west": west}.items():

            async def get_name(_request: bytes, _context: object, name: str = zone) -> bytes:
                return StringValue(value=name).SerializeToString()

            handlers: dict[str, Any] = {"GetName": grpc.unary_unary_rpc_method_handler(get_name)}
            backend = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("example.Web", handlers)])
            port = backend.add_insecure_port("127.0.0.1:0")
            await backend.start()
            stack.push_async_callback(backend.stop, None)
            registrations.append(await start(node.register("web", port)))
        await server.wait_for_line("connected and in sync")
        anywhere, in_east = [
            await start(run_program(*PYTHON_CLIENT, GRPC_XDS_BOOTSTRAP=bootstrap))
            for bootstrap in (
                write_bootstrap(tmp_path / "anywhere.json", *listen),
                write_bootstrap(tmp_path / "east.json", *listen, "--zone", "east"),
            )
        ]
        await asyncio.gather(wait_for_calls([anywhere], "east", "west"), wait_for_calls([in_east], "east"))

        # Drained instances still listen, so only the xDS update can stop the calls.
        await registrations[0].drain(0)
        await wait_for_calls([anywhere, in_east], "west")
        await registrations[1].drain(0)
        await wait_for_calls([anywhere, in_east], "UNAVAILABLE")
        assert not [line for line in server.lines if "rejected" in line]


@pytest.mark.long
async def test_the_server_requires_client_certificates_and_reloads_its_files(node: Node, tmp_path: Path) -> None:
    old, new = AUTHORITY, Authority(bytes(31) + b"1")
    flags = write_certificate(tmp_path / "server", old, "localhost")
    async with run_program(*CLI, "xds", "--listen", "127.0.0.1:0", "--address", node.client_address, *flags) as server:
        port = await wait_for_port(server)
        await server.wait_for_line("connected and in sync")

        async def can_connect(authority: Authority, *, with_certificate: bool = True) -> bool:
            cert, key = authority.issue_certificate("client", (), datetime.datetime.now(datetime.UTC))
            credentials = grpc.ssl_channel_credentials(authority.pem, *((key, cert) if with_certificate else ()))
            async with grpc.aio.secure_channel(f"localhost:{port}", credentials) as channel:
                method: Any = channel.unary_unary("/no.Such/Method")
                with pytest.raises(grpc.aio.AioRpcError) as failure:
                    await method(b"", timeout=DEADLINE)
            return failure.value.code() is grpc.StatusCode.UNIMPLEMENTED

        assert await can_connect(old)
        assert not await can_connect(old, with_certificate=False)
        write_certificate(tmp_path / "server", new, "localhost")
        await server.wait_for_line("reloaded the TLS certificates")
        assert await can_connect(new)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--listen 0.0.0.0:0", "TLS is not configured"),
        ("--listen nonsense", "not a valid HOST:PORT"),
        ("--xds-tls-cert cert.pem", "must be given together"),
        ("--xds-tls-ca ca.pem", "--xds-tls-ca needs --xds-tls-cert"),
        ("--xds-tls-cert missing.pem --xds-tls-key missing.key", "missing.pem"),
        ("--zone east", "--zone needs --print-bootstrap"),
        ("--print-bootstrap --listen 0.0.0.0:7949", "cannot dial 0.0.0.0:7949"),
    ],
)
def test_invalid_options_are_usage_errors(flags: str, message: str) -> None:
    result = CliRunner().invoke(root, ["xds", *flags.split()])
    assert result.exit_code == 2
    assert message in result.output


@pytest.mark.real
def test_without_the_extra_the_server_names_it_and_the_bootstrap_file_is_still_printed() -> None:
    program = "import sys; sys.modules['envoy_data_plane'] = None; from gossip_grpc.cli import main; main()"
    command = [sys.executable, "-c", program, "xds"]
    failed = subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE)
    assert (failed.returncode, len(failed.stderr.splitlines())) == (2, 1)
    assert "[xds]" in failed.stderr
    bootstrap = json.loads(subprocess.check_output([*command, "--print-bootstrap"], timeout=DEADLINE))
    assert bootstrap["xds_servers"][0]["server_uri"] == "127.0.0.1:7949"


def test_the_page_shows_the_client_that_is_tested() -> None:
    shown = (ROOT / "docs" / "load-balancing.md").read_text().split("```python\n")[1].split("```")[0]
    assert (EXAMPLE / "client.py").read_text().endswith(shown)
