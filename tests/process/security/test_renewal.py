"""A renewed certificate applies to all listeners or to none, and the status is true of each."""

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID as Purpose

from gossip_grpc import AsyncClient, CertificateFiles, Node
from gossip_grpc.process.security.cluster_key import new_key
from tests.process.security import test_withdrawn_certificates as withdrawn
from tests.process.security.test_security import quick_looks, write  # noqa: F401  a fixture
from tests.support.nodes import config, until

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("quick_looks")]

CA_KEY, NODE_KEY = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
BOTH = Purpose.SERVER_AUTH, Purpose.CLIENT_AUTH


def issue(
    key=NODE_KEY, *, signer=CA_KEY, names=("nodes", "a.nodes"), purposes=BOTH, first_day=-1, subject="node", issuer="ca"
):
    """A certificate and its key, in one file."""
    start, name = datetime.now(UTC) + timedelta(first_day), x509.Name.from_rfc4514_string
    subject = "ca" if key is CA_KEY else subject
    certificate = (
        x509.CertificateBuilder(
            name(f"CN={issuer}"), name(f"CN={subject}"), key.public_key(), x509.random_serial_number()
        )
        .not_valid_before(start)
        .not_valid_after(start + timedelta(90))
        .add_extension(x509.BasicConstraints(subject != "node", None), critical=True)
        .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .sign(signer, hashes.SHA256())
    )
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return (certificate.public_bytes(Encoding.PEM) + secret).decode()


@pytest.mark.parametrize(
    ("flaw", "reason"),
    [
        ({"key": ec.generate_private_key(ec.SECP521R1())}, "type of key"),
        ({"key": ed25519.Ed25519PrivateKey.generate()}, "type of key"),
        ({"key": rsa.generate_private_key(65537, 1024)}, "small"),  # noqa: S505  only HTTPS rejects it
        ({"first_day": -100}, "has expired"),
        ({"first_day": 1}, "not valid yet"),
        ({"purposes": BOTH[:1]}, "client authentication"),
        ({"purposes": BOTH[1:]}, "server authentication"),
        ({"names": ["nodes"]}, "lacks the name a.nodes"),
        ({"signer": NODE_KEY}, "from no CA"),
    ],
)
async def test_all_listeners_keep_their_certificate_if_one_cannot_use_the_new_one(tmp_path, flaw, reason):
    ca, own = write(tmp_path / "ca.pem", issue(CA_KEY)), write(tmp_path / "node.pem", issue())
    files = {f"{listener}_tls_{part}": own for listener in ("peer", "client") for part in ("cert", "key")}
    async with Node(config(**files, peer_tls_ca=ca, client_tls_ca=ca, peer_tls_name="nodes")) as node:
        certificates = node.running.certificates
        before = certificates.peers.current, certificates.clients.current
        write(tmp_path / "node.pem", issue(**flaw))
        await until(lambda: node.background.rejected_files)
        assert (certificates.peers.current, certificates.clients.current) == before
        caller = write(tmp_path / "client.pem", issue())
        async with AsyncClient(node.client_address, security=CertificateFiles(ca, caller, caller, "nodes")) as client:
            status = await client.status()
        assert reason in " ".join(status.problems)
        assert status.tls == {"peer": "mutual", "client": "mutual", "http": "except-loopback"}

        write(tmp_path / "node.pem", issue(ec.generate_private_key(ec.SECP384R1())))
        await until(lambda: certificates.peers.current != before[0] and certificates.clients.current != before[1])
        await until(lambda: not node.background.rejected_files)


@pytest.mark.parametrize("expired", ["CA", "intermediate"])
@pytest.mark.parametrize("port", ["peer", "client"])
async def test_a_chain_needs_valid_issuers_but_may_have_expired_spares(tmp_path, expired, port):
    middle = ec.generate_private_key(ec.SECP256R1())
    leaf = issue(signer=middle, issuer="middle")
    issuers = {"CA": {"key": CA_KEY}, "intermediate": {"key": middle, "subject": "middle"}}
    ca = write(tmp_path / "ca.pem", issue(**issuers["CA"]))
    own = write(tmp_path / "node.pem", leaf + issue(**issuers["intermediate"]))
    file, start = (tmp_path / "ca.pem", "") if expired == "CA" else (tmp_path / "node.pem", leaf)
    files = {f"{port}_tls_cert": own, f"{port}_tls_key": own, f"{port}_tls_ca": ca}
    files |= {"peer_tls_name": "nodes"} if port == "peer" else {}
    async with Node(config(**files)) as node:
        watched = getattr(node.running.certificates, f"{port}s")
        before, outdated = watched.current, issue(**issuers[expired], first_day=-100)
        write(file, start + outdated)
        await until(lambda: node.background.rejected_files or watched.current != before)
        assert "outside its validity" in " ".join((await node.status()).problems)
        write(file, start + issue(**issuers[expired]) + outdated)
        await until(lambda: watched.current != before)


@pytest.mark.parametrize(
    ("permitted", "excluded", "name"),
    [
        ([x509.UniformResourceIdentifier("nodes")], None, "nodes"),
        ([x509.DNSName(".nodes")], None, "nodes"),
        (None, [x509.DNSName("a.nodes")], "a.nodes"),
    ],
)
async def test_a_certificate_is_not_loaded_if_its_ca_may_not_issue_its_names(tmp_path, permitted, excluded, name):
    root = withdrawn.ROOT

    def issue_under(constraints):
        issued = withdrawn.issue(
            withdrawn.intermediate(withdrawn.IS_CA, constraints), withdrawn.names("nodes", "a.nodes")
        )
        return (issued.chain + issued.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())).decode()

    fitting = x509.NameConstraints([x509.DNSName("nodes")], None)
    ca, own = write(tmp_path / "ca.pem", root.pem.decode()), write(tmp_path / "node.pem", issue_under(fitting))
    async with Node(config(peer_tls_cert=own, peer_tls_key=own, peer_tls_ca=ca, peer_tls_name="nodes")) as node:
        watched = node.running.certificates.peers
        before = watched.current
        write(tmp_path / "node.pem", issue_under(x509.NameConstraints(permitted, excluded)))
        await until(lambda: node.background.rejected_files or watched.current != before)
        assert f"name constraints do not permit {name}" in " ".join((await node.status()).problems)
        assert watched.current == before
        write(tmp_path / "node.pem", issue_under(fitting))
        await until(lambda: watched.current != before)


async def test_a_type_of_key_that_is_in_use_can_be_renewed(tmp_path):
    key = ec.generate_private_key(ec.SECP521R1())  # Go's clients accept it
    ca, own = write(tmp_path / "ca.pem", issue(CA_KEY)), write(tmp_path / "node.pem", issue(key))
    async with Node(config(client_tls_cert=own, client_tls_key=own, client_tls_ca=ca)) as node:
        before = node.running.certificates.clients.current
        write(tmp_path / "node.pem", issue(key))
        await until(lambda: node.running.certificates.clients.current != before)


async def test_the_status_shows_a_plaintext_client_port_beside_secured_peers(tmp_path):
    async with Node(config(cluster_key_file=write(tmp_path / "key", new_key()), client_tls="off")) as node:
        assert (await node.status()).tls == {"peer": "mutual", "client": "off", "http": "except-loopback"}
