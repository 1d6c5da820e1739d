"""Who may do what: tokens, certificates, and the rights that each method needs."""

import asyncio
import contextlib
import os
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from click.testing import CliRunner
from google.protobuf.message import Message

from gossip_grpc import (
    AsyncClient,
    CertificateFiles,
    Client,
    ClusterKeyFile,
    Config,
    ConfigError,
    GossipError,
    Node,
    PermissionDeniedError,
)
from gossip_grpc.cli.root import root
from gossip_grpc.client.results import KeyValueEventKind
from gossip_grpc.errors import LocalError, Reason
from gossip_grpc.gen.gossip.v1 import common_pb2, discovery_pb2, discovery_pb2_grpc, event_pb2, kv_pb2, peer_pb2
from gossip_grpc.node.server.access import certificates as node_certificates
from gossip_grpc.node.server.access.audit import AUDIT_LOG_PERIOD, AuditLog
from gossip_grpc.node.server.access.guard import AccessGuard
from gossip_grpc.node.server.access.rights import checks_in
from gossip_grpc.node.server.methods import RpcMethod
from gossip_grpc.process.security import ReloadingValue, cluster_key
from gossip_grpc.process.security.access import (
    AccessFile,
    Data,
    Rights,
    Role,
    format_entry,
    new_token,
    parse_access_file,
    token_hash,
)
from tests.support import nodes
from tests.support.callers import Caller
from tests.support.nodes import until
from tests.support.ports import free_ports
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, shorten

TOKENS = {role: f"gossip-token-1.{role}" for role in Role}


def access(path: Path, *entries: str) -> str:
    """An access file."""
    new = path.with_suffix(".new")
    new.write_text("\n".join(entries))
    new.replace(path)
    return str(path)


def of_role(role: Role, **prefixes: list[str]) -> str:
    return format_entry(role, TOKENS[role], role, prefixes)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """An access file with one client for each role."""
    path = tmp_path / "access.toml"
    access(path, *map(of_role, Role))
    return path


@pytest.fixture
def key_file(tmp_path: Path) -> str:
    path = tmp_path / "cluster.key"
    path.touch(0o600)
    path.write_text(cluster_key.new_key())
    return str(path)


def config(name: str = "a", **settings: Any) -> Config:
    return nodes.config(name, **{"profile": "local", **settings})


@asynccontextmanager
async def serving(**settings: Any) -> AsyncIterator[Node]:
    async with Node(config(**settings)) as node:
        await node.wait_ready()
        yield node


# The check of each method. tests/safety/ calls them all.


def method(name: str) -> RpcMethod:
    return RpcMethod(
        f"/gossip.v1.{name}", Message, Message, client_streaming=False, server_streaming=False, handler=print
    )


def guard(path: Path) -> AccessGuard:
    return AccessGuard(ReloadingValue(AccessFile(str(path))), None, AuditLog("a"))


def test_a_changed_file_is_reloaded_even_if_it_keeps_its_size_and_date(file: Path, monkeypatch) -> None:
    watched, before, old = ReloadingValue(AccessFile(str(file))), file.stat(), TOKENS[Role.ADMIN]
    file.chmod(before.st_mode)  # as a kubelet does periodically
    assert not watched.refresh()
    file.write_bytes(file.read_bytes().replace(token_hash(old).encode(), token_hash("new").encode()))
    with monkeypatch.context() as patch:  # as on Windows, after `copy` from a reproducible build
        patch.setattr(os, "stat", lambda *_, **__: before)
        assert watched.refresh()
    assert watched.current.find_rights(old, ()) is None


def test_a_process_that_has_dropped_its_privileges_sees_no_change(file: Path, monkeypatch) -> None:
    def deny(*_: object, **__: object) -> None:
        raise PermissionError

    watched = ReloadingValue(AccessFile(str(file)))
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", deny)
        assert not watched.list_changed_files()


def test_a_method_without_a_permission_is_rejected(file: Path) -> None:
    for known in (guard(file), AccessGuard(None, None, AuditLog("a"))):
        with pytest.raises(LocalError, match="no permission is defined") as caught:
            known.authorize(method("NewService/Do"), None, Caller(TOKENS[Role.ADMIN]))
        assert caught.value.reason is Reason.PERMISSION_DENIED


def test_a_method_without_a_right_in_the_schema_has_no_check() -> None:
    assert checks_in(peer_pb2, Data.KV) == {}  # Probe has no rule at all, and the other rules name no right


# What a prefix allows


ASKED = kv_pb2.KeyValueServiceListRequest


@pytest.mark.parametrize(
    ("prefixes", "asked", "given"),
    [
        (["a/"], "", "a/"),
        (["a/"], "a/b", "a/b"),
        (["a/"], "a", "a/"),
        (["a/", "a/b/"], "", "a/"),
        (["a/", "b/"], "b", "b/"),
        (["a/", "b/"], "", ""),  # the servicer narrows it
        (["a/"], "b/", "may only read names that start with 'a/'"),
        ([], "", "may not read anything"),
    ],
)
def test_a_listing_is_narrowed_to_what_its_caller_may_read(
    file: Path, prefixes: list[str], asked: str, given: str
) -> None:
    access(file, f'[[client]]\nname = "x"\ncertificate = "x"\nrole = "read"\nkv = {prefixes}')
    request = ASKED(prefix=asked)
    for each in ("List", "Watch"):
        if " " in given:
            with pytest.raises(LocalError, match=given):
                guard(file).authorize(method(f"KeyValueService/{each}"), request, Caller(name="x"))
        else:
            guard(file).authorize(method(f"KeyValueService/{each}"), request, Caller(name="x"))
            assert request.prefix == given


def test_a_subscription_is_narrowed_to_the_topics_that_its_caller_may_read(file: Path) -> None:
    access(file, of_role(Role.READ, event=["a/", "b/"]))
    caller = Caller(TOKENS[Role.READ])
    request = event_pb2.EventServiceSubscribeRequest(topics=["*", "a/x"])
    guard(file).authorize(method("EventService/Subscribe"), request, caller)
    assert guard(file).find_topics(caller, request) == ["a/*", "b/*", "a/x"]
    request = event_pb2.EventServiceSubscribeRequest(topics=["c"])
    with pytest.raises(LocalError, match="subscribe to"):
        guard(file).authorize(method("EventService/Subscribe"), request, caller)


def test_an_oversized_request_is_rejected_before_its_items_are_authorized(file: Path) -> None:
    access(file, of_role(Role.WRITE, prefixes=["a/"]))
    caller = Caller(TOKENS[Role.WRITE])
    batch = kv_pb2.KeyValueServicePutManyRequest(entries=[kv_pb2.PutManyEntry(key="a/")] * 10_001)
    with pytest.raises(LocalError, match="entries has 10001 items"):
        guard(file).authorize(method("KeyValueService/PutMany"), batch, caller)
    topics = event_pb2.EventServiceSubscribeRequest(topics=["a/"] * 101)
    with pytest.raises(LocalError, match="topics has 101 items"):
        guard(file).authorize(method("EventService/Subscribe"), topics, caller)


async def test_a_token_reads_and_writes_below_its_prefix_only(file: Path) -> None:
    access(file, of_role(Role.WRITE, prefixes=["mine/"]), of_role(Role.ADMIN))
    async with serving(access_file=str(file)) as node:
        async with (
            AsyncClient(node.client_address, token=TOKENS[Role.ADMIN]) as admin,
            AsyncClient(node.client_address, token=TOKENS[Role.WRITE]) as client,
        ):
            await admin.kv.put("secret", "s")
            await client.kv.put("mine/a", "1")
            await client.kv.put_many({"mine/b": "2"})
            await client.counter.add("mine/c", 1)
            await client.set.add("mine/d", "x")
            await client.event.publish("mine/e", "x")
            assert [entry.key async for entry in client.kv.list()] == ["mine/a", "mine/b"]
            seen = []
            async for event in client.kv.watch():
                if event.kind is KeyValueEventKind.CURRENT:
                    break
                seen.append(event.key)
            assert seen == ["mine/a", "mine/b"]
            for refused in (
                partial(client.kv.get, "secret"),
                partial(client.kv.put, "secret", "x"),
                partial(client.kv.put_many, {"mine/x": "1", "other": "2"}),
                partial(client.kv.delete, "secret"),
                partial(client.counter.add, "c", 1),
                partial(client.set.add, "d", "x"),
                partial(client.event.publish, "e", "x"),
                client.leave,
            ):
                with pytest.raises(PermissionDeniedError, match="change the access file"):
                    await refused()
            together = [client.kv.put(key, "x") for key in ["mine/f", "secret"] * 50]  # on one stream
            outcomes = await asyncio.gather(*together, return_exceptions=True)
            assert [isinstance(one, PermissionDeniedError) for one in outcomes] == [False, True] * 50
        assert (await node.kv.get("secret")).value == "s"


async def test_a_service_name_is_exact_unless_it_ends_with_a_star(file: Path) -> None:
    access(file, of_role(Role.WRITE, service=["shop", "db*"]))
    async with serving(access_file=str(file)) as node:
        await node.renew("shop-payments", 80, address="10.0.0.1", ttl=60)
        async with AsyncClient(node.client_address, token=TOKENS[Role.WRITE]) as client:
            for name in "shop", "db", "db-replica":
                await client.renew(name, 80, address="10.0.0.2", ttl=60)
                assert len(await client.resolve(name)) == 1
            for denied in (
                lambda: client.renew("shop-payments", 80, address="10.0.0.2", ttl=60),
                lambda: client.renew("sho", 80, address="10.0.0.2", ttl=60),
                lambda: client.deregister("shop-payments", 80, address="10.0.0.1"),
                lambda: client.resolve("shop-payments"),
            ):
                with pytest.raises(PermissionDeniedError, match=r"may only \w+ 'db\*', 'shop';"):
                    await denied()
        async with grpc.aio.insecure_channel(node.client_address) as channel:
            stub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
            metadata = [("authorization", f"Bearer {TOKENS[Role.WRITE]}")]
            listed = await stub.List(discovery_pb2.DiscoveryServiceListRequest(), metadata=metadata)
            watched = await stub.Watch(discovery_pb2.DiscoveryServiceWatchRequest(), metadata=metadata).read()
            for response in listed, watched:
                assert {instance.service for instance in response.instances} == {"shop", "db", "db-replica"}


@pytest.mark.parametrize("kind", ["prefixes", *Data])
def test_an_empty_prefix_is_an_error_and_a_star_allows_all_names(kind: str, tmp_path: Path) -> None:
    file, option = tmp_path / "access.toml", "--prefix" if kind == "prefixes" else f"--{kind}"
    command = ["token", "new", "--role=write", f"--access-file={file}", option]
    done = CliRunner().invoke(root, [*command, ""])
    assert (done.exit_code, done.stdout, file.exists()) == (2, "", False)
    assert "'*' for all names" in done.stderr
    with pytest.raises(ConfigError, match=f"{kind}: an empty name or prefix grants nothing"):
        parse_access_file("access.toml", format_entry("web", "token", Role.WRITE, {kind: ["a", ""]}))

    done = CliRunner().invoke(root, [*command, "*"])
    assert "Warning" not in done.stderr
    rights = parse_access_file("access.toml", file.read_text()).find_rights(done.stdout.strip(), ())
    assert rights.writes == {data: ("",) if kind in ("prefixes", data) else () for data in Data}


# Who is known, and how


async def test_a_malformed_call_is_not_told_to_get_another_token(tmp_path: Path) -> None:
    token, file = new_token(), tmp_path / "access.toml"
    file.write_text(format_entry("web", token, Role.WRITE, {"service": ("web",)}))
    async with serving(access_file=str(file)) as node, grpc.aio.insecure_channel(node.client_address) as channel:
        register = channel.unary_unary("/gossip.v1.DiscoveryService/Register")
        for header, cause in (token, "has no bearer token"), (f"Bearer {token}", "service is empty or missing"):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await register(b"", metadata=[("authorization", header)])
            assert cause in caught.value.details()
            assert not re.search(f"another token|create a token|{token}", caught.value.details())


@pytest.mark.real
async def test_with_a_cluster_key_clients_need_a_token_and_no_certificate(file: Path, key_file: str) -> None:
    [secret] = cluster_key.parse_keys(Path(key_file).read_text())  # noqa: ASYNC240  a small file
    ca = file.with_name("ca.crt")
    ca.write_bytes(cluster_key.Authority(secret).pem)
    only_ca = CertificateFiles(ca=str(ca), name=cluster_key.NAME)
    async with serving(access_file=str(file), cluster_key_file=key_file) as node:
        async with AsyncClient(node.client_address, security=only_ca, token=TOKENS[Role.WRITE]) as client:
            await client.kv.put("k", "v")
        async with AsyncClient(node.client_address, security=only_ca) as client:
            with pytest.raises(PermissionDeniedError, match="no token"):
                await client.kv.get("k")
        async with AsyncClient(node.client_address, security=ClusterKeyFile(key_file)) as client:
            await client.set_tags({"a": "b"})  # whoever has the key could be a node
        async with AsyncClient(node.client_address, security=ClusterKeyFile(key_file), token=new_token()) as client:
            with pytest.raises(PermissionDeniedError, match="not in the access file"):
                await client.kv.get("k")


def test_a_certificate_is_identified_by_its_name_and_a_token_takes_precedence(file: Path) -> None:
    access(file, of_role(Role.READ), '[[client]]\ncertificate = "ann.test"\nrole = "admin"')
    leave = method("ClusterService/Leave")
    guard(file).authorize(leave, None, Caller(name="ann.test"))
    guard(file).authorize(leave, None, Caller(name="Ann.TEST"))  # names in certificates ignore case
    for caller in (Caller(name="n1.nodes.test"), Caller(TOKENS[Role.READ], "ann.test"), Caller("none", "ann.test")):
        with pytest.raises(LocalError):
            guard(file).authorize(leave, None, caller)


def test_entries_of_one_client_are_merged_and_anonymous_clients_may_have_permissions(file: Path) -> None:
    access(file, of_role(Role.READ), f"{of_role(Role.READ, kv=['a/'])}".replace('role = "read"', 'role = "write"'))
    found = AccessFile(str(file)).load().find_rights(TOKENS[Role.READ], ())
    assert found is not None
    assert (found.reads[Data.SET], found.writes[Data.KV], found.writes[Data.SET]) == (("",), ("a/",), ())
    access(file, '[[client]]\nanyone = true\nrole = "read"')
    anyone = AccessFile(str(file)).load()
    assert anyone.find_rights("", ["x"]) == Rights("anyone", dict.fromkeys(Data, ("",)), {})
    assert anyone.find_rights("some", ()) is None  # a wrong token is a mistake that its bearer wants to hear of


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("client = 1", "expected only [[client]] tables"),
        ("[clients]", "expected only [[client]] tables"),
        ("[[client]", "is not valid TOML"),
        ('[[client]]\nrole = "read"', "set exactly one of token_sha256"),
        ('[[client]]\nanyone = false\nrole = "read"', "anyone is False"),
        ('[[client]]\nanyone = "x"\nrole = "read"', "anyone is 'x'"),
        ('[[client]]\ncertificate = ""\nrole = "read"', "certificate is ''"),
        ('[[client]]\ntoken_sha256 = "secret"\nrole = "read"', "is not a SHA-256 hash"),
        ('[[client]]\ncertificate = "a"\nrole = "root"', "role is 'root'"),
        ('[[client]]\ncertificate = "a"\nrole = "read"\nprefix = ["a"]', "there is no 'prefix'"),
        ('[[client]]\ncertificate = "a"\nrole = "read"\nkv = "a"', "kv is 'a'"),
        ('[[client]]\ncertificate = "a"\nrole = "admin"\nkv = ["a"]', "an admin cannot be restricted"),
    ],
)
def test_an_invalid_access_file_is_rejected_with_the_reason(text: str, said: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(said)) as caught:
        parse_access_file("access.toml", text)
    assert "'secret'" not in str(caught.value)


def test_a_world_writable_access_file_is_rejected(file: Path) -> None:
    file.chmod(0o666)
    with pytest.raises(ConfigError, match="chmod o-w"):
        AccessFile(str(file)).load()


# New files


async def taken_over(node: Node, file: Path, *entries: str) -> None:
    """Replace an access file, and wait until its node has noticed."""
    known = node.running.certificates.access
    assert known is not None
    before = known.current
    access(file, *entries)
    await until(lambda: known.current is not before)


async def waits_for(caplog: pytest.LogCaptureFixture, what: str) -> None:
    """Wait until a client has said that it waits for this."""
    await until(lambda: any("is retrying" in line and what in line for line in caplog.messages))


async def test_a_reloaded_access_file_applies_to_calls_and_ends_forbidden_watches(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, node_certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    async with (
        serving(access_file=str(file)) as node,
        AsyncClient(node.client_address, token=TOKENS[Role.READ]) as client,
    ):
        watch = client.kv.watch(reconnect=0)
        assert (await anext(watch)).kind is KeyValueEventKind.CURRENT
        await taken_over(node, file, of_role(Role.READ), of_role(Role.WRITE))
        await node.kv.put("k", "v")
        assert (await anext(watch)).key == "k"  # it may go on
        await taken_over(node, file, of_role(Role.READ, kv=["a/"]))
        await node.kv.put("k", "w")
        with pytest.raises(PermissionDeniedError, match="may no longer read"):
            await anext(watch)


async def test_a_program_whose_token_is_revoked_is_no_longer_registered(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten(monkeypatch, node_certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    access(file, of_role(Role.ADMIN), of_role(Role.WRITE))
    async with (
        serving(access_file=str(file)) as node,
        AsyncClient(node.client_address, token=TOKENS[Role.WRITE]) as client,
        client.register("web", 80),
        contextlib.aclosing(node.watch_service("web")) as changes,
    ):
        assert len(await anext(changes)) == 1
        await taken_over(node, file, of_role(Role.ADMIN))
        async with asyncio.timeout(DEADLINE):
            assert await anext(changes) == []


async def test_a_client_reloads_its_token_file(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossip_grpc.client.transport.connector.CREDENTIALS_POLL_INTERVAL", 0.0)
    token = tmp_path / "token"
    token.touch(0o600)
    async with serving(access_file=str(file)) as node:
        token.write_text(TOKENS[Role.READ] + "\n")
        async with AsyncClient(node.client_address, token=token) as client:
            with pytest.raises(PermissionDeniedError):
                await client.kv.put("k", "v")
            token.write_text(TOKENS[Role.WRITE] + "\n\n")
            await client.kv.put("k", "v")


@pytest.mark.long
async def test_a_watch_resumes_once_its_token_is_valid_again(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(node_certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    monkeypatch.setattr("gossip_grpc.client.transport.connector.CREDENTIALS_POLL_INTERVAL", 0.0)
    monkeypatch.setattr("gossip_grpc.node.calls.stream_checks.IDLE_CHECK_INTERVAL", 3600)  # the changes below end it
    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text(TOKENS[Role.READ])
    async with serving(access_file=str(file)) as node, AsyncClient(node.client_address, token=token) as client:
        watch = client.kv.watch()
        assert (await anext(watch)).kind is KeyValueEventKind.CURRENT
        await taken_over(node, file, of_role(Role.WRITE))
        await node.kv.put("k", "v")
        token.write_text(TOKENS[Role.WRITE])  # any earlier, the client could reopen its watch before the put
        assert [(await anext(watch)).kind for _ in range(2)] == [KeyValueEventKind.PUT, KeyValueEventKind.CURRENT]
        await taken_over(node, file, of_role(Role.ADMIN))
        await node.kv.put("k", "w")
        following = asyncio.ensure_future(anext(watch))
        await waits_for(caplog, "not in the access file")
        await taken_over(node, file, of_role(Role.WRITE))
        assert (await following).key == "k"
        assert (await anext(watch)).kind is KeyValueEventKind.CURRENT
        await taken_over(node, file, of_role(Role.WRITE, kv=["a/"]))
        await node.kv.put("k", "x")
        assert (await anext(watch)).kind is KeyValueEventKind.RESET  # the client may know too much


async def test_a_registration_recovers_once_its_token_is_valid_again(
    file: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An access file that is written a moment too late takes no running program out of the answers."""
    shorten(monkeypatch, node_certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    [address] = free_ports(1)
    access(file, of_role(Role.ADMIN), of_role(Role.WRITE, service=["web"]))
    async with AsyncClient(address, token=TOKENS[Role.WRITE]) as client:
        async with serving(access_file=str(file), client_listen=address):
            registration = client.register("web", 80)
            await registration.start()
        access(file, of_role(Role.ADMIN))
        async with serving(access_file=str(file), client_listen=address) as node:
            await waits_for(caplog, "not in the access file")
            assert "not in the access file" in str(registration.problem)
            await taken_over(node, file, of_role(Role.ADMIN), of_role(Role.WRITE, service=["web"]))
            async with asyncio.timeout(DEADLINE), contextlib.aclosing(node.watch_service("web")) as changes:
                async for found in changes:
                    if found:
                        break
            await registration.close()


# The command line


async def test_a_token_created_on_the_command_line_authenticates_its_bearer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)

    def run(*args: str, code: int = 0, **env: str) -> str:
        done = CliRunner().invoke(root, args, env=env)
        assert done.exit_code == code, done.output
        return done.stdout.strip()

    web = run("token", "new", "--role", "write", "--prefix", "services/", "--name", 'w"ä\\b')
    ops = run("token", "new", "--role", "admin")
    run("token", "new", "--role", "admin", "--prefix", "a", code=2)
    token_file = tmp_path / "ops.token"
    token_file.touch(0o600)
    token_file.write_text(ops)
    assert web not in Path("access.toml").read_text()  # noqa: ASYNC240  a small file
    async with serving(access_file="access.toml") as node:

        def use() -> None:
            at = ("--address", node.client_address)
            run("kv", "put", "services/web", "up", *at, GOSSIP_TOKEN=f"{web}\n")
            assert run("kv", "get", "services/web", *at, "--token-file", str(token_file)) == "up"
            run("kv", "put", "other", "x", *at, code=4, GOSSIP_TOKEN=web)
            run("members", *at, code=4)
            run("health", *at)

        await asyncio.to_thread(use)


def test_a_token_is_added_to_an_access_file_with_a_byte_order_mark(file: Path) -> None:
    file.write_text("# Köln\r\n" + file.read_text(), encoding="utf-8-sig")
    done = CliRunner().invoke(root, ["token", "new", "--role", "read", "--access-file", str(file)])
    rights = AccessFile(str(file)).load()
    assert None not in (rights.find_rights(done.stdout.strip(), ()), rights.find_rights(TOKENS[Role.ADMIN], ()))
    file.write_bytes(b"# K\xf6ln")
    done = CliRunner().invoke(root, ["token", "new", "--role", "read", "--access-file", str(file)])
    assert (done.exit_code, "is not UTF-8 (line 1)" in done.stderr) == (2, True)
    assert file.read_bytes() == b"# K\xf6ln"


def test_a_malformed_token_is_rejected_without_being_shown() -> None:
    with pytest.raises(ConfigError, match="gossip-grpc token new") as caught:
        Client(token="a\nb: c")  # noqa: S106  it is none
    assert "b: c" not in str(caught.value)


# The audit log


def test_admin_calls_and_rejections_are_logged_with_a_rate_limit(
    file: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    known = guard(file)
    request = kv_pb2.KeyValueServicePutRequest(key="k", value=common_pb2.Value(text="a secret"))
    with caplog.at_level("INFO"):
        known.authorize(method("ClusterService/Leave"), None, Caller(TOKENS[Role.ADMIN], host="10.0.0.1"))
        for number in range(100):
            request.key = f"k{number}"
            with pytest.raises(LocalError):
                known.authorize(method("KeyValueService/Put"), request, Caller(TOKENS[Role.READ]))
        now += AUDIT_LOG_PERIOD
        with pytest.raises(LocalError):
            known.authorize(method("KeyValueService/Put"), request, Caller("gossip-token-1.stolen"))
    lines = [record.getMessage() for record in caplog.records]
    assert len(lines) == 4
    for line, parts in zip(
        lines,
        (
            ("admin call", "client=admin", "10.0.0.1", "ClusterService/Leave"),
            ("call refused", "client=read", "KeyValueService/Put", "'k0'"),
            ("suppressed", "count=99"),
            ("call refused", "client=unknown"),
        ),
        strict=True,
    ):
        assert all(part in line for part in parts), line
    assert "secret" not in caplog.text
    assert "stolen" not in caplog.text


async def test_a_client_registers_and_finds_only_the_services_of_its_rights(file: Path) -> None:
    access(file, of_role(Role.WRITE, service=["web"]))
    async with (
        serving(access_file=str(file)) as node,
        AsyncClient(node.client_address, token=TOKENS[Role.WRITE], timeout=CALL_TIMEOUT) as client,
        client.register("web", 8080),
    ):
        assert [instance.port for instance in await client.resolve("web")] == [8080]
        for refused in (client.renew("db", 1), client.resolve("db"), client.deregister("db", 1)):
            with pytest.raises(GossipError, match=r"service is 'db', and the caller may .* 'web'"):
                await refused


async def test_a_token_with_5000_prefixes_gets_exactly_those(tmp_path: Path) -> None:
    prefixes = [f"team/{number}/" for number in range(5_000)]
    file = access(tmp_path / "access.toml", of_role(Role.WRITE, prefixes=["team/7/a", *prefixes]))
    async with (
        serving(access_file=file) as node,
        AsyncClient(node.client_address, token=TOKENS[Role.WRITE], timeout=CALL_TIMEOUT) as client,
    ):
        for key in ("team/0/", "team/7/b", "team/4999/x", "team/999/x"):
            await client.kv.put(key, "v")
        for key in ("a", "team/7", "team/5000/x", "z"):
            with pytest.raises(PermissionDeniedError, match="and 4995 more"):
                await client.kv.put(key, "v")
        assert [one.key async for one in client.kv.list("team/4999")] == ["team/4999/x"]
        await node.kv.put("team/49999/x", "v")
        assert [one.key async for one in client.kv.list("team/")] == [
            "team/0/",
            "team/4999/x",
            "team/7/b",
            "team/999/x",
        ]
        with pytest.raises(GossipError, match="permissions expand it to 5,000 topics"):
            await anext(client.event.subscribe("*"))
