"""A start loads the certificates that a reload would reject, and logs their flaws."""

import ssl

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from structlog.testing import capture_logs

from gossip_grpc.node.server.access.certificates import Certificates
from gossip_grpc.process.security.sources import reload_together
from tests.process.security.test_renewal import CA_KEY, NODE_KEY, issue
from tests.process.security.test_security import write
from tests.support.nodes import config


@pytest.mark.parametrize(
    ("key", "first_day_of_ca", "flaw"),
    [(NODE_KEY, -1, ""), (Ed25519PrivateKey.generate(), -1, "type of key"), (NODE_KEY, -100, "outside its validity")],
)
def test_a_start_warns_of_a_flaw_for_each_listener(tmp_path, key, first_day_of_ca, flaw):
    ca = write(tmp_path / "ca.pem", issue(CA_KEY, first_day=first_day_of_ca))
    own = write(tmp_path / "node.pem", issue(key))
    files = {f"{listener}_tls_{part}": own for listener in ("peer", "client") for part in ("cert", "key")}
    with capture_logs() as logs:
        Certificates(config(**files, peer_tls_ca=ca, client_tls_ca=ca, peer_tls_name="nodes"))
    assert [flaw in line["error"] for line in logs] == ([True, True] if flaw else [])


@pytest.mark.parametrize(
    "name", [b"\x14\x06M\xfcller", b"\x03\x06\0uller", b"\x30\x06\x0c\x04ller"], ids=["Latin-1", "bits", "sequence"]
)
def test_a_renewal_is_loaded_although_a_name_in_its_chain_is_unreadable(tmp_path, name):
    readable = issue(subject="Muller").partition(ssl.PEM_FOOTER)[0] + ssl.PEM_FOOTER
    spare = ssl.DER_cert_to_PEM_cert(ssl.PEM_cert_to_DER_cert(readable).replace(b"\x0c\x06Muller", name))
    ca, own = write(tmp_path / "ca.pem", issue(CA_KEY)), write(tmp_path / "node.pem", issue() + spare)
    files = {f"{listener}_tls_{part}": own for listener in ("peer", "client") for part in ("cert", "key")}
    certificates = Certificates(config(**files, peer_tls_ca=ca, client_tls_ca=ca, peer_tls_name="nodes"))
    both = [certificates.peers, certificates.clients]
    write(tmp_path / "node.pem", issue(first_day=-100) + spare + "\n" * 20)  # another size, because times are coarse
    assert reload_together(both) == ([], dict.fromkeys(both, "the certificate has expired"))
    write(tmp_path / "node.pem", issue() + spare + "\n" * 20)
    assert reload_together(both) == (both, {})
