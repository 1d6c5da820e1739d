"""Which client certificates each engine accepts, and the names that it finds in them."""

import asyncio
import contextlib
import socket
import ssl
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple
from unittest.mock import Mock

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

from gossip_grpc.node.server.transport.engines import create_client_listener
from gossip_grpc.node.server.transport.listeners import client_options
from gossip_grpc.process.security import CertificateFiles, ReloadingCredentials, tls_sessions
from tests.node.server.http2.frames import MAGIC, SETTINGS, RawClient, call, frame
from tests.support.nodes import config
from tests.support.processes import DEADLINE

PEM = serialization.Encoding.PEM
IS_CA = x509.BasicConstraints(ca=True, path_length=None)
PKCS1 = bytes.fromhex("2a864886f70d0101")
OLD_RSA_SIGNATURES = {hashes.MD5: PKCS1 + b"\4", hashes.SHA1: PKCS1 + b"\5"}


class Issued(NamedTuple):
    certificate: x509.Certificate
    key: Any
    chain: bytes  # without the root

    @property
    def pem(self):
        return self.certificate.public_bytes(PEM)

    def save(self, path):
        key = self.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        path.with_suffix(".key").touch(0o600)
        path.with_suffix(".key").write_bytes(key)
        path.write_bytes(self.chain or self.pem)
        return str(path), str(path.with_suffix(".key"))


def sign(builder, key, digest, salt):
    if isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey):
        return builder.sign(key, None)
    if digest not in OLD_RSA_SIGNATURES:
        return builder.sign(key, digest(), rsa_padding=salt and padding.PSS(padding.MGF1(digest()), salt))
    model = builder.sign(key, hashes.SHA256())  # the builder refuses old digests
    algorithms = PKCS1 + b"\x0b", OLD_RSA_SIGNATURES[digest]
    signature = key.sign(model.tbs_certificate_bytes.replace(*algorithms), padding.PKCS1v15(), digest())
    encoded = model.public_bytes(serialization.Encoding.DER)
    return x509.load_der_x509_certificate(encoded.replace(*algorithms).replace(model.signature, signature))


def issue(issuer, *extensions, name="CN=app", key=None, days=(-1, 30), digest=hashes.SHA256, salt=None):
    key, subject = (
        key or ec.generate_private_key(ec.SECP256R1()),
        x509.Name.from_rfc4514_string(name) if name else x509.Name([]),
    )
    validity = [datetime.now(UTC) + timedelta(days=each) for each in days]
    signer = issuer.certificate.subject if issuer else subject
    builder = x509.CertificateBuilder(signer, subject, key.public_key(), x509.random_serial_number(), *validity)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    certificate = sign(builder, issuer.key if issuer else key, digest, salt)
    return Issued(certificate, key, certificate.public_bytes(PEM) + issuer.chain if issuer else b"")


def intermediate(*extensions, issuer=None, **options):
    return issue(issuer or ROOT, *extensions, name=f"CN=ca {x509.random_serial_number()}", **options)


def names(*texts):
    return x509.SubjectAlternativeName(
        [(x509.UniformResourceIdentifier if ":" in text else x509.DNSName)(text) for text in texts]
    )


def key_usage(index):
    return x509.KeyUsage(*(each == index for each in range(9)))


def raw_names(encoded):
    return x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, bytes([0x30, len(encoded)]) + encoded)


def require_policy(*extensions, after=0):
    return intermediate(IS_CA, x509.PolicyConstraints(after, 0), *extensions)


def signed_by(key):
    return issue(intermediate(IS_CA, key=key))


def without_chain(issued):
    return issued._replace(chain=b"")


ROOT, SECOND_ROOT, FOREIGN_ROOT = (issue(None, IS_CA, name=f"CN=root {number}") for number in range(3))
EXPIRED_ROOT = issue(None, IS_CA, name="CN=expired root", days=(-2, -1))
ROOTLESS_CA, PINNED = intermediate(IS_CA, issuer=FOREIGN_ROOT), issue(None, name="CN=pinned")
RSA_ROOT = issue(None, IS_CA, name="CN=RSA root", key=rsa.generate_private_key(65537, 2048), digest=hashes.MD5)
RENEWED_ROOT = issue(None, IS_CA, name="CN=renewed root")
BEFORE_RENEWAL = issue(None, IS_CA, name="CN=renewed root", key=RENEWED_ROOT.key, days=(-2, -1))
UNMARKED_ROOT = issue(None, key_usage(5), name="CN=unmarked root")
PINNED_NON_CA = issue(None, x509.BasicConstraints(ca=False, path_length=None), name="CN=no CA")
ROOTS = ROOT, SECOND_ROOT, EXPIRED_ROOT, RSA_ROOT, BEFORE_RENEWAL, RENEWED_ROOT, UNMARKED_ROOT
TRUSTED = *ROOTS, ROOTLESS_CA, PINNED, PINNED_NON_CA
CONSTRAINT = x509.NameConstraints([x509.DNSName("example")], None)
POLICY, OTHER_POLICY = (
    x509.CertificatePolicies([x509.PolicyInformation(x509.ObjectIdentifier(each), None)]) for each in ("1.2.3", "1.2.4")
)

CERTIFICATES = {
    "plain": (lambda: issue(ROOT), "app"),
    "second root": (lambda: issue(SECOND_ROOT), "app"),
    "trusted itself": (lambda: PINNED, "pinned"),
    "alternative names": (lambda: issue(ROOT, names("a", "spiffe://b/c", "*.d")), "a *.d spiffe://b/c app"),
    "two common names": (lambda: issue(ROOT, name="CN=second,CN=first"), "first"),
    "non-ASCII name": (lambda: issue(ROOT, name="CN=büro"), "büro"),
    "no subject": (lambda: issue(ROOT, names("a"), name=""), "a "),
    "for clients": (lambda: issue(ROOT, x509.ExtendedKeyUsage([Usage.CLIENT_AUTH]), key_usage(0)), "app"),
    "intermediate": (lambda: issue(intermediate(IS_CA)), "app"),
    "permitted name": (lambda: issue(intermediate(IS_CA, CONSTRAINT), names("a.example")), "a.example app"),
    "RSA 2048": (lambda: issue(ROOT, key=rsa.generate_private_key(65537, 2048)), "app"),
    "RSA 1024": (lambda: issue(ROOT, key=rsa.generate_private_key(65537, 1024)), "app"),  # noqa: S505
    "P-384": (lambda: issue(ROOT, key=ec.generate_private_key(ec.SECP384R1())), "app"),
    "P-521": (lambda: issue(ROOT, key=ec.generate_private_key(ec.SECP521R1())), "app"),
    "Ed25519": (lambda: issue(ROOT, key=ed25519.Ed25519PrivateKey.generate()), "app"),
    "SHA-1": (lambda: issue(RSA_ROOT, digest=hashes.SHA1), None),
    "SHA-1 intermediate": (lambda: issue(intermediate(IS_CA, issuer=RSA_ROOT, digest=hashes.SHA1)), None),
    "SHA-224": (lambda: issue(ROOT, digest=hashes.SHA224), "app"),
    "SHA-512": (lambda: issue(RSA_ROOT, digest=hashes.SHA512), "app"),
    "SHA-3": (lambda: issue(RSA_ROOT, digest=hashes.SHA3_256), "app"),
    "MD5": (lambda: issue(RSA_ROOT, digest=hashes.MD5), None),
    "MD5 intermediate": (lambda: issue(intermediate(IS_CA, issuer=RSA_ROOT, digest=hashes.MD5)), None),
    "PSS": (lambda: issue(RSA_ROOT, salt=32), "app"),
    "PSS with SHA-384": (lambda: issue(RSA_ROOT, digest=hashes.SHA384, salt=48), "app"),
    "PSS with a long salt": (lambda: issue(RSA_ROOT, salt=64), "app"),
    "P-224 issuer": (lambda: signed_by(ec.generate_private_key(ec.SECP224R1())), "app"),
    "P-521 issuer": (lambda: signed_by(ec.generate_private_key(ec.SECP521R1())), "app"),
    "Ed25519 issuer": (lambda: signed_by(ed25519.Ed25519PrivateKey.generate()), "app"),
    "Ed448 issuer": (lambda: signed_by(ed448.Ed448PrivateKey.generate()), "app"),
    "Brainpool issuer": (lambda: signed_by(ec.generate_private_key(ec.BrainpoolP256R1())), "app"),
    "renewed root": (lambda: issue(RENEWED_ROOT), "app"),
    "root without basic constraints": (lambda: issue(UNMARKED_ROOT), "app"),
    "sibling of a trusted intermediate": (lambda: issue(intermediate(IS_CA, issuer=FOREIGN_ROOT)), None),
    "issuer for servers": (lambda: issue(intermediate(IS_CA, x509.ExtendedKeyUsage([Usage.SERVER_AUTH]))), None),
    "forbidden common name": (lambda: issue(intermediate(IS_CA, CONSTRAINT), name="CN=a.other"), None),
    "permitted common name": (lambda: issue(intermediate(IS_CA, CONSTRAINT), name="CN=a.example"), None),
    "constrained one-word name": (lambda: issue(intermediate(IS_CA, CONSTRAINT), name="CN=admin"), None),
    "constrained personal name": (lambda: issue(intermediate(IS_CA, CONSTRAINT), name="CN=An App"), "An App"),
    "valid beyond 2049": (lambda: issue(ROOT, days=(-1, 20_000)), "app"),
    "address": (lambda: issue(ROOT, raw_names(b"\x87\4\x7f\0\0\1")), "app"),
    "required policy": (lambda: issue(require_policy(POLICY), POLICY), None),
    "missing policy": (lambda: issue(require_policy(POLICY)), None),
    "wrong policy": (lambda: issue(require_policy(POLICY), OTHER_POLICY), None),
    "policy required further down": (lambda: issue(require_policy(after=2)), "app"),
    "Latin-1 alternative name": (lambda: issue(ROOT, raw_names(b"\x82\4b\xfcro")), None),
    "UTF-8 alternative name": (lambda: issue(ROOT, raw_names(b"\x82\5b\xc3\xbcro")), "büro app"),
    "zero byte in a name": (lambda: issue(ROOT, names("a\0b")), "a\0b app"),
    "malformed address": (lambda: issue(ROOT, raw_names(b"\x87\3abc")), None),
    "none": (lambda: None, None),
    "self-signed": (lambda: issue(None), None),
    "foreign root": (lambda: issue(FOREIGN_ROOT), None),
    "forged issuer": (lambda: issue(ROOT._replace(key=FOREIGN_ROOT.key)), None),
    "expired": (lambda: issue(ROOT, days=(-2, -1)), None),
    "not yet valid": (lambda: issue(ROOT, days=(1, 2)), None),
    "expired root": (lambda: issue(EXPIRED_ROOT), None),
    "expired intermediate": (lambda: issue(intermediate(IS_CA, days=(-2, -1))), None),
    "missing intermediate": (lambda: without_chain(issue(intermediate(IS_CA))), None),
    "trusted intermediate without its root": (lambda: issue(ROOTLESS_CA), "app"),
    "issuer is no CA": (lambda: issue(intermediate()), None),
    "issuer may not sign": (lambda: issue(intermediate(IS_CA, key_usage(0))), None),
    "path too long": (lambda: issue(intermediate(IS_CA, issuer=intermediate(x509.BasicConstraints(True, 0)))), None),
    "forbidden name": (lambda: issue(intermediate(IS_CA, CONSTRAINT), names("other")), None),
    "for servers": (lambda: issue(ROOT, x509.ExtendedKeyUsage([Usage.SERVER_AUTH])), None),
    "for any usage": (lambda: issue(ROOT, x509.ExtendedKeyUsage([Usage.ANY_EXTENDED_KEY_USAGE])), None),
    "key only enciphers": (lambda: issue(ROOT, key_usage(2)), None),
    "key only agrees": (lambda: issue(ROOT, key_usage(4)), "app"),
    "unknown critical extension": (
        lambda: issue(ROOT, x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\5\0")),
        None,
    ),
    "critical OCSP extension": (lambda: issue(ROOT, x509.OCSPNoCheck()), "app"),
    "wildcard over an excluded name": (
        lambda: issue(intermediate(IS_CA, x509.NameConstraints(None, names("a.example"))), names("*.example")),
        "*.example app",
    ),
    "issuer is a trusted certificate that is no CA": (lambda: issue(PINNED_NON_CA), None),
}
"""Each certificate, and the names that a handler of the nghttp2 engine sees; None if the client is rejected."""

GRPCIO_DIFFERS = {
    "renewed root": None,  # it tries only the first of two CAs with one name
    "zero byte in a name": "a app",
    "issuer is a trusted certificate that is no CA": "app",
    "Latin-1 alternative name": "büro app",
    "UTF-8 alternative name": "bÃ¼ro app",
    **dict.fromkeys(("SHA-1", "SHA-1 intermediate", "required policy"), "app"),
    **dict.fromkeys(("P-521", "Ed25519", "SHA-3", "PSS with a long salt", "Ed448 issuer", "Brainpool issuer")),
    **dict.fromkeys(("key only agrees", "critical OCSP extension", "wildcard over an excluded name")),
}
"""Where BoringSSL decides differently than OpenSSL."""


class NameEcho(grpc.GenericRpcHandler):
    def service(self, details):
        async def list_names(_, context):
            found = context.auth_context()
            return b" ".join(
                name for key in ("peer_dns", "peer_uri", "x509_common_name") for name in found.get(key, ())
            )

        return grpc.stream_unary_rpc_method_handler(list_names)


@pytest.fixture
async def port(engine, tmp_path):
    (tmp_path / "ca.crt").write_bytes(b"".join("# Büro\n".encode() + each.pem for each in TRUSTED))
    files = CertificateFiles(str(tmp_path / "ca.crt"), *issue(ROOT, names("node")).save(tmp_path / "node.crt"))
    listener = create_client_listener(engine, config(), client_options(config()))
    port = listener.bind("127.0.0.1:0", ReloadingCredentials(files))
    listener.add_handlers(NameEcho())
    await listener.start()
    yield port
    await listener.stop(None)


def create_context(files, version, protocols=("h2",)):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=ROOT.pem.decode())
    context.set_ciphers("DEFAULT:@SECLEVEL=0")  # only the server judges
    context.maximum_version = version
    context.set_alpn_protocols(protocols)
    if files:
        context.load_cert_chain(*files)
    return context


async def read_own_names(port, files, version=ssl.TLSVersion.TLSv1_3, protocols=("h2",)):
    context = create_context(files, version, protocols)
    with contextlib.suppress(ssl.SSLError, ConnectionError):
        client = RawClient(*await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname="node"))
        try:
            client.send(MAGIC + frame(SETTINGS) + call(1, "Get", b""))
            return client.bodies[1][5:].decode() if await client.read_outcome(1) == "OK" else None
        finally:
            client.writer.transport.abort()
    return None


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=lambda each: each.name)
async def test_the_verdict_on_each_certificate(engine, port, tmp_path, version):
    found = {}
    for case, (create, _) in CERTIFICATES.items():
        issued = create()
        found[case] = await read_own_names(port, issued and issued.save(tmp_path / "client.crt"), version)
    expected = {case: seen for case, (_, seen) in CERTIFICATES.items()} | (GRPCIO_DIFFERS if engine == "grpcio" else {})
    if engine == "grpcio" and version is ssl.TLSVersion.TLSv1_2:
        expected["P-521"] = "app"
    assert found == expected


@pytest.mark.parametrize(("protocols", "expected"), [((), None), (("http/1.1",), None), (("grpc-exp", "h2"), "app")])
async def test_a_client_must_offer_http2(port, tmp_path, protocols, expected):
    assert await read_own_names(port, issue(ROOT).save(tmp_path / "client.crt"), protocols=protocols) == expected


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1:DeprecationWarning")
async def test_below_tls_1_3_a_client_needs_version_1_2_with_ecdhe_and_an_aead_cipher(port, engine, tmp_path):
    files, accepted = issue(ROOT).save(tmp_path / "client.crt"), set()

    def offer_remaining_ciphers(version):
        context = create_context(files, version)
        context.minimum_version = version
        context.set_ciphers(":".join(["ALL:eNULL:@SECLEVEL=0", *(f"!{cipher}" for _, cipher in accepted)]))
        plain = socket.create_connection(("127.0.0.1", port), DEADLINE)
        with context.wrap_socket(plain, server_hostname="node") as secured:
            accepted.add((secured.version(), secured.cipher()[0]))

    for version in ssl.TLSVersion.TLSv1, ssl.TLSVersion.TLSv1_1, ssl.TLSVersion.TLSv1_2:
        with contextlib.suppress(ssl.SSLError, ConnectionError):
            while True:
                await asyncio.to_thread(offer_remaining_ciphers, version)
    ciphers = ["AES128-GCM-SHA256", "AES256-GCM-SHA384", *["CHACHA20-POLY1305"] * (engine == "nghttp2")]
    assert accepted == {("TLSv1.2", f"ECDHE-ECDSA-{each}") for each in ciphers}


@pytest.mark.parametrize("engine", ["nghttp2"], indirect=True)
@pytest.mark.parametrize(
    ("name", "days_later", "expected"),
    [("CN=An App", 0, [True, True]), ("CN=An App", 2, [True, False]), ("CN=admin", 0, [False, False])],
    ids=["valid", "expired since", "rejected before"],
)
async def test_a_resumed_session_needs_a_valid_chain(port, tmp_path, monkeypatch, name, days_later, expected):
    issued = issue(intermediate(IS_CA, CONSTRAINT, days=(-1, 1)), name=name)
    context = create_context(issued.save(tmp_path / "client.crt"), ssl.TLSVersion.TLSv1_2)
    monkeypatch.setattr(tls_sessions, "datetime", Mock(now=lambda zone: datetime.now(zone) + timedelta(days_later)))

    def connect(session=None):
        plain = socket.create_connection(("127.0.0.1", port), DEADLINE)
        return context.wrap_socket(plain, server_hostname="node", session=session)

    def connect_twice():
        with connect() as first, connect(first.session) as second:
            assert second.session_reused
            return [bool(each.recv(1)) for each in (first, second)]  # an accepted client gets the node's settings

    assert await asyncio.to_thread(connect_twice) == expected
