"""TLS sessions without sockets. tests/node/server/http2/test_certificates.py confirms these verdicts with grpcio."""

import contextlib
import ssl
import sys

import pytest

from gossip_grpc.process.security import CertificateFiles, ReloadingCredentials, tls_sessions
from tests.node.server.http2.test_certificates import CERTIFICATES, ROOT, TRUSTED, create_context, issue, names


@pytest.fixture
def sessions(tmp_path):
    (tmp_path / "ca.crt").write_bytes(b"".join(each.pem for each in TRUSTED))
    files = CertificateFiles(str(tmp_path / "ca.crt"), *issue(ROOT, names("node")).save(tmp_path / "node.crt"))
    return tls_sessions.TlsSessions(ReloadingCredentials(files), is_grpc=True, mutual=True)


def shake_hands(sessions, context, resumed=None):
    """Return the client's and the server's end."""
    received, sent, server = ssl.MemoryBIO(), ssl.MemoryBIO(), sessions.start_session()
    client = context.wrap_bio(received, sent, server_hostname="node", session=resumed)
    for _ in range(3):
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        server.decrypt(sent.read())
        received.write(server.take_output())
    return client, server


def test_a_session_accepts_the_certificates_that_its_engine_does(sessions, tmp_path):
    accepted = set()
    for case, (create, _) in CERTIFICATES.items():
        issued = create()
        context = create_context(issued and issued.save(tmp_path / "client.crt"), ssl.TLSVersion.TLSv1_3)
        with contextlib.suppress(ssl.SSLError, ValueError):
            shake_hands(sessions, context)[1].identify_grpc_client()
            accepted.add(case)
    assert accepted == {case for case, (_, seen) in CERTIFICATES.items() if seen}


def test_only_the_newest_clients_can_resume_their_sessions(sessions, tmp_path, monkeypatch):
    monkeypatch.setattr(tls_sessions, "MAX_RESUMABLE_CLIENTS", 1)
    contexts = [create_context(issue(ROOT).save(tmp_path / "client.crt"), ssl.TLSVersion.TLSv1_2) for _ in range(2)]
    first = [shake_hands(sessions, each) for each in contexts]
    assert all(server.identify_grpc_client() for _, server in first)
    second = [shake_hands(sessions, client.context, client.session) for client, _ in first]
    with pytest.raises(ValueError, match="was never accepted"):
        second[0][1].identify_grpc_client()
    assert second[1][1].identify_grpc_client() == first[1][1].identify_grpc_client()


def test_a_large_message_leaves_no_large_buffers(sessions, tmp_path):
    """A `MemoryBIO` keeps the size of the most that it has ever held."""
    context = create_context(issue(ROOT).save(tmp_path / "client.crt"), ssl.TLSVersion.TLSv1_3)
    received, sent, server, sizes = ssl.MemoryBIO(), ssl.MemoryBIO(), sessions.start_session(), []
    client = context.wrap_bio(received, sent, server_hostname="node")
    for _ in range(3):
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        server.decrypt(sent.read())
        received.write(server.take_output())

    def measure(_frame, _event, _argument):
        sizes.extend(each.pending for each in vars(server).values() if isinstance(each, ssl.MemoryBIO))

    client.write(bytes(500_000))
    previous = sys.getprofile()
    sys.setprofile(measure)
    try:
        server.encrypt(server.decrypt(sent.read()))
    finally:
        sys.setprofile(previous)
    assert len(server.take_output()) > 500_000
    assert 10_000 < max(sizes) < 40_000
