"""Calls work through reverse proxies, and ignore the web proxy that environment variables configure."""

import ast
import asyncio
import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import h11
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import HealthServicer

import gossip_grpc
from gossip_grpc import BlockingNode, CertificateFiles, Client, ClusterKeyFile, Node
from gossip_grpc.client import GossipError, MemberEventKind
from gossip_grpc.client.transport import connections
from gossip_grpc.common.responses import MAX_SILENCE
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.gen.gossip.v1 import discovery_pb2, kv_pb2, kv_pb2_grpc
from gossip_grpc.node.server.access import callers
from gossip_grpc.node.server.transport import handlers
from gossip_grpc.node.web.calls import HttpCaller
from gossip_grpc.node.web.http import HttpExchange, _HttpConnection
from gossip_grpc.process.security import access, cluster_key, tls
from tests.conftest import IN_CI
from tests.support.callers import Caller
from tests.support.networks import Network
from tests.support.nodes import config, servicers, wait_until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE, NodeProcess
from tests.support.timing import CALL_TIMEOUT

PACKAGE = Path(gossip_grpc.__file__).parent


# Proxy environment variables

MAKERS = {"insecure_channel", "secure_channel"}


def channels_made(source: str) -> list[str]:
    """Find references to gRPC's channel constructors, whether as an attribute, an import, a variable or a string."""
    found = []
    for node in ast.walk(ast.parse(source)):
        names = [getattr(node, part, None) for part in ("attr", "id", "value", "name")]
        found += [name for name in names if isinstance(name, str) and name in MAKERS]
    return found


def test_one_function_makes_all_channels() -> None:
    sources = {path: path.read_text() for path in PACKAGE.rglob("*.py")}
    named = {path: channels_made(source) for path, source in sources.items() if any(map(source.__contains__, MAKERS))}
    made = {str(path.relative_to(PACKAGE)): set(names) for path, names in named.items() if names}
    assert made == {"process/security/tls.py": MAKERS}


@pytest.mark.parametrize(
    "source",
    ["grpc.aio.insecure_channel('a:1')", "from grpc import secure_channel as s", "getattr(grpc, 'secure_channel')"],
)
def test_the_channel_check_detects_a_channel_created_elsewhere(source: str) -> None:
    assert len(channels_made(source)) == 1


@pytest.mark.real
def test_a_service_channel_ignores_the_proxy_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("no_proxy", "no_grpc_proxy", "grpc_proxy", "https_proxy"):
        monkeypatch.delenv(name, raising=False)
    silent = socket.create_server(("127.0.0.1", 0), backlog=0)
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{silent.getsockname()[1]}")
    server = grpc.server(ThreadPoolExecutor(1))
    health_pb2_grpc.add_HealthServicer_to_server(HealthServicer(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    with BlockingNode(config()) as node, Client(node.client_address, timeout=DEADLINE) as client:
        node.wait_ready()
        node.renew("web", port)
        with client.channel("web") as channel:
            stub: Any = health_pb2_grpc.HealthStub(channel)
            assert stub.Check(health_pb2.HealthCheckRequest()).status == health_pb2.HealthCheckResponse.SERVING
    server.stop(None).wait()
    silent.close()


# Idle streams

WATCH = "/gossip.v1.KeyValueService/Watch"


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[BlockingNode]:
    """A node that allows very short keepalive intervals."""
    monkeypatch.setattr(handlers, "MIN_KEEPALIVE_INTERVAL", 0.01)
    monkeypatch.setattr(connections, "STREAM_KEEPALIVE_SECONDS", "0.05")
    monkeypatch.setattr(connections, "KEY_WATCH_KEEPALIVE_SECONDS", "0.05")
    with BlockingNode(config(http_listen="127.0.0.1:0")) as running:
        running.wait_ready()
        yield running


def test_an_idle_stream_gets_keepalive_messages_on_request(node: BlockingNode) -> None:
    with tls.connect(node.client_address, (), None) as channel:
        watch = kv_pb2_grpc.KeyValueServiceStub(channel).Watch
        asked = watch(kv_pb2.KeyValueServiceWatchRequest(), metadata=((MAX_SILENCE, "0.05"),))
        others = watch(kv_pb2.KeyValueServiceWatchRequest())
        assert [next(asked).kind, next(others).kind] == [kv_pb2.KEY_VALUE_EVENT_KIND_CURRENT] * 2
        assert [next(asked).ByteSize() for _ in range(3)] == [0, 0, 0]
        node.kv.put("k", "v")
        assert next(others).key == "k"  # this stream has received no keepalives
        asked.cancel()
        others.cancel()


@pytest.mark.parametrize("seconds", ["0", "soon", "nan"])
def test_an_invalid_keepalive_interval_is_rejected(node: BlockingNode, seconds: str) -> None:
    with tls.connect(node.client_address, (), None) as channel:
        stub = kv_pb2_grpc.KeyValueServiceStub(channel)
        with pytest.raises(grpc.RpcError, match=f"gossip-max-silence is '{seconds}'; give seconds, from"):
            next(stub.Watch(kv_pb2.KeyValueServiceWatchRequest(), metadata=((MAX_SILENCE, seconds),)))


def test_clients_do_not_deliver_keepalives_as_events(node: BlockingNode) -> None:
    with Client(node.client_address, timeout=CALL_TIMEOUT) as client, client.register("web", 80) as registration:
        streams: Any = [
            client.kv.watch("k"),
            client.counter.watch("k"),
            client.set.watch("k"),
            client.event.subscribe("k"),
            client.watch(),
            client.watch_service("shop"),
        ]
        first = [next(stream) for stream in streams]
        assert first[-1] == []
        while next(streams[4]).kind is not MemberEventKind.CURRENT:
            pass
        time.sleep(0.3)
        assert registration.problem is None
        client.kv.put("k", "v")
        client.counter.add("k", 1)
        client.set.add("k", "v")
        client.event.publish("k", "v")
        client.set_tags({"k": "v"})
        client.renew("shop", 80)
        *events, instances = (next(stream) for stream in streams)
        assert [str(event.kind) for event in events] == ["put", "changed", "added", "event", "updated"]
        assert [instance.port for instance in instances] == [80]
        for stream in streams:
            stream.close()


@contextmanager
def ask(address: str, path: str, body: bytes, **headers: str) -> Iterator[http.client.HTTPResponse]:
    """Send a POST request, and yield the response for incremental reading."""
    with closing(http.client.HTTPConnection(address, timeout=DEADLINE)) as connection:
        connection.request("POST", path, body, {"content-type": "application/json", **headers})
        with connection.getresponse() as answer:
            yield answer


def test_an_idle_json_stream_gets_whitespace_as_keepalive(node: BlockingNode) -> None:
    with ask(node.http_address, WATCH, b"{}", **{MAX_SILENCE: "0.05"}) as answer:
        assert answer.headers["x-accel-buffering"] == "no"
        assert json.loads(answer.readline())["kind"].endswith("CURRENT")
        blanks = answer.read(3)
        node.kv.put("k", "v")
        assert blanks == b"   "
        assert json.loads(answer.readline())["key"] == "k"


def test_a_stream_of_the_connect_protocol_gets_empty_messages_if_the_caller_asks_for_them(node: BlockingNode) -> None:
    media = {"content-type": "application/connect+proto", MAX_SILENCE: "0.05"}
    with ask(node.http_address, WATCH, bytes(5), **media) as answer:
        size = int.from_bytes(answer.read(5)[1:], "big")
        assert kv_pb2.KeyValueServiceWatchResponse.FromString(answer.read(size)).resume_token
        assert answer.read(10) == bytes(10)
        assert answer.headers["x-accel-buffering"] == "no"


# Detecting the caller's address

HERE = ("127.0.0.1", "10.0.0.2")
"""The addresses of the node's machine; the node listens at 10.0.0.2:7947, and its own address is 127.0.0.1."""


@pytest.mark.parametrize(
    ("peer", "forwarded", "way", "address"),
    [
        pytest.param("10.0.0.7", "", ("10.0.0.7", "10.0.0.2:7947"), "10.0.0.7", id="directly"),
        pytest.param("10.0.0.7", "", None, "10.0.0.7", id="by a program that tells nothing"),
        pytest.param("127.0.0.1", "", ("127.0.0.1", "127.0.0.1:80"), "127.0.0.1", id="all on one machine"),
        pytest.param("127.0.0.1", "", ("10.0.0.2", "10.0.0.2:80"), "127.0.0.1", id="all on one, by its address"),
        pytest.param("10.0.0.9", "", ("10.0.0.7", "10.0.0.9:7947"), None, id="through a proxy"),
        pytest.param("127.0.0.1", "", ("10.0.0.7", "10.0.0.2:80"), None, id="through a proxy beside the node"),
        pytest.param("10.0.0.7", "", ("127.0.0.1", "127.0.0.1:80"), "10.0.0.7", id="through a proxy beside the caller"),
        pytest.param("10.0.0.9", "10.0.0.7", None, "10.0.0.7", id="through one that names the caller"),
        pytest.param("127.0.0.1", "10.0.0.7:5000", None, "10.0.0.7", id="through one beside the node that does so"),
        pytest.param("10.0.0.7", "127.0.0.1", None, "10.0.0.7", id="through one beside the caller that does so"),
        pytest.param("10.0.0.9", "2001:db8::7, 10.0.0.8", None, "2001:db8::7", id="through two"),
        pytest.param("10.0.0.9", "unknown, 10.0.0.8", None, None, id="through one that names nobody"),
        pytest.param("10.0.0.7", "", ("172.17.0.2", "10.0.0.2:7947"), "10.0.0.7", id="from a container"),
        pytest.param(
            "127.0.0.1", "", ("172.17.0.2", "192.168.65.254:7947"), "127.0.0.1", id="from one on this machine"
        ),
        pytest.param("10.1.2.3", "", ("10.1.2.3", "10.96.0.1:7947"), "10.1.2.3", id="by a virtual address"),
    ],
)
async def test_an_instance_is_registered_with_the_address_of_its_caller(
    peer: str, forwarded: str, way: tuple[str, str] | None, address: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(callers, "source_address", lambda target: target.host if target.host in HERE else HERE[1])
    asked = discovery_pb2.Registration(service="web", port=80)
    if way is not None:
        asked.route.CopyFrom(discovery_pb2.Route(sources=way[:1], targets=way[1:]))
    async with Node(config()) as node:
        await node.wait_ready()
        monkeypatch.setattr(node.running, "client_address", "10.0.0.2:7947")
        request = discovery_pb2.DiscoveryServiceRegisterRequest(registration=asked)
        registering = servicers(node).discovery.Register(request, Caller(host=peer, forwarded=forwarded))
        if address is None:
            with pytest.raises(LocalError, match=r"comes through a proxy .* give the instance's IP address"):
                await registering
        else:
            assert (await registering).instance.address == address


def test_a_client_sends_its_route_to_the_node() -> None:
    request = discovery_pb2.DiscoveryServiceHoldRequest()
    for address in ("127.0.0.1:7947", "dns:///127.0.0.1:7947"):
        connections.add_route(request, address)
        assert request.registration.route == discovery_pb2.Route(sources=["127.0.0.1"], targets=["127.0.0.1:7947"])
    connections.add_route(request, "unix:/run/node.sock")
    assert request.registration.route == discovery_pb2.Route()


def test_the_ipv6_address_of_an_http_caller_is_detected() -> None:
    writer = Mock()
    writer.get_extra_info.return_value = ("2001:db8::7", 4321, 0, 0)
    request = h11.Request(method="POST", target="/", headers=[("host", "a")])
    caller = HttpCaller(HttpExchange(_HttpConnection(Mock(), writer, None), request))
    assert callers.address_of(caller) == "2001:db8::7"


# Real proxies, with the configurations that docs/proxies.md shows

PAGE = PACKAGE.parent / "docs" / "proxies.md"
PROXIES = ["nginx", "haproxy", "caddy", *(["traefik"] if shutil.which("traefik") else [])]
"""Debian packages all but Traefik, which is tested only if it is installed."""

PATIENCE = 3
"""The proxies' timeout in seconds for an idle stream or an unfinished request, instead of the usual 50 or 60."""

NGINX = f"""
daemon off; user root; pid pid; error_log stderr; events {{}}
http {{
    access_log off; grpc_read_timeout {PATIENCE}s; proxy_read_timeout {PATIENCE}s; client_body_timeout {PATIENCE}s;
    client_body_temp_path a; proxy_temp_path b; fastcgi_temp_path c; uwsgi_temp_path d; scgi_temp_path e;
"""


TRAEFIK = f"transport: {{respondingTimeouts: {{readTimeout: {PATIENCE}s}}}}"

COMMANDS = {
    "nginx": "nginx -e stderr -p {} -c 0.yml",
    "haproxy": "haproxy -db -f {}/0.yml",
    "caddy": "caddy run --adapter caddyfile --config {}/0.yml",
    "traefik": "traefik --configfile {}/0.yml",
}


def need(name: str) -> None:
    """Skip the test if this program is missing. In CI, where nothing may be skipped, it will fail."""
    if shutil.which(name) is None and not IN_CI:
        pytest.skip(f"{name} is not installed")


def shown(name: str) -> str:
    """The configuration files that docs/proxies.md shows for a proxy, separated by NUL characters."""
    sections = re.split(r"^## ", PAGE.read_text(), flags=re.MULTILINE)
    [section] = [text for text in sections if text.partition("\n")[0].lower() == name]
    return "\0".join(re.findall(r"```\w+\n(.*?)```", section, re.DOTALL))


def configure(
    name: str, text: str, folder: Path, node: Sequence[str], ports: Sequence[str], patience: int = PATIENCE
) -> list[str]:
    """Write a proxy's configuration, with short timeouts and this node as upstream. Returns its start command."""
    places = dict(zip(("127.0.0.1:7947", "127.0.0.1:7948", "17947", "17948"), (*node, *ports), strict=True))
    text = re.sub("|".join(places), lambda found: places[found[0]], text).replace("50s", f"{PATIENCE}s")
    text = re.sub(r'grpc: {address: (".*?")}', rf"grpc: {{address: \1, {TRAEFIK}}}", text)
    if name == "caddy" and subprocess.check_output(["caddy", "version"]).startswith(b"2.6.2"):  # Debian's
        text = re.sub(r"request_buffers .*: ", "", text)
    text = text.replace("/etc/traefik/gossip.yml", str(folder / "1.yml"))
    for number, file in enumerate((f"{NGINX}{text}}}" if name == "nginx" else text).split("\0")):
        (folder / f"{number}.yml").write_text(re.sub(rf"\b{PATIENCE}s\b", f"{patience}s", file))
    return COMMANDS[name].format(folder).split()


@contextmanager
def running(command: Sequence[str], folder: Path, is_ready: Callable[[], bool]) -> Iterator[None]:
    """A proxy that has started."""
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(command, env={**os.environ, "HOME": str(folder)}, stdout=log, stderr=log)
    try:
        while not is_ready():
            assert process.poll() is None, (folder / "log").read_text()
            time.sleep(0.05)
        yield
    finally:
        process.terminate()
        process.wait()


@pytest.fixture
def patience() -> int:
    """The proxy's timeout in seconds, which a test may parametrize."""
    return PATIENCE


@pytest.fixture(params=PROXIES)
def proxy(request: pytest.FixtureRequest, node: BlockingNode, tmp_path: Path, patience: int) -> Iterator[list[str]]:
    """The gRPC and HTTP addresses of a proxy in front of the node."""
    name: str = request.param
    need(name)
    free = free_ports(2)
    ports = [address.rpartition(":")[2] for address in free]
    command = configure(name, shown(name), tmp_path, (node.client_address, node.http_address), ports, patience)
    with running(command, tmp_path, lambda: passes_on(free[1])):
        yield free


def passes_on(address: str) -> bool:
    """Whether a proxy has read all of its configuration."""
    with suppress(OSError, HTTPException), closing(HTTPConnection(address, timeout=DEADLINE)) as connection:
        connection.request("GET", "/readyz")
        with connection.getresponse() as response:
            return response.status == 200
    return False


@pytest.mark.long
def test_calls_and_uploads_of_any_content_pass_through_a_proxy(proxy: list[str], node: BlockingNode) -> None:
    with Client(proxy[0], timeout=DEADLINE) as client, ThreadPoolExecutor(8) as threads:
        # Together these are more than nginx takes in one request.
        puts: list[Any] = [threads.submit(client.kv.put, f"puts/{number}", "v" * 8_000) for number in range(400)]
        adds: list[Any] = [threads.submit(client.counter.add, "adds", 1) for _ in range(400)]
        for call in (*puts, *adds):
            call.result()
        assert client.counter.get("adds") == 400
        assert len(list(client.kv.list("puts/"))) == 400
        assert client.kv.put_many({f"many/{number}": "v" * 30_000 for number in range(100)}).count == 100
        client.kv.put("large", "v" * 1_000_000)
        assert client.kv.get("large").value == "v" * 1_000_000
        assert sum(map(len, client.backup())) > 7_000_000
    with ask(proxy[1], "/gossip.v1.CounterService/Get", b'{"key": "adds"}') as answer:
        assert json.load(answer)["counter"]["value"] == "400"


@pytest.mark.long
def test_idle_streams_survive_a_proxy(proxy: list[str], node: BlockingNode) -> None:
    def count() -> int:
        """The number of streams that were opened at the node."""
        with urllib.request.urlopen(f"http://{node.http_address}/metrics") as answer:
            return sum(
                int(number) for number in re.findall(r'"\S+(?:Watch|Subscribe|Hold)"} (\d+)', answer.read().decode())
            )

    with Client(proxy[0], timeout=DEADLINE) as client, client.register("web", 80, address="127.0.0.1"):
        streams: Any = [client.kv.watch("k"), client.event.subscribe("k"), client.watch_service("web")]
        with ask(proxy[1], WATCH, b'{"prefix": "k"}', **{MAX_SILENCE: "0.05"}) as lines:
            assert json.loads(lines.readline())["kind"].endswith("CURRENT")
            for stream in streams:
                next(stream)
            before = count()
            time.sleep(PATIENCE + 1)
            node.kv.put("k", "v")
            node.event.publish("k", "v")
            node.renew("web", 81, address="127.0.0.1")
            assert json.loads(lines.readline())["key"] == "k"
            assert next(streams[0]).key == "k"
            assert next(streams[1]).event.payload == "v"
            assert len(next(streams[2])) == 2
            assert count() == before == 5
        for stream in streams:
            stream.close()


@pytest.mark.long
@pytest.mark.parametrize("patience", [50])  # the usual timeout: the node shares this process with 24 busy threads
def test_a_proxy_aborts_none_of_many_short_streams(proxy: list[str], caplog: pytest.LogCaptureFixture) -> None:
    """Go's reverse proxy has a race between the end of a request's body and the start of its response."""

    def read_keepalives(_: int) -> bytes:
        with ask(proxy[1], WATCH, b'{"prefix": "k"}', **{MAX_SILENCE: "0.05"}) as lines:
            lines.readline()
            return lines.read(2)

    with ThreadPoolExecutor(24) as threads:
        assert set(threads.map(read_keepalives, range(400))) == {b"  "}
    assert not [record for record in caplog.records if record.name == "asyncio"]


CHECK_LIVENESS = """
import http.client, sys

connection = http.client.HTTPConnection(sys.argv[1])
connection.request("GET", "/livez")
sys.exit(connection.getresponse().status != 200)
"""


@pytest.mark.long
@pytest.mark.parametrize("name", PROXIES)
async def test_a_service_behind_a_proxy_gets_its_real_address_or_a_clear_error(
    name: str, network: Network, tmp_path: Path
) -> None:
    need(name)
    machine, between, program = network.add(), network.add(), network.add()
    places = [f"{machine.address}:{port}" for port in (7947, 7948)]
    listen = ("--peer-listen", machine.peer_address, "--client-listen", places[0], "--http-listen", places[1])
    node = await NodeProcess.start(*listen, "--insecure", listen=False, command=machine.command())

    def register() -> subprocess.CompletedProcess[str]:
        command = f"service register web 80 --ttl 1h --timeout 60s --address {between.address}:17947".split()
        run = (*program.command(), sys.executable, "-m", "gossip_grpc", *command)
        return subprocess.run(run, capture_output=True, text=True, check=False, timeout=DEADLINE)

    def is_routing() -> bool:
        """An open port is not enough, because Traefik responds with 404 until it has loaded its routes."""
        run = (*program.command(), sys.executable, "-c", CHECK_LIVENESS, f"{between.address}:17948")
        return subprocess.run(run, capture_output=True, check=False, timeout=DEADLINE).returncode == 0

    # The other proxies forward the caller's address by default
    silent = re.sub("grpc_set_header.*|option forwardfor", "", shown(name))
    told = {
        silent: "the call comes through a proxy that hides the caller's address",
        shown(name): f"registered web at {program.address}:80",
    }
    try:
        for text, words in told.items():
            command = (*between.command(), *configure(name, text, tmp_path, places, ("17947", "17948")))
            with running(command, tmp_path, is_routing):
                done = await asyncio.to_thread(register)
            assert words in done.stdout + done.stderr
    finally:
        await node.close()


@pytest.mark.real
def test_a_cluster_key_works_through_a_tcp_proxy(tmp_path: Path) -> None:
    need("haproxy")
    key = tmp_path / "cluster.key"
    key.write_text(cluster_key.new_key())
    key.chmod(0o600)
    [address] = free_ports(1)
    with BlockingNode(config(cluster_key_file=str(key))) as node:
        node.wait_ready()
        ports = (address.rpartition(":")[2], "")
        command = configure("haproxy", shown("with a cluster key"), tmp_path, (node.client_address, ""), ports)
        with (
            running(command, tmp_path, lambda: listens(address)),
            Client(address, timeout=DEADLINE, security=ClusterKeyFile(str(key))) as client,
        ):
            client.kv.put("k", "v")
            assert node.kv.get("k").value == "v"


@pytest.mark.long
@pytest.mark.parametrize("ports", [3, 1])
def test_a_watch_through_nginx_with_tls_survives_a_reload_and_a_node_failure(ports: int, tmp_path: Path) -> None:
    need("nginx")
    secret, token = cluster_key.new_key(), access.new_token()
    own = cluster_key.Authority(b"of the proxy")
    certificate, key = own.issue_certificate("proxy", ["proxy.test"], datetime.now(UTC))
    files = {
        "cluster.key": secret.encode(),
        "access.toml": access.format_entry("shop", token, access.Role.WRITE, {}).encode(),
        "ca.crt": cluster_key.Authority(cluster_key.parse_keys(secret)[0]).pem,
        "proxy.crt": certificate,
        "proxy.key": key,
        "own.crt": own.pem,
    }
    for name, content in files.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_bytes(content)
    secured = {"cluster_key_file": str(tmp_path / "cluster.key"), "access_file": str(tmp_path / "access.toml")}
    trusted = CertificateFiles(ca=str(tmp_path / "own.crt"), name="proxy.test")
    text = shown("nginx in front of several nodes").replace("/etc/nginx", str(tmp_path))
    if ports == 1:
        servers = "".join(f"server {node};" for node in re.findall(r"10\.[\d.]+:7947", text))
        text = f"upstream gossip {{{servers}}}" + text.replace("grpcs://$node", "grpcs://gossip")
    with ExitStack() as stack:
        nodes: dict[str, BlockingNode] = {}
        for number in "123":
            seeds = tuple(node.peer_address for node in nodes.values())
            nodes[number] = stack.enter_context(BlockingNode(config(number, join=seeds, **secured)))
            nodes[number].wait_ready()
            text = text.replace(f"10.0.0.{number}:7947", nodes[number].client_address)
        free = free_ports(3)
        places = dict(zip(("17947", "17957", "17967"), (address.rpartition(":")[2] for address in free), strict=True))
        text = re.sub(r"(?<= )179[456]7", lambda found: places[found[0]], text)
        command = configure("nginx", text, tmp_path, ("", ""), ("17947", "17948"))
        [line] = re.findall("`(worker_shutdown_timeout .*?)`", PAGE.read_text())
        stack.enter_context(running([*command, "-g", line.replace("30s", "1s")], tmp_path, lambda: listens(free[2])))

        def connect(addresses: Sequence[str], token: str) -> Client:
            client = Client(addresses, timeout=DEADLINE, security=trusted, token=token, sessions=False)
            return stack.enter_context(client)

        with pytest.raises(GossipError) as refused:
            connect(free[:1], "").kv.put("k", "v")
        assert refused.value.reason == Reason.UNAUTHENTICATED
        if ports == 3:  # so all streams of a connection end together
            for name, address in zip(nodes, free, strict=True):
                one = connect([address], token)
                assert {one.status().node_id for _ in range(3)} == {name}

        client = connect(free[:ports], token)
        watch = stack.enter_context(closing(client.kv.watch("k")))
        next(watch)
        master = int((tmp_path / "pid").read_text())
        [worker] = Path(f"/proc/{master}/task/{master}/children").read_text().split()
        os.kill(master, signal.SIGHUP)
        wait_until(lambda: not Path("/proc", worker).exists())
        nodes[client.status().node_id].stop()
        client.counter.add("k", 1)  # idempotent, so it is retried whichever error nginx returns for the dead node
        client.kv.put("k", "v")
        assert any(event.key == "k" for event in watch)


def listens(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with suppress(ConnectionRefusedError), socket.create_connection((host, int(port))):
        return True
    return False
