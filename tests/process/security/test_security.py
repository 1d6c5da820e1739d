"""Who gets in: cluster keys, certificates of one's own, and what is on the wire."""

import asyncio
import contextlib
import datetime
import gc
import os
import socket
import ssl
import stat
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest
from click.testing import CliRunner
from cryptography import x509

from gossip_grpc import AsyncClient, CertificateFiles, Client, ClusterKeyFile, Config, ConfigError, Node
from gossip_grpc.cli.root import root
from gossip_grpc.errors import PermissionDeniedError, UnavailableError
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.server.access import certificates as node_certificates
from gossip_grpc.node.server.transport import listeners
from gossip_grpc.node.wire.links import PROTOCOL_VERSION
from gossip_grpc.process.security import Credentials, ReloadingCredentials, Source, cluster_key, sources, tls
from tests.support import nodes
from tests.support.nodes import allow_connections, settle, until
from tests.support.processes import DEADLINE
from tests.support.timing import CALL_TIMEOUT, shorten

KEYS = [f"gossip-key-1:{letter * 43}" for letter in "AE"]  # the same in each process: they name tests


def write(path: Path, *lines: str, mode: int = 0o600) -> str:
    """A new file in the place of the one before, as programs that manage secrets write them."""
    new = path.with_suffix(".new")
    new.write_text("\n".join(lines))
    new.chmod(mode)
    new.replace(path)
    return str(path)


@pytest.fixture
def key_file(tmp_path: Path) -> str:
    return write(tmp_path / "cluster.key", KEYS[0])


@pytest.fixture
def quick_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    """New files are seen at once."""
    shorten(monkeypatch, node_certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    monkeypatch.setattr("gossip_grpc.client.transport.connector.CREDENTIALS_POLL_INTERVAL", 0.0)


def config(name: str, *join: Node, **settings: Any) -> Config:
    return nodes.config(name, *join, **{"profile": "local", **settings})


@asynccontextmanager
async def pair(**settings: Any) -> AsyncIterator[tuple[Node, Node]]:
    """Two nodes that know each other."""
    async with Node(config("a", **settings)) as a, Node(config("b", a, **settings)) as b:
        await settle(a, b)
        yield a, b


# Keys


def test_each_new_key_is_unique() -> None:
    keys = [cluster_key.new_key() for _ in range(2)]
    assert len({secret for key in keys for secret in cluster_key.parse_keys(key)}) == 2


def test_the_same_key_derives_the_same_ca_and_another_key_a_different_one() -> None:
    def public(key: str) -> Any:
        [secret] = cluster_key.parse_keys(key)
        certificate = x509.load_pem_x509_certificate(cluster_key.Authority(secret).pem)
        return certificate.subject, certificate.serial_number, certificate.public_key()

    assert public(KEYS[0]) == public(KEYS[0])
    assert all(mine != other for mine, other in zip(public(KEYS[0]), public(KEYS[1]), strict=True))


def test_a_key_file_may_have_comments_and_several_keys() -> None:
    assert len(cluster_key.parse_keys(f"# new\n{KEYS[0]}\n\n  {KEYS[1]}  \n")) == 2


@pytest.mark.parametrize(
    "text", ["", "# nothing", KEYS[0][:-3], KEYS[0] + "AAAA", KEYS[0].partition(":")[2], "gossip-key-1:ä"]
)
def test_an_invalid_key_is_rejected_without_being_quoted(tmp_path: Path, text: str) -> None:
    path = write(tmp_path / "key", text)
    with pytest.raises(ConfigError, match="gossip-grpc key new") as caught:
        ClusterKeyFile(path).load()
    assert not text or text not in str(caught.value)


def test_world_readable_secrets_are_rejected_with_the_command_that_fixes_them(tmp_path: Path) -> None:
    path = write(tmp_path / "key", KEYS[0], mode=0o644)
    with pytest.raises(ConfigError, match=f"chmod 600 {path}"):
        ClusterKeyFile(path).load()
    Path(path).chmod(0o640)
    ClusterKeyFile(path).load()


async def test_a_node_does_not_start_without_its_key(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="No such file"):
        await Node(config("a", cluster_key_file=str(tmp_path / "none"))).start()


# Who gets in


@pytest.mark.real
async def test_nodes_and_clients_with_the_key_work_together(key_file: str) -> None:
    key = ClusterKeyFile(key_file)
    async with pair(cluster_key_file=key_file) as (a, b):
        async with AsyncClient(a.client_address, security=key) as client:
            await client.kv.put("k", "v")
            session = client.session

        def read() -> object:
            with Client(b.client_address, security=key, session=session) as client:
                return client.kv.get("k").value

        assert await asyncio.to_thread(read) == "v"


@pytest.mark.parametrize("key", [None, KEYS[1]], ids=["no key", "another key"])
@pytest.mark.long
async def test_a_client_or_node_without_the_key_is_rejected_everywhere(
    key_file: str, tmp_path: Path, key: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    other = write(tmp_path / "other.key", key) if key else ""
    async with Node(config("a", cluster_key_file=key_file)) as a:
        await a.wait_ready()
        async with AsyncClient(
            a.client_address, security=ClusterKeyFile(other) if key else None, retries=False
        ) as client:
            with pytest.raises(UnavailableError, match="cluster key"):
                await client.kv.get("k")
        async with Node(config("b", a, cluster_key_file=other, bootstrap_window=6.0, bootstrap_alone="on")) as b:
            await until(lambda: "no secure connection to a peer" in caplog.text)
            await until(lambda: b.engine.stats.rounds_failed > 60)  # four a second
            assert not b.engine.ready, "several bootstrap windows have passed"
            why = "its certificate is from an untrusted CA" if key else "it closed the connection"
            assert f"{a.peer_address} refuses it: {why}" in b.health().description
            assert len(a.engine.store.members()) == 1


@pytest.mark.real
async def test_the_status_tells_when_the_certificate_expires(key_file: str) -> None:
    async with Node(config("a", cluster_key_file=key_file)) as a, Node(config("b")) as b:
        expires = (await a.status()).certificate_expires_at
        assert expires is not None
        assert 6 < (expires - time.time()) / 86_400 <= 7
        assert (await b.status()).certificate_expires_at is None


@pytest.mark.real
async def test_a_command_without_the_key_reports_the_missing_key(key_file: str) -> None:
    async with Node(config("a", cluster_key_file=key_file)) as a:
        command = ["status", "--address", a.client_address]
        done = await asyncio.to_thread(CliRunner().invoke, root, command)
    assert done.exit_code == 3
    assert "it may require the cluster key" in done.stderr
    assert "start one" not in done.stderr


@pytest.mark.real
async def test_strict_tls_accepts_what_a_key_issues(key_file: str, tmp_path: Path) -> None:
    sides = []
    for purpose, source in (
        (ssl.Purpose.CLIENT_AUTH, ClusterKeyFile(key_file, "a")),
        (ssl.Purpose.SERVER_AUTH, ClusterKeyFile(key_file)),
    ):
        own = source.load()
        side = ssl.create_default_context(purpose, cadata=own.authorities.decode())
        assert side.verify_flags & ssl.VERIFY_X509_STRICT
        side.verify_mode = ssl.CERT_REQUIRED
        side.load_cert_chain(write(tmp_path / "pair", own.certificate.decode(), own.key.decode()))
        sides.append(side)

    async def greet(_: object, writer: asyncio.StreamWriter) -> None:
        writer.write(b"welcome")
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0, ssl=sides[0]) as server, asyncio.timeout(DEADLINE):
        host, port = server.sockets[0].getsockname()
        reader, writer = await asyncio.open_connection(host, port, ssl=sides[1], server_hostname=cluster_key.NAME)
        assert await reader.read() == b"welcome"
        writer.close()


AUTHORITY_OF_0_1 = """\
-----BEGIN CERTIFICATE-----
MIIBpDCCAUugAwIBAgIRAOIYh7XMXiQEQu39gjq87h0wCgYIKoZIzj0EAwIwJzEl
MCMGA1UEAwwcZ29zc2lwLWdycGMgZTIxODg3YjVjYzVlMjQwNDAgFw0yMDAxMDEw
MDAwMDBaGA8yMTIwMDEwMTAwMDAwMFowJzElMCMGA1UEAwwcZ29zc2lwLWdycGMg
ZTIxODg3YjVjYzVlMjQwNDBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABEFW7qw5
YZ7/909zCqubYZNrpHkScK19Hz2/gBhwpD+ndb8c1a8XE/u/U32CXXQQ5JvsRMum
u3v/M5ULyly4JSSjVjBUMB0GA1UdDgQWBBS0tMA75PrA5XfSOOrEh5CAqcWhpjAf
BgNVHSMEGDAWgBS0tMA75PrA5XfSOOrEh5CAqcWhpjASBgNVHRMBAf8ECDAGAQH/
AgEAMAoGCCqGSM49BAMCA0cAMEQCIDpazKaCMuWg1V/rblndEF1gp/8K+w6LwYF6
86VIeUnYAiAl+96pYhS8pSXNi8qSD06RUKSLLUMbSGnx4wmkrLBw1g==
-----END CERTIFICATE-----
"""
"""What `gossip-grpc key ca` of version 0.1 printed for the first key."""


@pytest.mark.real
async def test_clients_with_the_ca_certificate_of_version_0_1_are_accepted(key_file: str, tmp_path: Path) -> None:
    own = ClusterKeyFile(key_file).load()
    names = {"ca": AUTHORITY_OF_0_1, "cert": own.certificate.decode(), "key": own.key.decode()}
    files = CertificateFiles(**{name: write(tmp_path / name, pem) for name, pem in names.items()}, name=own.name)
    async with (
        Node(config("a", cluster_key_file=key_file)) as node,
        AsyncClient(node.client_address, security=files, retries=False) as client,
    ):
        await client.kv.put("k", "v")


@pytest.mark.real
async def test_local_clients_may_be_allowed_without_the_key(key_file: str) -> None:
    async with pair(cluster_key_file=key_file, client_tls="off") as (a, b):
        async with AsyncClient(a.client_address) as client:
            await client.kv.put("k", "v")
        await until(lambda: b.engine.store.registers.get("k") is not None)


async def call_as(address: str, credentials: Credentials | None, sender: str) -> grpc.StatusCode:
    """How a pull of somebody ends who says that he is a node."""
    who = peer_pb2.Sender(
        cluster="default", protocol=PROTOCOL_VERSION, node_id=sender, generation=1, address="127.0.0.1:1"
    )
    request = peer_pb2.PullRequest(sender=who, digest=peer_pb2.Digest())
    async with tls.connect_async(address, (), credentials) as channel:
        pull: Any = channel.unary_stream("/gossip.v1.PeerService/Pull")
        call = pull(request.SerializeToString(), timeout=DEADLINE)
        with contextlib.suppress(grpc.aio.AioRpcError):
            async for _ in call:
                pass
        code: grpc.StatusCode = await call.code()
        return code


@pytest.mark.real
@pytest.mark.parametrize(
    ("certificate_of", "sender", "code"),
    [
        ("b", "b", grpc.StatusCode.OK),
        ("b", "c", grpc.StatusCode.PERMISSION_DENIED),
        ("b", "", grpc.StatusCode.PERMISSION_DENIED),
        ("", "b", grpc.StatusCode.PERMISSION_DENIED),  # a client's
        ("", "", grpc.StatusCode.PERMISSION_DENIED),
    ],
)
async def test_a_node_cannot_send_under_another_node_id(
    key_file: str, certificate_of: str, sender: str, code: grpc.StatusCode
) -> None:
    async with Node(config("a", cluster_key_file=key_file)) as a:
        await a.wait_ready()
        assert await call_as(a.peer_address, ClusterKeyFile(key_file, certificate_of).load(), sender) is code


# New keys and certificates


def certificates(*nodes: Node) -> list[ReloadingCredentials]:
    found = [each for node in nodes for each in (node.running.certificates.peers, node.running.certificates.clients)]
    assert None not in found
    return [each for each in found if each is not None]


async def taken_over(watched: list[ReloadingCredentials], change: Callable[[], object]) -> None:
    """Make a change, and wait until all have taken it over."""
    before = [each.current for each in watched]
    change()
    await until(lambda: all(each.current is not old for each, old in zip(watched, before, strict=True)))


async def unnoticed(changes: Iterable[Callable[[], object]], *callers: tuple[Node, Source]) -> None:
    """Make changes of keys or certificates one by one, while a client calls each node; no call may fail."""
    made = 0
    done = asyncio.Event()
    nodes = [node for node, _ in callers]

    async def work(address: str, security: Source) -> None:
        nonlocal made
        async with AsyncClient(address, security=security, retries=False, timeout=CALL_TIMEOUT) as client:
            while not done.is_set():
                await client.kv.put(f"k{made % 10}", "v")
                made += 1

    async with asyncio.TaskGroup() as workers:
        for node, security in callers:
            workers.create_task(work(node.client_address.replace("127.0.0.1", "localhost"), security))
        for change in changes:
            await taken_over(certificates(*nodes), change)
            enough = made + 20
            await until(lambda enough=enough: made > enough)  # type: ignore[misc]  # its type is that of a call
        done.set()
    print(f"calls made: {made}, calls failed: 0")  # noqa: T201  for who asks, with pytest -s


@pytest.mark.real
@pytest.mark.usefixtures("quick_looks")
async def test_keys_are_rotated_under_load_without_a_failed_call(key_file: str) -> None:
    path, key = Path(key_file), ClusterKeyFile(key_file)
    former = write(path.with_name("former.key"), KEYS[0])
    steps = [partial(write, path, *keys) for keys in ((KEYS[0], KEYS[1]), (KEYS[1], KEYS[0]), (KEYS[1],))]
    async with (
        pair(cluster_key_file=key_file) as (a, b),
        AsyncClient(b.client_address, security=ClusterKeyFile(former)) as connected,
    ):
        await connected.kv.put("k0", "v")
        await unnoticed(steps, (a, key), (b, key))
        error, message = {
            "grpcio": (PermissionDeniedError, "a cluster key that was removed"),
            "nghttp2": (UnavailableError, "untrusted CA"),  # it makes the client reconnect, in case that has renewed
        }[(await b.status()).client_engine]
        with pytest.raises(error, match=message):
            await connected.kv.get("k0")
        async with AsyncClient(b.client_address, security=ClusterKeyFile(former), retries=False) as client:
            with pytest.raises(UnavailableError, match="untrusted CA"):
                await client.kv.get("k0")
        await a.kv.put("last", "v")
        await until(lambda: b.engine.store.registers.get("last") is not None)
        assert a.engine.stats.refused == b.engine.stats.refused == 0


@pytest.mark.real
@pytest.mark.usefixtures("quick_looks")
async def test_clients_with_exported_certificates_work_at_each_step_of_a_key_rotation(key_file: str) -> None:
    path = Path(key_file)
    new = write(path.with_name("new.key"), KEYS[1])

    def issue(name: str, key: str) -> CertificateFiles:
        folder = path.with_name(name)
        CliRunner().invoke(root, ["key", "client", str(folder), "--cluster-key-file", key], catch_exceptions=False)
        ca, cert, private = (str(folder / file) for file in ("ca.crt", "client.crt", "client.key"))
        return CertificateFiles(ca, cert, private, cluster_key.NAME)

    async with Node(config("a", cluster_key_file=key_file)) as node:

        async def call(files: CertificateFiles) -> None:
            async with AsyncClient(node.client_address, security=files, retries=False) as client:
                await client.kv.put("k", "v")

        files = issue("before", key_file)
        for keys, source in (((KEYS[0], KEYS[1]), key_file), ((KEYS[1], KEYS[0]), new), ((KEYS[1],), new)):
            await taken_over(certificates(node), partial(write, path, *keys))
            await call(files)
            files = issue(f"with {len(keys)} from {Path(source).name}", source)
            await call(files)


@contextlib.contextmanager
def clock_ahead(days: float) -> Iterator[None]:
    """Certificates are issued by a clock that is wrong. It is set at the end."""
    with pytest.MonkeyPatch.context() as patch:
        clocks = SimpleNamespace(time=lambda: time.time() + 86_400 * days, monotonic=time.monotonic)
        patch.setattr(sources, "time", clocks)
        yield


async def test_a_seed_that_closes_all_connections_does_not_count_as_a_rejection() -> None:
    """So does a proxy behind which nobody listens, when the first node of a cluster starts."""

    def close(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    async with await asyncio.start_server(close, "127.0.0.1", 0) as proxy:
        seed = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        async with Node(config("a", join=(seed,), bootstrap_window=0.5, bootstrap_alone="on")) as a:
            await a.wait_ready()


@pytest.mark.real
@pytest.mark.usefixtures("quick_looks")
@pytest.mark.parametrize("days", [-10, 10])
async def test_nodes_and_clients_reconnect_soon_after_their_clocks_are_corrected(key_file: str, days: float) -> None:
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(DEADLINE):
        with clock_ahead(days):
            a = await stack.enter_async_context(Node(config("a", cluster_key_file=key_file)))
            key = ClusterKeyFile(key_file)
            client = await stack.enter_async_context(AsyncClient(a.client_address, security=key, retries=False))
            with pytest.raises(UnavailableError, match="no secure connection"):
                await client.kv.put("k", "v")
        b = await stack.enter_async_context(Node(config("b", a, cluster_key_file=key_file)))
        while b.engine.store.registers.get("k") is None:
            with contextlib.suppress(UnavailableError):
                await client.kv.put("k", "v")
            await asyncio.sleep(0.05)  # until the next look at the certificates


def test_a_derived_certificate_is_reissued_daily_and_after_a_clock_jump(key_file: str) -> None:
    watched = ReloadingCredentials(ClusterKeyFile(key_file, "a"))
    for days, is_due in ((0.9, False), (1.1, True), (1.08, False), (1.0, True), (30.0, True), (0.0, True)):
        with clock_ahead(days):
            assert watched.refresh() is is_due, days


class Office:
    """An authority that issues certificates as files."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.authority = cluster_key.Authority(os.urandom(32))
        self.ca = write(folder / "ca.crt", self.authority.pem.decode())

    def issue(self, who: str, *names: str, now: datetime.datetime | None = None) -> CertificateFiles:
        """New files for somebody, in the place of those before."""
        certificate, key = self.authority.issue_certificate(who, names, now or datetime.datetime.now(datetime.UTC))
        cert = write(self.folder / f"{who}.crt", certificate.decode(), mode=0o644)
        return CertificateFiles(self.ca, cert, write(self.folder / f"{who}.key", key.decode()))

    def settings(self, node_id: str, *names: str) -> dict[str, str]:
        """Those of a node, for both listeners."""
        files = self.issue(node_id, *(names or ("nodes.test", f"{node_id}.nodes.test", "localhost")))
        own = {
            f"{side}_tls_{part}": getattr(files, part) for side in ("peer", "client") for part in ("cert", "key", "ca")
        }
        return {**own, "peer_tls_name": "nodes.test"}


@pytest.fixture
def office(tmp_path: Path) -> Office:
    return Office(tmp_path)


@pytest.mark.real
@pytest.mark.usefixtures("quick_looks")
async def test_certificates_are_rotated_under_load_without_a_failed_call(office: Office) -> None:
    def reissue() -> None:
        for who in ("a", "b"):
            office.settings(who)

    ann = office.issue("ann")
    async with Node(config("a", **office.settings("a"))) as a, Node(config("b", a, **office.settings("b"))) as b:
        await b.wait_ready()
        await unnoticed([reissue] * 3, (a, ann), (b, ann))
        assert a.engine.stats.refused == b.engine.stats.refused == 0


@pytest.mark.real
@pytest.mark.usefixtures("quick_looks")
@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_a_client_closes_replaced_connections_but_not_those_in_use(kind: type, tmp_path: Path) -> None:
    async def call(method: Callable[..., Any], *arguments: Any) -> Any:
        return await (asyncio.to_thread(method, *arguments) if kind is Client else method(*arguments))

    def count_open_files() -> int:
        return len(list(Path("/proc/self/fd").iterdir()))

    node_key, client_key = (write(tmp_path / name, KEYS[0]) for name in ("node.key", "client.key"))
    async with Node(config("a", cluster_key_file=node_key)) as node:
        await node.wait_ready()
        client = kind(node.client_address, security=ClusterKeyFile(client_key), retries=False)
        gc.disable()  # a connection must not wait for the collector
        try:
            watch = client.kv.watch("watched", reconnect=0)
            assert (await call(watch.read, DEADLINE)).kind == "current"
            before = count_open_files()
            for _ in range(20):
                write(Path(client_key), KEYS[0])
                await asyncio.gather(*(call(client.counter.add, "calls") for _ in range(4)))
            await until(lambda: count_open_files() < before + 20)  # a connection has two descriptors here
            await node.kv.put("watched", "v")
            assert (await call(watch.read, DEADLINE)).key == "watched"
            assert await node.counter.get("calls") == 80
        finally:
            gc.enable()
            await call(client.close)


@pytest.mark.real
async def test_a_certificate_without_the_node_name_is_rejected(office: Office) -> None:
    async with Node(config("a", **office.settings("a"))) as a:
        await a.wait_ready()
        stranger = replace(office.issue("web", "web.test"), name="nodes.test").load()
        assert await call_as(a.peer_address, stranger, "web") is grpc.StatusCode.PERMISSION_DENIED
        assert await call_as(
            a.peer_address, replace(office.issue("b", "nodes.test", "b.nodes.test"), name="nodes.test").load(), "b"
        ) is (grpc.StatusCode.OK)


@pytest.mark.real
@pytest.mark.usefixtures("quick_looks")
async def test_new_certificates_are_reloaded_and_invalid_ones_are_not(
    office: Office, caplog: pytest.LogCaptureFixture
) -> None:
    names = ("nodes.test", "a.nodes.test", "localhost")
    async with Node(config("a", **office.settings("a"))) as a:
        await taken_over(certificates(a), lambda: office.issue("a", *names))
        good = [each.current for each in certificates(a)]
        write(office.folder / "a.key", "no key")
        await until(lambda: "the node keeps the previous files" in caplog.text)
        assert [each.current for each in certificates(a)] == good
        await taken_over(certificates(a), lambda: office.issue("a", *names))
        await until(lambda: "the certificate expires at" in caplog.text)  # within a week


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.encode("utf-8-sig"),
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace("-----\n-----", "----------").rstrip().encode(),
        lambda text: ("Köln\n" + text).encode("cp1252"),
    ],
    ids=["byte order mark", "CRLF", "joined without a newline", "comment"],
)
def test_certificates_load_whichever_editor_saved_them(office: Office, saved: Callable[[str], bytes]) -> None:
    ann, bob = office.issue("ann"), office.issue("bob")
    bundle = Path(ann.ca)
    bundle.write_text(bundle.read_text() + Path(bob.cert).read_text())
    clean = ann.load()
    assert clean.authorities.count(b"BEGIN") == 2
    for path in ann.files:
        Path(path).write_bytes(saved(Path(path).read_text()))
    assert ann.load() == clean


def test_mismatched_certificate_files_are_rejected(office: Office) -> None:
    ann, bob = office.issue("ann"), office.issue("bob")
    for files, said in (
        (replace(ann, key=bob.key), "is not the key of the certificate"),
        (replace(ann, key=""), "needs its key"),
        (replace(ann, key=ann.cert), "chmod 600"),
        (replace(ann, cert=ann.key), "contains no certificate"),
        (replace(ann, ca=ann.key), "contains no certificate"),
        (replace(ann, ca="/none"), "cannot be read"),
    ):
        with pytest.raises(ConfigError, match=said):
            files.load()


# On the wire


@asynccontextmanager
async def tapped(address: str) -> AsyncIterator[tuple[str, bytearray]]:
    """An address that leads to another one, and all that passes there."""
    seen = bytearray()
    host, _, port = address.rpartition(":")

    async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        while data := await source.read(65536):
            seen.extend(data)
            target.write(data)
        target.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection(host, int(port))
        open_ones.extend((writer, back))
        await asyncio.gather(copy(reader, back), copy(there, writer))

    open_ones: list[asyncio.StreamWriter] = []
    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", seen
    server.close()
    for one in open_ones:
        one.close()
    await asyncio.gather(*(one.wait_closed() for one in open_ones), return_exceptions=True)


@pytest.mark.real
@pytest.mark.parametrize("secured", [True, False])
async def test_with_a_key_nothing_can_be_read_on_the_wire(key_file: str, secured: bool) -> None:
    key = key_file if secured else ""
    async with Node(config("a", cluster_key_file=key)) as a:
        await a.wait_ready()
        async with (
            tapped(a.client_address) as (for_clients, clients_bytes),
            tapped(a.peer_address) as (way, peers_bytes),
        ):
            async with AsyncClient(for_clients, security=ClusterKeyFile(key) if key else None) as client:
                await client.kv.put("secret-key", "secret-value")
            node = ClusterKeyFile(key, "b").load() if key else None
            assert await call_as(way, node, "b") is grpc.StatusCode.OK
        for seen in (clients_bytes, peers_bytes):
            assert (b"secret-value" in seen) is not secured


# Who connects and says nothing


@pytest.mark.real
@pytest.mark.parametrize("said", [b"", b"\x16\x03\x01\x02\x00\x01"], ids=["nothing", "half a greeting"])
async def test_an_incomplete_handshake_is_disconnected(
    key_file: str, monkeypatch: pytest.MonkeyPatch, said: bytes
) -> None:
    monkeypatch.setattr(listeners, "HANDSHAKE_TIMEOUT", 0.5)
    async with Node(config("a", cluster_key_file=key_file)) as a:
        for address in (a.client_address, a.peer_address):
            host, _, port = address.rpartition(":")
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(said)
            async with asyncio.timeout(DEADLINE):
                with contextlib.suppress(ConnectionError):
                    assert await reader.read() == b""
            writer.close()


@pytest.mark.real
async def test_one_connection_too_many_is_closed_and_the_others_work(monkeypatch: pytest.MonkeyPatch) -> None:
    allow_connections(monkeypatch, 20)
    async with Node(config("a")) as a, AsyncClient(a.client_address) as client:
        await client.kv.put("k", "v")
        host, _, port = a.client_address.rpartition(":")
        idle = [await asyncio.open_connection(host, int(port)) for _ in range(30)]

        async def ended(reader: asyncio.StreamReader) -> None:
            with contextlib.suppress(ConnectionError):
                while await reader.read(1_000):
                    pass

        ends = [asyncio.ensure_future(ended(reader)) for reader, _ in idle]
        await until(lambda: sum(end.done() for end in ends) >= 10)
        await client.kv.put("k", "w")
        for _, writer in idle:
            writer.close()
        await asyncio.wait(ends)


# A socket file


@pytest.fixture
def socket_file() -> Iterator[Path]:
    """A path that is short enough for one, as those of `tmp_path` may not be."""
    with tempfile.TemporaryDirectory(prefix="gossip-") as folder:
        yield Path(folder) / "a.sock"


@pytest.mark.real
async def test_clients_reach_a_node_by_a_socket_that_only_its_user_and_group_may_use(
    socket_file: Path, key_file: str
) -> None:
    listen = f"unix:{socket_file}"
    async with pair(cluster_key_file=key_file) as (a, b):
        async with Node(config("c", a, client_listen=listen, cluster_key_file=key_file)) as c:
            await c.wait_ready()
            assert stat.S_IMODE(os.stat(socket_file).st_mode) == 0o660  # noqa: PTH116  Path's is not for coroutines
            async with AsyncClient(c.client_address, security=ClusterKeyFile(key_file)) as client:
                await client.kv.put("k", "v")
                assert (await client.status()).client_address == listen
            await until(lambda: "c" in b.engine.store.members())
            others = {member.node_id: member.client_address for member in await b.members()}
            assert others["c"] == ""  # the path means another file there
        assert not os.listdir(socket_file.parent)  # noqa: PTH208  as above


@pytest.mark.real
async def test_a_node_does_not_replace_a_socket_in_use(socket_file: Path) -> None:
    listen = f"unix:{socket_file}"
    async with Node(config("a", client_listen=listen)) as a:
        with pytest.raises(ConfigError, match="another process listens"):
            await Node(config("b", client_listen=listen)).start()
        async with AsyncClient(a.client_address) as client:
            await client.kv.put("k", "v")


@pytest.mark.real
async def test_a_node_replaces_a_stale_socket(socket_file: Path) -> None:
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(str(socket_file))
    async with Node(config("a", client_listen=f"unix:{socket_file}")) as a, AsyncClient(a.client_address) as client:
        await client.kv.put("k", "v")


@pytest.mark.real
async def test_a_socket_in_a_missing_directory_is_rejected(socket_file: Path) -> None:
    with pytest.raises(ConfigError, match="there is no directory"):
        await Node(config("a", client_listen=f"unix:{socket_file}/none/a.sock")).start()
