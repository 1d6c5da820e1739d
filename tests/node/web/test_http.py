"""The HTTP port: health, metrics, and what it does with clients that misbehave."""

import asyncio
import http.client
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any, NamedTuple

import h11
import pytest

from gossip_grpc import ConfigError, Node
from gossip_grpc.node.storage.writer import Storage
from gossip_grpc.node.web import calls as web_calls
from gossip_grpc.node.web import connection_limits
from gossip_grpc.node.web import http as web_http
from gossip_grpc.node.web.connection_limits import ConnectionLimits
from gossip_grpc.node.web.port import HttpPort
from tests.conftest import IN_CI
from tests.support.nodes import config, until
from tests.support.ports import closed_port
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, lengthen, shorten


class Answer(NamedTuple):
    status: int
    text: str
    headers: dict[str, str]


async def ask(
    address: str, path: str, *, method: str = "GET", body: bytes | None = None, headers: dict[str, str] | None = None
) -> Answer:
    """Make one request as a plain client does."""

    def call() -> Answer:
        connection = http.client.HTTPConnection(address, timeout=CALL_TIMEOUT)
        try:
            connection.request(method, path, body=body, headers=headers or {})
            response = connection.getresponse()
            found = {name.lower(): value for name, value in response.getheaders()}
            has_envelopes = "connect+" in response.getheader("content-type", "")  # their lengths are not text
            return Answer(
                response.status, response.read().decode(errors="replace" if has_envelopes else "strict"), found
            )
        finally:
            connection.close()

    return await asyncio.to_thread(call)


class Strict(NamedTuple):
    """An answer as h11 reads it, which accepts nothing that RFC 9112 forbids."""

    status: int
    headers: dict[str, str]
    body: bytes
    raw: bytes
    is_last: bool


async def connect(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A connection for bytes that no client would send."""
    host, _, port = address.rpartition(":")
    return await asyncio.open_connection(host, int(port))


async def ask_strictly(address: str, target: str, method: str = "GET", body: bytes = b"", **headers: str) -> Strict:
    """Make one request as h11 does."""
    client = h11.Connection(h11.CLIENT)
    given = {"host": address, **{name.replace("_", "-"): value for name, value in headers.items()}}
    request = client.send(h11.Request(method=method, target=target, headers=list(given.items())))
    reader, writer = await connect(address)
    writer.write((request or b"") + body)
    raw, found, response = b"", b"", None
    try:
        async with asyncio.timeout(DEADLINE):
            while not isinstance(event := client.next_event(), h11.EndOfMessage):
                if event is h11.NEED_DATA:
                    piece = await reader.read(65_536)
                    raw += piece
                    client.receive_data(piece)
                elif isinstance(event, h11.Data):
                    found += event.data
                else:
                    response = event
    finally:
        writer.close()
    assert isinstance(response, h11.Response)
    names = {name.decode(): value.decode() for name, value in response.headers}
    return Strict(response.status_code, names, found, raw, client.their_state is h11.MUST_CLOSE)


async def test_a_node_that_waits_for_its_cluster_is_alive_and_started_but_not_ready() -> None:
    async with Node(config(join=(closed_port(),), bootstrap_window=3600)) as node:
        found = [await ask(node.http_address, path) for path in ("/livez", "/startupz", "/readyz")]
        assert [answer.status for answer in found] == [200, 200, 503]
        assert (
            found[2].text == "the node waits for its cluster: no ready node has answered"
            " (start a seed, or set bootstrap_alone to begin without one)\n"
        )


async def test_a_node_that_reads_its_disk_is_alive_but_not_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(config(data_dir=str(tmp_path / "d")))
    reads = asyncio.Event()
    loop = asyncio.get_running_loop()
    go_on = threading.Event()
    whole = Storage.open

    def slow(*arguments: Any) -> Any:
        loop.call_soon_threadsafe(reads.set)
        assert go_on.wait(DEADLINE)
        return whole(*arguments)

    monkeypatch.setattr(Storage, "open", slow)
    starting = asyncio.create_task(node.start())
    try:
        await reads.wait()
        found = [await ask(node.http_address, path) for path in ("/livez", "/startupz", "/readyz", "/metrics")]
        assert [answer.status for answer in found] == [200, 503, 503, 503]
    finally:
        go_on.set()
        await starting
    assert (await ask(node.http_address, "/readyz")).text == "the node is ready\n"
    await node.stop()


async def test_a_node_is_not_ready_before_its_http_api_is_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HttpPort, "open", lambda *_: None)
    async with Node(config()) as node:
        await node.wait_ready()
        answer = await ask(node.http_address, "/readyz")
    assert (answer.status, answer.text) == (503, "the node is opening its HTTP API\n")


async def test_a_node_that_is_told_to_stop_is_not_ready_any_more(node: Node) -> None:
    node.request_stop("a test")
    answer = await ask(node.http_address, "/readyz")
    assert (answer.status, answer.text) == (503, "the node is stopping\n")


async def test_metrics_show_what_the_node_holds_in_both_formats(node: Node) -> None:
    await node.kv.put("k", "v")
    plain = await ask(node.http_address, "/metrics")
    assert 'gossip_records{state="live"} 1.0' in plain.text
    assert 'gossip_members{status="alive"} 1.0' in plain.text
    accept = {"accept": "application/openmetrics-text; version=1.0.0"}
    assert (await ask(node.http_address, "/metrics", headers=accept)).text.endswith("# EOF\n")


@pytest.mark.real
def test_metrics_leave_the_folder_of_another_program_alone(tmp_path: Path) -> None:
    code = """
from prometheus_client import CollectorRegistry, generate_latest
from gossip_grpc.node.web.metrics import Histogram
registry = CollectorRegistry()
histogram = Histogram(registry, "a_seconds", "A.", (0.5, 1.0))
histogram.observe(1.0)
print(generate_latest(registry).decode())
"""
    env = {**os.environ, "PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
    figures = ['a_seconds_bucket{le="0.5"} 0.0', 'a_seconds_bucket{le="1.0"} 1.0', "a_seconds_sum 1.0"]
    assert [line for line in done.stdout.splitlines() if line in figures] == figures
    assert list(tmp_path.iterdir()) == []


@pytest.mark.real
async def test_promtool_has_nothing_to_say_against_the_metrics(tmp_path: Path) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        assert not IN_CI, "promtool is not on PATH, and CI=true does not allow a test to be skipped"
        pytest.skip("promtool is not on PATH")
    async with Node(config(data_dir=str(tmp_path / "d"))) as node:
        text = (await ask(node.http_address, "/metrics")).text
    command = [promtool, "check", "metrics"]
    found = await asyncio.to_thread(subprocess.run, command, input=text, capture_output=True, text=True, check=False)
    assert (found.returncode, found.stdout + found.stderr) == (0, "")


async def test_an_unknown_path_lists_the_known_ones(node: Node) -> None:
    answer = await ask(node.http_address, "/health")
    assert answer.status == 404
    assert "/readyz" in answer.text


async def test_a_taken_port_is_named(node: Node) -> None:
    with pytest.raises(ConfigError, match=f"http_listen: cannot listen on {node.http_address}"):
        await Node(config(node_id="b", http_listen=node.http_address)).start()


async def test_invalid_http_gets_an_error_and_is_disconnected(node: Node) -> None:
    reader, writer = await connect(node.http_address)
    writer.write(b"\x16\x03\x01 hello\r\n\r\n")
    assert (await reader.read()).startswith(b"HTTP/1.1 400 Bad Request\r\n")
    writer.close()


async def test_one_connection_takes_several_requests_also_at_once(node: Node) -> None:
    reader, writer = await connect(node.http_address)
    request = b"GET /livez HTTP/1.1\r\nhost: a\r\n\r\n"
    writer.write(request * 2)
    for _ in range(2):
        assert await reader.readuntil(b"the node is alive\n")
    writer.write(request.replace(b"host", b"connection: close\r\nhost"))
    assert b"alive" in await reader.read()
    writer.close()


async def test_a_client_that_never_finishes_its_request_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, web_http, "READ_TIMEOUT", 0.05)
    async with Node(config()) as node:
        reader, writer = await connect(node.http_address)
        writer.write(b"GET /livez HTTP/1.1\r\n")
        async with asyncio.timeout(DEADLINE):
            assert await reader.read() == b""
        writer.close()


async def start_post(node: Node, method: str, body: bytes = b"{}") -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await connect(node.http_address)
    head = f"POST /gossip.v1.{method} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
    writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
    return reader, writer


async def test_slow_clients_make_room_for_others_but_not_those_that_are_being_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gossip_grpc.node.web.port.find_connection_limits", lambda _: ConnectionLimits(2, 1, 1))
    async with Node(config()) as node:
        watching, watcher = await start_post(node, "KeyValueService/Watch")
        assert await watching.readuntil(b"CURRENT")
        slow, writer = await connect(node.http_address)
        writer.write(b"GET /livez HTTP/1.1\r\nHos")
        assert (await ask(node.http_address, "/livez")).status == 200
        assert await slow.read() == b""
        await node.kv.put("k", "v")
        assert await watching.readuntil(b'"k"')
        paths = "/", "/metrics", "/readyz"
        assert [(await ask(node.http_address, path)).status for path in paths] == [429, 200, 200]
        for one in (watcher, writer):
            one.close()


async def test_long_calls_leave_connections_for_short_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limits, "current_file_limit", lambda: 28)
    async with Node(config()) as node, asyncio.timeout(DEADLINE):
        await node.wait_ready()
        calls, statuses = [], []
        waiter = "LockService/GetLock", b'{"name": "a", "wait": "0.01s"}'
        for call in *[("KeyValueService/Watch",)] * 25, waiter, ("KeyValueService/List",):
            calls.append(await start_post(node, *call))
            statuses.append(int((await calls[-1][0].readline()).split()[1]))
        assert statuses == [200] * 16 + [429] * 10 + [200]
        assert (await ask(node.http_address, "/livez")).status == 200
        for _, writer in calls:
            writer.close()
        await until(lambda: not node.running.watchers.count)
        reader, writer = await start_post(node, *waiter)
        assert b" 200 " in await reader.readline()
        writer.close()


async def test_endless_headers_are_rejected(node: Node) -> None:
    reader, writer = await connect(node.http_address)
    writer.write(b"GET /livez HTTP/1.1\r\nx: " + b"y" * 2 * web_http.MAX_HEAD_BYTES)
    assert (await reader.readline()).startswith(b"HTTP/1.1 431 ")
    writer.close()


@pytest.mark.parametrize("known", ["{tag}", "W/{tag}", '"x", W/"y,z" , {tag}', "*"])
async def test_a_matching_etag_gets_304(node: Node, known: str) -> None:
    tag = (await ask_strictly(node.http_address, "/")).headers["etag"]
    answer = await ask_strictly(node.http_address, "/", if_none_match=known.format(tag=tag))
    assert (answer.status, answer.headers["etag"], answer.body) == (304, tag, b"")
    assert "content-length" not in answer.headers  # it would be that of the page
    assert (await ask_strictly(node.http_address, "/", if_none_match='"x", W/"y"')).status == 200


async def test_a_request_may_name_the_host_in_its_target_as_through_a_proxy(node: Node) -> None:
    there = f"http://{node.http_address}"
    answer = await ask_strictly(node.http_address, f"{there}/livez", host="other.example")
    assert answer.body == b"the node is alive\n"
    assert (await ask_strictly(node.http_address, there)).headers["content-type"].startswith("text/html")
    # That host counts, and not the header: it may be a stranger's name that leads here now.
    foreign = "http://evil.example/sd/prometheus"
    assert (await ask_strictly(node.http_address, foreign, host=node.http_address)).status == 403


async def test_every_response_has_date_and_cache_control(node: Node) -> None:
    requests = [("/", "GET"), ("/livez", "HEAD"), ("/none", "GET"), ("/livez", "POST"), ("/metrics", "GET")]
    for target, method in requests:
        headers = (await ask_strictly(node.http_address, target, method)).headers
        assert headers["date"].endswith(" GMT")
        assert headers["cache-control"] in ("no-store", "no-cache")
    assert "date" in (await ask_strictly(node.http_address, "/", host="")).headers


@pytest.mark.parametrize(
    ("target", "method", "allowed"),
    [
        ("/livez", "POST", "GET, HEAD"),
        ("/", "PUT", "GET, HEAD"),
        ("/gossip.v1.KeyValueService/Get", "GET", "POST"),
        ("/overview", "GET", "POST"),
        ("/sd/prometheus", "DELETE", "GET, HEAD, POST"),
    ],
)
async def test_a_method_that_is_not_allowed_is_answered_with_those_that_are(
    node: Node, target: str, method: str, allowed: str
) -> None:
    answer = await ask_strictly(node.http_address, target, method)
    assert (answer.status, answer.headers["allow"]) == (405, allowed)


async def test_a_client_is_told_if_its_connection_takes_no_further_request(node: Node) -> None:
    whole = await ask_strictly(node.http_address, "/livez", "POST", b"{}", content_length="2")
    part = await ask_strictly(node.http_address, "/livez", "POST", b"{}", content_length="3")
    assert (whole.is_last, part.is_last) == (False, True)
    assert part.headers["connection"] == "close"


def test_load_balancers_close_idle_connections_before_the_node_does() -> None:
    longest = 600  # seconds, of Google's; nginx, HAProxy, Envoy and those of AWS and Azure have less
    assert longest < web_http.IDLE_TIMEOUT


async def test_a_watcher_that_reads_nothing_is_told_why_its_watch_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch, web_http, "WRITE_TIMEOUT", 0.1)
    timeout, build_error = web_http.WRITE_TIMEOUT, web_calls.slow_consumer_error

    def end_watch(*arguments):
        lengthen(monkeypatch, web_http, "WRITE_TIMEOUT")  # the same timeout limits the delivery of the error
        return build_error(*arguments)

    monkeypatch.setattr(web_calls, "slow_consumer_error", end_watch)
    async with Node(config()) as node:
        for number in range(40):  # more than the buffers of both sides take
            await node.kv.put(f"k{number}", "v" * 500_000)
        slow = socket.socket()
        slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        slow.setblocking(False)
        host, _, port = node.http_address.rpartition(":")
        await asyncio.get_running_loop().sock_connect(slow, (host, int(port)))
        reader, writer = await asyncio.open_connection(sock=slow, limit=2**26)
        transport: Any = writer.transport
        transport.pause_reading()
        head = f"POST /gossip.v1.KeyValueService/Watch HTTP/1.1\r\nhost: {node.http_address}\r\n"
        writer.write(f"{head}content-type: application/json\r\ncontent-length: 2\r\n\r\n{{}}".encode())
        await until(lambda: node.watchers.count == 1)
        await until(lambda: node.watchers.count == 0)
        transport.resume_reading()
        async with asyncio.timeout(DEADLINE):
            whole = await reader.readuntil(b"\r\n0\r\n\r\n")
        error = json.loads(whole.splitlines()[-4])["error"]
        assert error["code"] == "resource_exhausted"
        assert error["message"] == f"the caller has read nothing for {timeout:g} s; start over, and read faster"
        writer.close()


@pytest.mark.long
async def test_httplint_has_nothing_to_say_against_the_answers(tmp_path: Path) -> None:
    async def run(*command: str, given: bytes = b"") -> str:
        done = await asyncio.to_thread(subprocess.run, command, input=given, capture_output=True, check=True)
        return done.stdout.decode()

    # In an environment of its own, since one of its dependencies installs a package named tests.
    installer = Path(__file__).parents[3] / "scripts/environment"
    await run("env", f"PYTHON={sys.executable}", str(installer), str(tmp_path), "httplint==2026.10.4")
    async with Node(config()) as node:
        tag = (await ask_strictly(node.http_address, "/")).headers["etag"]
        answers = [
            await ask_strictly(node.http_address, "/"),
            await ask_strictly(node.http_address, "/", if_none_match=tag),
            await ask_strictly(node.http_address, "/metrics"),
            await ask_strictly(node.http_address, "/sd/prometheus"),
            await ask_strictly(node.http_address, "/livez", "POST", content_length="2"),
            await ask_strictly(node.http_address, "/overview"),
        ]
        for answer in answers:
            found = await run(str(tmp_path / "bin" / "httplint"), given=answer.raw)
            assert "[GOOD]" in found
            assert re.findall(r".*\[(?:BAD|WARN)\].*", found) == []


def test_the_port_must_be_one_of_its_own() -> None:
    with pytest.raises(ConfigError, match=r"http_listen .* client_listen .* is '127.0.0.1:7947'"):
        config(client_listen="127.0.0.1:7947", http_listen="0.0.0.0:7947", insecure="on")


def test_a_non_loopback_port_needs_the_same_security_as_the_client_port() -> None:
    with pytest.raises(ConfigError, match=r"http_listen .* is reachable from other machines"):
        config(http_listen="0.0.0.0:7948")
    assert config(http_listen="0.0.0.0:7948", insecure="on").http_listen == "0.0.0.0:7948"
