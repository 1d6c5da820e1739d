"""The HTTP port with TLS: tokens are encrypted, and probes and Prometheus need no change."""

import asyncio
import json
import os
import re
import ssl
import sys
import tempfile
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from gossip_grpc import AsyncClient, ClusterKeyFile, Node
from gossip_grpc.node.web import http, port
from gossip_grpc.process.security.access import Role, format_entry
from gossip_grpc.process.security.cluster_key import new_key
from tests.node.web.test_calls import KV, call, run
from tests.node.web.test_http import ask
from tests.process.security.test_security import quick_looks  # noqa: F401  a fixture
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE
from tests.support.releases import ROOT


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    path = tmp_path / "cluster.key"
    path.touch(0o600)
    path.write_text(new_key())
    return path


@pytest.fixture
async def secured(key_file: Path, quick_looks: None) -> AsyncIterator[Node]:  # noqa: F811
    async with Node(config(cluster_key_file=str(key_file))) as node:
        await node.wait_ready()
        yield node


def token_of(key_file: Path) -> str:
    return f"Bearer {ClusterKeyFile(str(key_file)).load().tokens[0]}"


async def connect(node: Node, key_file: Path) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    context = ssl.create_default_context(cadata=ClusterKeyFile(str(key_file)).load().authorities.decode())
    host, _, number = node.http_address.rpartition(":")
    return await asyncio.open_connection(host, number, ssl=context, server_hostname="gossip-grpc")


async def read_until(reader: asyncio.StreamReader, text: bytes) -> None:
    await asyncio.wait_for(reader.readuntil(text), DEADLINE)


def post(path: str, request: object, key_file: Path, *headers: str) -> bytes:
    body = json.dumps(request)
    head = [f"POST {path} HTTP/1.1", "host: gossip-grpc", f"authorization: {token_of(key_file)}", *headers]
    return "\r\n".join([*head, "content-type: application/json", f"content-length: {len(body)}", "", body]).encode()


@pytest.mark.real
async def test_curl_writes_and_reads_a_large_value_with_tls(secured: Node, key_file: Path, tmp_path: Path) -> None:
    (tmp_path / "ca.crt").write_bytes(ClusterKeyFile(str(key_file)).load().authorities)
    (tmp_path / "put.json").write_text(json.dumps({"key": "k", "value": {"text": "v" * 200_000}}))
    curl = (
        "curl",
        "--fail",
        "--silent",
        "--noproxy",
        "*",
        "--cacert",
        "ca.crt",
        "-H",
        f"authorization: {token_of(key_file)}",
    )
    curl += ("--connect-to", f"::{secured.http_address}", "-H", "content-type: application/json")
    await run(*curl, "--tls-max", "1.2", "-d", "@put.json", f"https://gossip-grpc{KV}/Put", cwd=tmp_path)
    found = await run(*curl, "-d", '{"key": "k"}', f"https://gossip-grpc{KV}/Get", cwd=tmp_path)
    assert json.loads(found)["entry"]["value"]["text"] == "v" * 200_000


async def test_the_manuals_grpcurl_and_curl_commands_work_with_its_token(key_file: Path, grpcurl: str) -> None:
    page = (ROOT / "docs/security.md").read_text()
    path = os.pathsep.join([str(Path(grpcurl).parent), str(Path(sys.executable).parent), os.environ["PATH"]])
    shell = partial(run, "env", f"PATH={path}", "no_proxy=*", "sh", "-ec", cwd=key_file.parent)
    await shell(re.findall(r"^\$ (gossip-grpc token new .*)", page, re.MULTILINE)[0])
    settings = config(cluster_key_file=str(key_file), access_file=str(key_file.with_name("access.toml")))
    async with Node(settings) as node:
        await node.wait_ready()
        script = page.partition("### grpcurl and curl with a token")[2].split("```")[1].removeprefix("console")
        script = script.replace("10.0.0.5:7947", node.client_address).replace("10.0.0.5:7948", node.http_address)
        assert '{"entry": {"key": "flags/banner", "value": {"text": "sale"}' in await shell(
            script.replace("\n$ ", "\n")
        )
        token = key_file.with_name("web.token").read_text()
        async with AsyncClient(node.client_address, security=ClusterKeyFile(str(key_file)), token=token) as client:
            await client.renew("web", 8080, ttl=30)


@pytest.mark.real
@pytest.mark.parametrize("kind", ["key", "key-and-socket", "key-and-insecure"])
async def test_without_tls_other_machines_get_only_probes_and_metrics(kind, key_file, monkeypatch) -> None:
    (access := key_file.with_name("access.toml")).write_text(format_entry("admin", "secret", Role.ADMIN, {}))
    with tempfile.TemporaryDirectory() as folder:  # a socket needs a short path
        settings = {"key-and-socket": {"client_listen": f"unix:{folder}/a"}, "key-and-insecure": {"insecure": "on"}}
        async with Node(
            config(cluster_key_file=str(key_file), access_file=str(access), **settings.get(kind, {}))
        ) as node:
            address = node.http_address
            put = partial(call, node, f"{KV}/Put", authorization="Bearer secret")
            assert (await put({"key": "local", "value": {"text": "v"}})).status == 200
            monkeypatch.setattr(
                port.addresses, "join", lambda _, number: f"[::ffff:10.0.0.127]:{number}"
            )  # the client's
            for path in ("/livez", "/startupz", "/readyz", "/metrics"):
                assert (await ask(address, path)).status == 200
            remote = await put({"key": "remote", "value": {"text": "v"}})
            for response in (remote, await ask(address, "/"), await ask(address, "/sd/prometheus")):
                assert (response.status, "use https://" in response.text) == (403, True)
            assert await node.kv.get("remote", default=None) is None


@pytest.mark.real
async def test_the_web_ui_can_watch_under_the_certificates_name_until_it_leaves(secured: Node, key_file: Path) -> None:
    reader, writer = await connect(secured, key_file)
    writer.write(post(f"{KV}/Watch", {}, key_file, "origin: https://gossip-grpc"))
    await read_until(reader, b"CURRENT")
    await secured.kv.put("news", "v")
    await read_until(reader, b'"news"')
    writer.close()
    await until(lambda: not secured.watchers.count)
    writer.transport.abort()


@pytest.mark.real
async def test_a_new_key_applies_to_new_connections_and_ends_no_old_one(secured: Node, key_file: Path) -> None:
    reader, writer = await connect(secured, key_file)
    await asyncio.to_thread(key_file.write_text, new_key())
    async with asyncio.timeout(DEADLINE):
        while True:
            try:
                _, renewed = await connect(secured, key_file)
                break
            except ssl.SSLCertVerificationError:
                await asyncio.sleep(0.01)
    writer.write(b"GET /livez HTTP/1.1\r\nhost: a\r\n\r\n")
    await read_until(reader, b"the node is alive")
    for each in (writer, renewed):
        each.transport.abort()


@pytest.mark.real
@pytest.mark.parametrize("start", [b"\x16\x03\x01", b"\x16 not a handshake"])
async def test_a_stalled_or_invalid_handshake_is_closed(
    secured: Node, start: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "READ_TIMEOUT", 0.05)
    reader, writer = await asyncio.open_connection(*secured.http_address.split(":"))
    writer.write(start)
    assert b"HTTP" not in await asyncio.wait_for(reader.read(), DEADLINE)
    writer.close()
    assert not any(failure.count for failure in (await secured.status()).failures.values())
