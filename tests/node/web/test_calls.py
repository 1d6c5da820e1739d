"""The client services over HTTP: what curl gets, what official clients get, and what strangers do not get."""

import asyncio
import json
import re
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorSet
from google.rpc import error_details_pb2

from gossip_grpc import Node
from gossip_grpc.gen.gossip.v1 import kv_pb2
from gossip_grpc.process.security.access import Role, format_entry, new_token
from gossip_grpc.process.security.cluster_key import new_key
from tests.conftest import IN_CI
from tests.node.web.test_http import Answer, ask, ask_strictly, connect
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE

KV = "/gossip.v1.KeyValueService"
CLIENT = Path(__file__).parent / "connect"


async def call(
    node: Node, path: str, request: dict[str, Any] | bytes, form: str = "application/json", **headers: str
) -> Answer:
    body = request if isinstance(request, bytes) else json.dumps(request).encode()
    given = {"content-type": form, **{name.replace("_", "-"): value for name, value in headers.items()}}
    return await ask(node.http_address, path, method="POST", body=body, headers=given)


async def test_a_value_is_written_and_read_as_json(node: Node) -> None:
    written = await call(node, f"{KV}/Put", {"key": "greeting", "value": {"text": "héllo"}})
    assert (written.status, written.headers["content-type"]) == (200, "application/json")
    found = json.loads((await call(node, f"{KV}/Get", {"key": "greeting"})).text)
    assert found["entry"]["value"] == {"text": "héllo"}
    assert (await node.kv.get("greeting")).value == "héllo"


async def test_an_error_names_its_reason_and_field_as_over_grpc(node: Node) -> None:
    answer = await call(node, f"{KV}/Get", {"key": ""})
    error = json.loads(answer.text)
    assert (answer.status, error["code"]) == (400, "invalid_argument")
    assert [detail["debug"].get("reason") for detail in error["details"]] == ["INVALID_ARGUMENT", None]
    assert error["details"][1]["debug"]["fieldViolations"][0]["field"] == "key"


@pytest.mark.parametrize(
    ("body", "said"),
    [(b"{", "is not a valid KeyValueServiceGetRequest in JSON"), (b"[" * 100_000, "in JSON"), (b"\xff", "JSON")],
)
async def test_invalid_json_is_rejected(node: Node, body: bytes, said: str) -> None:
    answer = await call(node, f"{KV}/Get", body)
    assert answer.status == 400
    assert said in answer.text


async def test_an_unknown_field_is_rejected_with_the_nearest_one(node: Node) -> None:
    path, request = "/gossip.v1.CounterService/Add", {"key": "hits", "amount": 5, "requestID": "a"}
    answer = await call(node, path, request)
    assert (answer.status, "there is no 'requestID'; the nearest is 'requestId'" in answer.text) == (400, True)
    assert (await call(node, path, request, connect_protocol_version="1")).status == 400
    assert "expected one of amount" in (await call(node, path, {"key": "hits", "delta": 5})).text


async def test_too_large_a_request_is_rejected_before_it_is_read_whole(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossip_grpc.node.web.calls.MAX_BODY_BYTES", 1_000)
    answer = await call(node, f"{KV}/Get", {"key": "k" * 2_000})
    assert (answer.status, json.loads(answer.text)["code"]) == (429, "resource_exhausted")


async def test_a_watch_in_json_is_a_line_for_each_event(node: Node) -> None:
    await node.kv.put("a/1", "x")
    answer = await call(node, f"{KV}/Watch", {"prefix": "a/"}, connect_timeout_ms="300")
    *events, last = [json.loads(line) for line in answer.text.splitlines()]
    assert [event["kind"].rpartition("_")[2] for event in events] == ["SNAPSHOT", "CURRENT"]
    assert last["error"]["code"] == "deadline_exceeded"


async def test_a_watch_ends_with_a_reason_when_the_node_stops() -> None:
    node = Node(config())
    await node.start()
    watching = asyncio.create_task(call(node, f"{KV}/Watch", {}))
    await until(lambda: node.watchers.count)
    await node.stop()
    assert json.loads((await watching).text.splitlines()[-1])["error"]["code"] == "unavailable"


async def test_a_disconnected_watcher_frees_its_slot(node: Node) -> None:
    reader, writer = await connect(node.http_address)
    head = f"POST {KV}/Watch HTTP/1.1\r\nhost: {node.http_address}\r\ncontent-type: application/json\r\n"
    writer.write(f"{head}content-length: 2\r\n\r\n{{}}".encode())
    await reader.readuntil(b"CURRENT")
    assert node.watchers.count == 1
    writer.close()
    await until(lambda: not node.watchers.count)


@pytest.mark.parametrize(
    ("origin", "host", "status"),
    [
        ("http://evil.example", None, 403),
        ("null", None, 403),
        ("http://evil.example:7948", "evil.example:7948", 403),  # its name leads to this address now
        ("http://{address}", None, 200),
        ("http://localhost:7948", "localhost:7948", 200),
    ],
)
async def test_a_foreign_origin_cannot_call_a_node(node: Node, origin: str, host: str | None, status: int) -> None:
    headers = {"origin": origin.format(address=node.http_address), **({"host": host} if host else {})}
    answer = await call(node, f"{KV}/Put", {"key": "k", "value": {"text": "v"}}, **headers)
    assert answer.status == status
    assert [entry.key async for entry in node.kv.list()] == (["k"] if status == 200 else [])


@pytest.mark.parametrize(
    ("origin", "host", "advice"),
    [
        ("http://localhost:17948", "127.0.0.1:7948", "forward the Host header"),
        ("http://[::1]:17948", "[::1]", "forward the Host header"),
        ("https://gossip.example", "gossip.example", "by its IP address"),
        ("https://gossip.example", "127.0.0.1:7948", "by its IP address"),  # Host would not help
        ("http://[", "127.0.0.1:7948", "by its IP address"),
    ],
)
async def test_an_origin_error_behind_a_proxy_explains_the_fix(node: Node, origin: str, host: str, advice: str) -> None:
    answer = await call(node, f"{KV}/Get", {"key": "k"}, origin=origin, host=host)
    assert answer.status == 403
    assert advice in answer.text
    assert "http_origins" in answer.text


async def test_an_allowed_origin_gets_cors_headers() -> None:
    origin = {"origin": "https://app.example"}
    async with Node(config(http_origins="https://app.example,http://localhost:3000")) as node:
        asks = {**origin, "access-control-request-method": "POST", "access-control-request-headers": "x-a, x-b"}
        before = await ask(node.http_address, f"{KV}/Get", method="OPTIONS", headers=asks)
        assert (before.status, before.headers["access-control-allow-headers"]) == (200, "x-a, x-b")
        answer = await call(node, f"{KV}/Get", {"key": "k"}, **origin)
        assert (answer.status, answer.headers["access-control-allow-origin"]) == (404, "https://app.example")
        assert (await call(node, f"{KV}/Get", {"key": "k"}, origin="https://b.example")).status == 403


@pytest.mark.real
async def test_with_a_cluster_key_calls_need_its_token(tmp_path: Path) -> None:
    key = tmp_path / "cluster.key"
    key.write_text(f"{new_key()}\n")
    key.chmod(0o600)
    async with Node(config(cluster_key_file=str(key))) as node:
        refused = await call(node, f"{KV}/Get", {"key": "k"})
        assert (refused.status, refused.headers["www-authenticate"]) == (401, 'Bearer realm="gossip-grpc"')
        assert json.loads(refused.text)["code"] == "unauthenticated"
        watch = await ask_strictly(node.http_address, f"{KV}/Watch", "POST", content_type="application/connect+json")
        assert "gossip-grpc key token" in json.loads(watch.body[5:])["error"]["message"]
        assert (await call(node, f"{KV}/Get", {"key": "k"}, authorization="Bearer none")).status == 401
        token = await run(
            sys.executable, "-m", "gossip_grpc", "key", "token", "--cluster-key-file", str(key), cwd=tmp_path
        )
        assert (await call(node, f"{KV}/Get", {"key": "k"}, authorization=f"Bearer {token.strip()}")).status == 404
        assert [(await ask(node.http_address, path)).status for path in ("/readyz", "/metrics")] == [200, 200]


@pytest.mark.real
async def test_with_an_access_file_a_token_says_what_its_bearer_may_do(tmp_path: Path) -> None:
    key, access, token = tmp_path / "cluster.key", tmp_path / "access.toml", new_token()
    key.write_text(f"{new_key()}\n")
    key.chmod(0o600)
    access.write_text(format_entry("ann", token, Role.READ, {"prefixes": ["a/"]}))
    async with Node(config(cluster_key_file=str(key), access_file=str(access))) as node:
        await node.kv.put("a/k", "v")
        assert (await call(node, f"{KV}/Get", {"key": "a/k"})).status == 401
        bearer = {"authorization": f"Bearer {token}"}
        assert (await call(node, f"{KV}/Get", {"key": "a/k"}, **bearer)).status == 200
        assert (await call(node, f"{KV}/Get", {"key": "b/k"}, **bearer)).status == 403
        assert (await call(node, f"{KV}/Put", {"key": "a/k", "value": {"text": "w"}}, **bearer)).status == 403


async def test_a_call_needs_post_and_a_content_type(node: Node) -> None:
    assert (await ask(node.http_address, f"{KV}/Get")).status == 405
    answer = await call(node, f"{KV}/Get", {"key": "k"}, form="text/plain")
    assert (answer.status, "application/json" in answer.headers["accept-post"]) == (415, True)


def descriptors() -> bytes:
    """The schema with all that it imports."""
    found: dict[str, FileDescriptor] = {}

    def add(file: FileDescriptor) -> None:
        for needed in file.dependencies:
            add(needed)
        found.setdefault(file.name, file)

    add(kv_pb2.DESCRIPTOR)
    add(error_details_pb2.DESCRIPTOR)
    result = FileDescriptorSet()
    for file in found.values():
        file.CopyToProto(result.file.add())
        name_in_json(result.file[-1].message_type)
    return result.SerializeToString()


def name_in_json(messages: Iterable[DescriptorProto]) -> None:
    """Add what Python leaves out of its descriptors: the names of fields in JSON."""
    for message in messages:
        for field in message.field:
            field.json_name = re.sub("_(.)", lambda found: found[1].upper(), field.name)
        name_in_json(message.nested_type)


async def run(*command: str, cwd: Path) -> str:
    """What a program prints."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, cwd=cwd, stdout=pipe, stderr=pipe)
    async with asyncio.timeout(DEADLINE):
        output, errors = await process.communicate()
    assert process.returncode == 0, errors.decode()
    return output.decode()


@pytest.mark.long
async def test_official_clients_in_javascript_put_get_watch_and_upload(node: Node, tmp_path: Path) -> None:
    modules = CLIENT.parents[3] / ".tools/connect/node_modules"
    if not modules.is_dir():
        assert not IN_CI, f"{modules} is missing: make test STAGE=long installs it"
        pytest.skip("make test STAGE=long installs these clients, if npm is there")
    (tmp_path / "node_modules").symlink_to(modules)
    shutil.copy(CLIENT / "client.mjs", tmp_path)
    (tmp_path / "schema.binpb").write_bytes(descriptors())
    printed = await run("node", "client.mjs", f"http://{node.http_address}", "schema.binpb", cwd=tmp_path)
    assert printed.count("put, get, error, watch") == 7
    print(printed)  # noqa: T201  pytest shows it with -s


async def test_prometheus_is_told_the_instances_of_services(node: Node) -> None:
    await node.renew("web", 8080, address="10.0.0.7", tags=["v2", "a.b=c/d"])
    await node.renew("web", 8081, address="2001:db8::1", draining=True)
    await node.renew("api", 80, address="10.0.0.8")

    async def targets(query: str = "") -> list[dict[str, Any]]:
        answer = await ask(node.http_address, f"/sd/prometheus{query}")
        assert (answer.status, answer.headers["content-type"]) == (200, "application/json")
        found: list[dict[str, Any]] = json.loads(answer.text)
        return found

    assert [target for found in await targets() for target in found["targets"]] == [
        "10.0.0.8:80",
        "10.0.0.7:8080",
        "[2001:db8::1]:8081",
    ]
    assert len(await targets("?service=web,api")) == 3
    mistaken = await ask(node.http_address, "/sd/prometheus?services=web")
    assert (mistaken.status, "there is no 'services'; the nearest is 'service'" in mistaken.text) == (400, True)
    assert await targets("?service=web&tag=v2") == [
        {
            "targets": ["10.0.0.7:8080"],
            "labels": {
                "__meta_gossip_service": "web",
                "__meta_gossip_health": "healthy",
                "__meta_gossip_node": "a",
                "__meta_gossip_zone": "",
                "__meta_gossip_tags": ",v2,a.b=c/d,",
                "__meta_gossip_tag_a_b": "c/d",
            },
        }
    ]
    assert (await targets("?service=web"))[1]["labels"]["__meta_gossip_health"] == "draining"
    assert await targets("?service=a/b") == []
    await node.renew("Proxy", 80, tags=["middlewares=auth,gzip", "v2"])
    await node.renew("proxy", 0, tags=["v2"])  # nothing can scrape an instance without a port
    for query in "service=proxy,PROXY", "tag=middlewares=auth,gzip", "service=proxy&tag=v2,v2":
        assert [one["targets"] for one in await targets(f"?{query}")] == [["127.0.0.1:80"]]
    rebound = {"host": "evil.example:7948"}  # a browser names no origin if a page asks its own host
    assert (await ask(node.http_address, "/sd/prometheus", headers=rebound)).status == 403
