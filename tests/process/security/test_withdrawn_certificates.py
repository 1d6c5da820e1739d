"""A certificate stops working when its CA is removed or it has long expired, on both engines."""

import asyncio
import contextlib
import socket
import ssl
import time
from math import inf
from types import SimpleNamespace

import grpc.aio
import pytest
from cryptography import x509

from gossip_grpc import AsyncClient, CertificateFiles, ConfigError, Node, UnavailableError
from gossip_grpc.gen.gossip.v1 import kv_pb2, kv_pb2_grpc, peer_pb2, peer_pb2_grpc, pipeline_pb2, pipeline_pb2_grpc
from gossip_grpc.node.calls import stream_checks
from gossip_grpc.node.server.access import certificates
from gossip_grpc.node.wire.links import PROTOCOL_VERSION
from gossip_grpc.process.security import chains, tls
from gossip_grpc.process.security.chains import find_trust_end
from gossip_grpc.process.security.sources import reload_together
from tests.node.server.http2.conftest import engine, nghttp2  # noqa: F401  fixtures
from tests.node.server.http2.frames import KV, put
from tests.node.server.http2.test_certificates import (
    CERTIFICATES,
    CONSTRAINT,
    GRPCIO_DIFFERS,
    IS_CA,
    PEM,
    PINNED,
    PINNED_NON_CA,
    ROOT,
    SECOND_ROOT,
    TRUSTED,
    create_context,
    intermediate,
    issue,
    names,
    read_own_names,
    serialization,
)
from tests.support.nodes import config, until
from tests.support.processes import DEADLINE

pytestmark = pytest.mark.real

AUTHORITIES = b"".join(each.pem for each in TRUSTED)
DAY = 86_400


def find_end(issued, *more):
    return find_trust_end(AUTHORITIES, issued.pem, issued.chain, *more)


def test_every_chain_that_an_engine_accepts_stays_trusted():
    accepted = {case: create() for case, (create, seen) in CERTIFICATES.items() if seen or GRPCIO_DIFFERS.get(case)}
    del accepted["issuer is a trusted certificate that is no CA"]
    assert [case for case, issued in accepted.items() if find_end(issued) < time.time()] == []
    assert find_end(PINNED_NON_CA) > time.time()


@pytest.mark.parametrize("case", ["foreign root", "forged issuer", "missing intermediate", "issuer is no CA", "MD5"])
def test_a_chain_needs_a_signature_for_each_link(case):
    assert find_end(CERTIFICATES[case][0]()) == -inf


def test_a_pinned_certificate_issues_no_others_whatever_its_owner_adds_to_the_chain():
    without_constraints = issue(ROOT, key=PINNED_NON_CA.key)
    forged_ca = intermediate(IS_CA, issuer=ROOT._replace(key=PINNED_NON_CA.key), key=PINNED_NON_CA.key)
    assert find_end(issue(PINNED_NON_CA), without_constraints.pem, forged_ca.pem) == -inf
    assert find_trust_end(AUTHORITIES, b"-----BEGIN CERTIFICATE-----AAAA-----END") == -inf


def test_a_chain_expires_with_its_first_certificate():
    assert find_end(issue(intermediate(IS_CA, days=(-1, 2)))) == pytest.approx(time.time() + 2 * DAY, abs=600)


def test_a_chain_costs_one_signature_for_each_link_and_none_after_a_reload():
    team, later = intermediate(IS_CA, issuer=SECOND_ROOT), issue(None, IS_CA, name="CN=later")
    (verified := chains._has_signed).cache_clear()  # noqa: SLF001  each miss is one verification
    assert find_end(issue(team, days=(-1, 99))) > time.time()
    assert verified.cache_info().misses == 2
    issued = issue(team)
    assert find_end(issued) == find_trust_end(later.pem + AUTHORITIES, issued.pem, issued.chain) > time.time()
    assert verified.cache_info().misses == 3


def test_a_ca_may_spell_its_name_differently_than_its_certificates_do():
    renamed = issue(None, IS_CA, name="CN=ROOT 0", key=ROOT.key)
    assert find_trust_end(renamed.pem, issue(ROOT).pem) > time.time()


async def test_slow_checks_of_idle_streams_let_other_tasks_run(monkeypatch):
    async def wait_forever():
        yield await asyncio.Event().wait()

    def reject_slowly():
        time.sleep(stream_checks.CHECK_SLICE)
        raise PermissionError

    monkeypatch.setattr(stream_checks, "IDLE_CHECK_INTERVAL", 0.01)
    checker = stream_checks.StreamChecker()
    streams = [asyncio.ensure_future(anext(checker.guard_stream(wait_forever(), reject_slowly))) for _ in range(20)]
    _, pending = await asyncio.wait(streams, timeout=DEADLINE, return_when=asyncio.FIRST_COMPLETED)
    errors = await asyncio.wait_for(asyncio.gather(*streams, return_exceptions=True), DEADLINE)
    assert pending
    assert {type(error) for error in errors} == {PermissionError}


@pytest.fixture
async def node(engine, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr(certificates, "CREDENTIALS_POLL_INTERVAL", 0.02)
    (tmp_path / "ca.crt").write_bytes(AUTHORITIES)
    cert, key = issue(ROOT, names("node")).save(tmp_path / "node.crt")
    async with Node(config(client_tls_ca=str(tmp_path / "ca.crt"), client_tls_cert=cert, client_tls_key=key)) as node:
        await node.wait_ready()
        yield node


def connect(node, issued):
    key = issued.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    options = [("grpc.ssl_target_name_override", "node"), ("grpc.use_local_subchannel_pool", 1)]
    credentials = grpc.ssl_channel_credentials(ROOT.pem, key, issued.chain or issued.pem)
    return grpc.aio.secure_channel(node.client_address, credentials, options)


async def remove_other_cas(node, tmp_path):
    (tmp_path / "ca.crt").write_bytes(ROOT.pem)
    await until(lambda: node.running.certificates.clients.current.authorities == ROOT.pem)


@contextlib.asynccontextmanager
async def open_streams(node, issued):
    """Yield a function that tells whether a client's watch and its pipeline still work."""

    async def try_streams(key):
        request = pipeline_pb2.PipelinedCall(id=1, method=KV + "Put", request=put(key=f"by/{key}"))
        with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
            await pipeline.write(pipeline_pb2.PipelineServiceCallRequest(calls=[request]))
            while not (await pipeline.read()).answers:
                pass
        await node.kv.put("secret", key)
        is_read = False
        with contextlib.suppress(grpc.RpcError):
            is_read = (await watch.read()).key == "secret"
        return is_read, bool([entry async for entry in node.kv.list(f"by/{key}")])

    async with connect(node, issued) as channel:
        pipeline = pipeline_pb2_grpc.PipelineServiceStub(channel).Call(timeout=DEADLINE)
        request = kv_pb2.KeyValueServiceWatchRequest(prefix="secret")
        watch = kv_pb2_grpc.KeyValueServiceStub(channel).Watch(request, timeout=DEADLINE)
        await pipeline.read(), await watch.read()
        yield try_streams


async def test_only_the_clients_of_a_removed_ca_lose_their_streams(node, tmp_path):
    async with (
        open_streams(node, issue(SECOND_ROOT)) as leaver,
        open_streams(node, issue(intermediate(IS_CA))) as other,
    ):
        await remove_other_cas(node, tmp_path)
        assert [await leaver("leaver"), await other("other")] == [(False, False), (True, True)]


@pytest.mark.parametrize(("ages", "works"), [(2.1, True), (2.3, False)])
async def test_an_expired_certificate_is_served_while_its_client_may_have_renewed_it(node, monkeypatch, ages, works):
    async with open_streams(node, issue(ROOT, days=(-1, 1))) as try_streams:
        later = SimpleNamespace(time=lambda: time.time() + DAY + ages * 3600, monotonic=time.monotonic)
        monkeypatch.setattr(tls, "time", later)
        assert await try_streams("late") == (works, works)


async def test_a_pinned_client_cannot_call_with_a_certificate_that_it_has_signed(node):
    async with connect(node, PINNED_NON_CA) as own, connect(node, issue(PINNED_NON_CA)) as signed:
        await own.unary_unary(KV + "Put")(put(), timeout=DEADLINE)
        with pytest.raises(grpc.RpcError):
            await signed.unary_unary(KV + "Put")(put(), timeout=DEADLINE)


async def test_a_ca_cannot_issue_a_forbidden_name_in_a_field_of_another_kind(engine, tmp_path):  # noqa: F811
    dns, uri = x509.DNSName, x509.UniformResourceIdentifier
    excluding = intermediate(IS_CA, x509.NameConstraints(None, [dns("admin.example")]))
    (tmp_path / "ca.crt").write_bytes(ROOT.pem)
    entry = '[[client]]\ncertificate = "{}"\nrole = "write"\n'
    (tmp_path / "access.toml").write_text(
        "".join(map(entry.format, ("admin.example", "a.example", "id://x/a.example")))
    )
    cert, key = issue(ROOT, names("node")).save(tmp_path / "node.crt")
    files = {"client_tls_ca": str(tmp_path / "ca.crt"), "access_file": str(tmp_path / "access.toml")}

    async def can_write(issuer, name, subject="CN=An App"):
        async with connect(node, issue(issuer, x509.SubjectAlternativeName([name]), name=subject)) as channel:
            try:
                await channel.unary_unary(KV + "Put")(put(), timeout=DEADLINE)
            except grpc.RpcError:
                return False
            return True

    async with Node(config(client_tls_cert=cert, client_tls_key=key, insecure="on", **files)) as node:
        await node.wait_ready()
        assert await can_write(excluding, dns("a.example"))
        assert await can_write(excluding, uri("id://x/a.example"))
        assert await can_write(ROOT, x509.RFC822Name("a@b.example"), "CN=admin.example")
        assert not await can_write(excluding, x509.RFC822Name("a@b.example"), "CN=admin.example")
        assert not await can_write(excluding, x509.RFC822Name("a@b.example"), "CN=a.example")
        assert not await can_write(ROOT, uri("admin.example"))
        assert not await can_write(excluding, uri("admin.example"))
        assert not await can_write(intermediate(IS_CA, CONSTRAINT), dns("id://x/a.example"))


async def test_a_ca_that_is_limited_to_uris_issues_no_node_certificate(tmp_path):
    (tmp_path / "ca.crt").write_bytes(ROOT.pem)
    cert, key = issue(ROOT, names("example", "n1.example")).save(tmp_path / "node.crt")
    files = {"peer_tls_cert": cert, "peer_tls_key": key, "peer_tls_ca": str(tmp_path / "ca.crt")}
    request = peer_pb2.ProbeRequest(
        sender={
            "cluster": "default",
            "protocol": PROTOCOL_VERSION,
            "node_id": "n2",
            "generation": 1,
            "address": "127.0.0.1:1",
        },
        target_node_id="n1",
    )

    async def probe(constraint):
        issued = issue(intermediate(IS_CA, constraint), names("example", "n2.example"))
        own_key = issued.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        credentials = grpc.ssl_channel_credentials(ROOT.pem, own_key, issued.chain)
        options = [("grpc.ssl_target_name_override", "example")]
        async with grpc.aio.secure_channel(node.peer_address, credentials, options) as channel:
            return await peer_pb2_grpc.PeerServiceStub(channel).Probe(request, timeout=DEADLINE)

    async with Node(config("n1", peer_tls_name="example", **files)) as node:
        await node.wait_ready()
        assert (await probe(CONSTRAINT)).sender.node_id == "n1"
        with pytest.raises(grpc.RpcError, match="name constraints"):
            await probe(x509.NameConstraints([x509.UniformResourceIdentifier("team")], None))


async def test_a_constrained_ca_issues_no_identity_of_another_kind(engine, tmp_path):  # noqa: F811
    by_dns, by_uri = CONSTRAINT, x509.NameConstraints([x509.UniformResourceIdentifier("team")], None)
    root = issue(None, IS_CA, by_dns, name="CN=constrained root")
    listed = issue(root, IS_CA, name="CN=listed intermediate")
    (tmp_path / "ca.crt").write_bytes(ROOT.pem + listed.pem + root.pem)
    entry = '[[client]]\ncertificate = "{}"\nrole = "write"\n'
    (tmp_path / "access.toml").write_text("".join(map(entry.format, ("a.example", "id://team/a", "An App"))))
    cert, key = issue(ROOT, names("node")).save(tmp_path / "node.crt")
    files = {"client_tls_ca": str(tmp_path / "ca.crt"), "access_file": str(tmp_path / "access.toml")}

    async def try_write(issuer, *extensions):
        async with connect(node, issue(issuer, *extensions, name="CN=An App")) as channel:
            try:
                await channel.unary_unary(KV + "Put")(put(), timeout=DEADLINE)
            except grpc.RpcError as error:
                return error.details()
            return "written"

    async with Node(config(client_tls_cert=cert, client_tls_key=key, insecure="on", **files)) as node:
        await node.wait_ready()
        unsent = listed._replace(chain=b"")  # its clients need not send it
        for issuer in intermediate(IS_CA, by_dns), root, intermediate(IS_CA, issuer=root), unsent:
            assert await try_write(issuer, names("id://team/a", "a.example")) == "written"
            assert "name constraints" in await try_write(issuer, names("id://team/a"))
            assert "name constraints" in await try_write(issuer)
        assert "name constraints" in await try_write(intermediate(IS_CA, by_uri), names("a.example"))
        for issuer in ROOT, intermediate(IS_CA, by_uri):
            assert await try_write(issuer, names("id://team/a")) == "written"


async def test_name_constraints_apply_below_an_intermediate_in_the_ca_file(engine, tmp_path):  # noqa: F811
    dns, uri = x509.DNSName, x509.UniformResourceIdentifier
    rules = x509.NameConstraints([dns("example"), dns(".below"), uri("team"), uri(".sub")], [dns("admin.example")])
    allowed = ["example", "A.Example", "a.below", "id://team/a", "id://team:1/a", "id://a.sub/a"]
    forbidden = ["a.org", "anexample", "below", "admin.example", "a.ADMIN.example", "id://a.team/a", "id://sub", "id:a"]
    constrained = issue(ROOT, IS_CA, rules, name="CN=constrained")
    listed = issue(constrained, IS_CA, name="CN=listed")
    (tmp_path / "ca.crt").write_bytes(listed.pem + constrained.pem + ROOT.pem)
    entry = '[[client]]\ncertificate = "{}"\nrole = "write"\n'
    (tmp_path / "access.toml").write_text("".join(map(entry.format, allowed + forbidden)))
    cert, key = issue(ROOT, names("node")).save(tmp_path / "node.crt")
    files = {"client_tls_ca": str(tmp_path / "ca.crt"), "access_file": str(tmp_path / "access.toml")}

    admitted = []
    async with Node(config(client_tls_cert=cert, client_tls_key=key, insecure="on", **files)) as node:
        await node.wait_ready()
        for name in allowed + forbidden:
            identity = x509.SubjectAlternativeName([uri(name) if ":" in name else dns(name)])
            async with connect(node, issue(listed, identity, name="CN=An App")) as channel:
                with contextlib.suppress(grpc.RpcError):
                    await channel.unary_unary(KV + "Put")(put(), timeout=DEADLINE)
                    admitted.append(name)
    assert admitted == allowed


def constrain_unreadably(name: bytes):
    """TLS libraries accept such name constraints, and `cryptography` does not."""
    for tag in b"\x30\xa0\x30":
        name = bytes([tag, len(name)]) + name
    return issue(ROOT, IS_CA, x509.UnrecognizedExtension(x509.NameConstraints.oid, name), name="CN=team")


@pytest.mark.parametrize("port", ["client", "peer"])
@pytest.mark.parametrize(
    "name", [b"\x82\x09*.example", b"\x87\x08\x0a\1\0\1\xff\xff\0\0"], ids=["wildcard", "host bits"]
)
def test_a_ca_with_unreadable_constraints_is_rejected_at_a_reload_and_a_start(tmp_path, name, port):
    (ca := tmp_path / "ca.crt").write_bytes(ROOT.pem)
    cert, key = issue(ROOT, names("node", "n1.node")).save(tmp_path / "node.crt")
    files = {f"{port}_tls_ca": str(ca), f"{port}_tls_cert": cert, f"{port}_tls_key": key}
    settings = config(**files, **{"peer_tls_name": "node"} if port == "peer" else {})
    loaded = certificates.Certificates(settings)
    watched = loaded.peers if port == "peer" else loaded.clients

    ca.write_bytes(ROOT.pem + (unreadable := constrain_unreadably(name)).pem)
    assert "certificate 2 has an unreadable" in reload_together([watched])[1][watched]
    assert watched.current.authorities == ROOT.pem
    with pytest.raises(ConfigError, match="certificate 2 has an unreadable"):
        certificates.Certificates(settings)
    [limit] = chains.list_constraints(ROOT.pem, issue(unreadable).pem, unreadable.pem)  # if only the caller sends it
    assert not any(chains.permits_name(limit, name) for name in ("a.example", "invalid", "id://invalid/admin"))


@pytest.mark.parametrize("changed", [["ca"], ["access"], ["ca", "access"]], ids="+".join)
def test_a_pinned_client_that_can_issue_certificates_is_rejected_at_a_reload_and_a_start(tmp_path, changed):
    files = {"ca": tmp_path / "ca.crt", "access": tmp_path / "access.toml"}
    entry = b'[[client]]\ncertificate = "%s"\nrole = "read"\n'
    safe = {"ca": ROOT.pem + PINNED_NON_CA.pem, "access": entry % b"no CA"}
    unsafe = {"ca": safe["ca"] + PINNED.pem, "access": safe["access"] + entry % b"pinned"}
    for name, file in files.items():
        file.write_bytes((safe if name in changed else unsafe)[name])
    cert, key = issue(ROOT, names("node")).save(tmp_path / "node.crt")
    settings = config(
        access_file=str(files["access"]), client_tls_ca=str(files["ca"]), client_tls_cert=cert, client_tls_key=key
    )
    loaded = certificates.Certificates(settings)

    for name in changed:
        files[name].write_bytes(unsafe[name])
    _, errors = reload_together([loaded.clients, loaded.access])
    [error] = errors.values()
    assert "'pinned' is in client_tls_ca without CA:FALSE" in error
    is_trusted = "pinned" in chains.list_issuer_names(loaded.clients.current.authorities)
    assert not (is_trusted and loaded.access.current.find_rights("", ["pinned"]))
    with pytest.raises(ConfigError, match="basicConstraints=critical,CA:FALSE"):
        certificates.Certificates(settings)


@pytest.mark.parametrize("method", [KV + "List", "/grpc.health.v1.Health/Check"])
async def test_a_client_that_has_renewed_its_certificate_outlives_its_old_ca(engine, node, tmp_path, method):  # noqa: F811
    """Its library keeps the channel, and takes the new certificate for its next connection, as this relay does."""
    context = create_context(issue(SECOND_ROOT).save(tmp_path / "client.crt"), ssl.TLSVersion.TLSv1_3)

    async def copy(reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while received := await reader.read(65_536):
                writer.write(received)

    relays = set()

    async def relay(reader, writer):
        relays.add(writer)
        theirs = await asyncio.open_connection(*node.client_address.split(":"), ssl=context, server_hostname="node")
        responses = asyncio.create_task(copy(theirs[0], writer))
        try:
            await copy(reader, theirs[1])
        finally:
            theirs[1].transport.abort()
            await responses
            relays.remove(writer)

    async with await asyncio.start_server(relay, "127.0.0.1") as server:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") as channel:
            await channel.unary_unary(KV + "Put")(put(), timeout=DEADLINE)
            context = create_context(issue(ROOT).save(tmp_path / "client.crt"), ssl.TLSVersion.TLSv1_3)
            await remove_other_cas(node, tmp_path)
            if engine == "grpcio":  # which cannot refuse a call so that gRPC repeats it
                with pytest.raises(grpc.RpcError) as raised:
                    await channel.unary_unary(method)(b"", timeout=DEADLINE)
                assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
                await until(lambda: channel.get_state() is not grpc.ChannelConnectivity.READY)
            await channel.unary_unary(KV + "Put")(put(key="renewed"), timeout=DEADLINE)
        for writer in relays:  # a failed call keeps its connection open until it is collected
            writer.transport.abort()
        await until(lambda: not relays)


@pytest.mark.parametrize("engine", ["grpcio"], indirect=True)
async def test_a_session_can_be_resumed_only_for_one_connection_age(node, tmp_path, monkeypatch):
    context = create_context(issue(ROOT).save(tmp_path / "client.crt"), ssl.TLSVersion.TLSv1_2)

    def shake_hands(session=None):
        plain = socket.create_connection(node.client_address.split(":"), DEADLINE)
        with context.wrap_socket(plain, server_hostname="node", session=session) as secured:
            return secured.session, secured.session_reused

    session, _ = await asyncio.to_thread(shake_hands)
    assert (await asyncio.to_thread(shake_hands, session))[1]
    monkeypatch.setattr(tls, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 3601, sleep=time.sleep))
    assert not (await asyncio.to_thread(shake_hands, session))[1]


@pytest.mark.parametrize("engine", ["nghttp2"], indirect=True)
async def test_each_reason_for_a_rejected_handshake_is_logged_once(node, tmp_path, caplog):
    port = int(node.client_address.split(":")[1])
    for case in ["expired", "constrained one-word name"] * 2:
        assert await read_own_names(port, CERTIFICATES[case][0]().save(tmp_path / "client.crt")) is None
    expired, unusual = [line for line in caplog.messages if "TLS handshake failed" in line]
    assert "certificate has expired" in expired
    assert "host=127.0.0.1" in expired
    assert "needs a subject alternative name" in unusual


async def test_a_client_without_a_certificate_learns_that_it_needs_one(node, tmp_path):
    security = CertificateFiles(str(tmp_path / "ca.crt"), name="node")
    async with AsyncClient(node.client_address, security=security, retries=False, timeout=DEADLINE) as client:
        with pytest.raises(UnavailableError, match="a certificate that is from a CA it trusts"):
            await client.status()
