"""Tokens in the URL, reads without a token, `consul_access`, redirects, and the spelling of headers."""

# ruff: noqa: S106  the tokens are made up

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from gossip_grpc import Node
from gossip_grpc.node.web import port
from gossip_grpc.process.security.access import Role, format_entry, new_token
from gossip_grpc.process.security.cluster_key import new_key
from tests.node.web.consul.calls import count_waiting, get, put, register, send, wait_for
from tests.node.web.test_http import ask_strictly, connect
from tests.support.nodes import config, until

WEB = {"Name": "web", "Address": "127.0.0.1", "Port": 80}


async def exchange_bytes(node: Node, target: str) -> bytes:
    reader, writer = await connect(node.http_address)
    with closing(writer):
        writer.write(f"GET {target} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n".encode())
        return await reader.read()


def write_access_file(folder: Path, token: str, more: str = "") -> str:
    (folder / "access.toml").write_text(format_entry("app", token, Role.WRITE, {}) + more)
    return str(folder / "access.toml")


def write_key_file(folder: Path) -> str:
    (key := folder / "cluster.key").touch(0o600)
    key.write_text(new_key())
    return str(key)


async def test_a_token_in_the_url_counts_before_that_of_a_header(tmp_path: Path) -> None:
    async with Node(config(access_file=write_access_file(tmp_path, "a+b c"))) as node:
        await node.wait_ready()
        assert (await send(node, "PUT", "kv/a?token=a%2Bb+c&flags=7", b"v", x_consul_token="wrong")).status == 200
        assert (await get(node, "kv/a?token=", x_consul_token="a+b c")).document[0]["Flags"] == 7
        assert (await get(node, "kv/a?token=wrong", x_consul_token="a+b c")).status == 403


async def test_no_error_and_no_log_has_the_token_of_a_url(tmp_path: Path, capfd, caplog) -> None:
    caplog.set_level("DEBUG")
    valid, unknown = new_token(), new_token()
    async with Node(config(access_file=write_access_file(tmp_path, valid))) as node:
        await node.wait_ready()
        said = b""
        for token in (valid, unknown):
            for path in ("kv/a?colour=1&", "kv/a?token=other&", "nothing?", "kv/%ff?", "agent/service/register?"):
                said += (await send(node, "PUT", f"{path}token={token}", b"{")).body
            said += await exchange_bytes(node, f"/v1/kv/a b?token={token}")
    logged = "".join(capfd.readouterr()) + caplog.text
    assert b"illegal request line" in said
    assert "registration" in logged
    assert not [token for token in (valid, unknown) if token in said.decode() + logged]


@pytest.mark.parametrize("anyone", ["", '[[client]]\nanyone = true\nrole = "read"\nkv = ["public/"]\n'])
async def test_without_a_token_a_health_indicator_sees_a_leader_and_no_service(tmp_path: Path, anyone: str) -> None:
    async with Node(config(access_file=write_access_file(tmp_path, token := new_token(), anyone))) as node:
        await node.wait_ready()
        await put(node, f"agent/service/register?token={token}", WEB)
        assert "web" in (await wait_for(node, f"catalog/services?token={token}")).document
        assert (await get(node, "status/leader")).document == node.peer_address
        assert (await get(node, "status/peers")).document == [node.peer_address]
        services = await get(node, "catalog/services?wait=2s")
        assert (services.document, services.headers["x-consul-results-filtered-by-acls"]) == ({}, "true")
        for path in (f"catalog/services?index={services.version}", "catalog/services?token=x", "status/leader?token=x"):
            assert (await get(node, path)).status == 403


async def test_without_a_token_the_leader_has_no_host_name(tmp_path: Path) -> None:
    async with Node(config(access_file=write_access_file(tmp_path, new_token()), advertise="localhost")) as node:
        await node.wait_ready()
        assert (await get(node, "status/leader")).document == node.peer_address.replace("localhost", "0.0.0.0")  # noqa: S104  binds nothing


@pytest.mark.real
@pytest.mark.parametrize("has_access_file", [False, True])
@pytest.mark.parametrize(
    ("access", "expected"), [("tls", (403, 403)), ("token", (403, 200)), ("open", (200, 200))], ids=str
)
async def test_consul_access_says_what_another_machine_needs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, access: str, expected: tuple[int, int], has_access_file: bool
) -> None:
    monkeypatch.setattr(port, "_is_loopback", lambda _: False)
    files = {"cluster_key_file": write_key_file(tmp_path)}
    files |= {"access_file": write_access_file(tmp_path, new_token())} if has_access_file else {}
    async with Node(config(consul_access=access, **files)) as node:
        await node.wait_ready()
        token = node.running.certificates.clients.current.tokens[0]
        for path, body in (("kv/a", b"v"), ("agent/service/register", WEB), ("session/create", b"")):
            found = [(await send(node, "PUT", path, body, x_consul_token=one)).status for one in ("", token)]
            assert tuple(found) == expected
        assert (await get(node, "kv/a", x_consul_token="of another cluster")).status == expected[0]
        native = await ask_strictly(node.http_address, "/sd/prometheus", "GET", b"", authorization=f"Bearer {token}")
        assert native.status == 403


@pytest.mark.real
async def test_an_open_api_opens_no_other_path_and_serves_no_foreign_page(tmp_path: Path) -> None:
    async with Node(config(consul_access="open", cluster_key_file=write_key_file(tmp_path))) as node:
        await node.wait_ready()
        await register(node)
        assert "web" in (await wait_for(node, "catalog/services")).document
        assert (await ask_strictly(node.http_address, "/sd/prometheus", "GET", b"")).status == 401
        assert (await get(node, "catalog/services?token=any", host="page.example")).status == 403
        assert (await send(node, "PUT", "kv/a", b"v", origin="http://page.example")).status == 403


async def test_a_path_with_needless_segments_is_redirected_and_changes_nothing(node: Node) -> None:
    await put(node, "kv/app/limit", b"1")
    expected = {
        "GET /v1/kv/app//limit?raw": "/v1/kv/app/limit?raw",
        "GET //v1/kv/./app/x/../limit": "/v1/kv/app/limit",
        "GET /v1/kv?keys": "/v1/kv/?keys",
        "DELETE /v1/kv/app//?recurse": "/v1/kv/app/?recurse",
        "GET /v1/kv/app/..limit": None,
        "GET /v1/../..//page.example/": None,
        "GET /v1/agent/services": None,
    }
    for line, location in expected.items():
        found = await ask_strictly(node.http_address, line.split()[1], line.split()[0], b"")
        assert (found.status == 301, found.headers.get("location")) == (location is not None, location), line
    assert (await get(node, "kv/app/limit?raw")).body == b"1"


async def test_headers_have_consuls_spelling_also_after_a_wait(node: Node) -> None:
    await put(node, "kv/a", b"1")
    first = await exchange_bytes(node, "/v1/kv/a")
    waiting = asyncio.create_task(exchange_bytes(node, f"/v1/kv/a?index={(await get(node, 'kv/a')).version}"))
    await until(lambda: count_waiting(node))
    await put(node, "kv/a", b"2")
    for response in (first, await waiting):
        for name in ("X-Consul-Index", "X-Consul-Knownleader", "X-Consul-Lastcontact", "Content-Type"):
            assert f"\r\n{name}: ".encode() in response


async def test_the_voters_are_listed_as_the_servers_of_raft(node: Node) -> None:
    [server] = (await get(node, "operator/raft/configuration")).document["Servers"]
    assert (server["Node"], server["Address"], server["Leader"]) == (node.config.node_id, node.peer_address, True)
    assert [one["Name"] for one in (await get(node, "agent/members?wan=1")).document] == [f"{server['Node']}.dc1"]
