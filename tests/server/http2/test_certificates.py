"""Both engines accept the same client certificates, and find the same names in them."""

import asyncio
import contextlib
import ssl
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

from gossip_grpc.security import CertificateFiles, ReloadingCredentials
from gossip_grpc.server.transport.engines import create_client_listener
from gossip_grpc.server.transport.listeners import client_options
from tests.server.http2.frames import MAGIC, SETTINGS, RawClient, call, frame
from tests.support.nodes import config

PEM = serialization.Encoding.PEM
IS_CA = x509.BasicConstraints(ca=True, path_length=None)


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


def issue(issuer, *extensions, name="CN=app", key=None, days=(-1, 30)):
    key, subject = key or ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(name)
    validity = [datetime.now(UTC) + timedelta(days=each) for each in days]
    signer = issuer.certificate.subject if issuer else subject
    builder = x509.CertificateBuilder(signer, subject, key.public_key(), x509.random_serial_number(), *validity)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    certificate = builder.sign(issuer.key if issuer else key, hashes.SHA256())
    return Issued(certificate, key, certificate.public_bytes(PEM) + issuer.chain if issuer else b"")


def intermediate(*extensions, issuer=None, **options):
    return issue(issuer or ROOT, *extensions, name=f"CN=ca {x509.random_serial_number()}", **options)


def names(*texts):
    return x509.SubjectAlternativeName(
        [(x509.UniformResourceIdentifier if ":" in text else x509.DNSName)(text) for text in texts]
    )


def key_usage(index):
    return x509.KeyUsage(*(each == index for each in range(9)))


def without_chain(issued):
    return issued._replace(chain=b"")


ROOT, SECOND_ROOT, FOREIGN_ROOT = (issue(None, IS_CA, name=f"CN=root {number}") for number in range(3))
EXPIRED_ROOT = issue(None, IS_CA, name="CN=expired root", days=(-2, -1))
ROOTLESS_CA, PINNED = intermediate(IS_CA, issuer=FOREIGN_ROOT), issue(None, name="CN=pinned")
TRUSTED = ROOT, SECOND_ROOT, EXPIRED_ROOT, ROOTLESS_CA, PINNED
CONSTRAINT = x509.NameConstraints([x509.DNSName("example")], None)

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
    "P-521": (lambda: issue(ROOT, key=ec.generate_private_key(ec.SECP521R1())), None),
    "Ed25519": (lambda: issue(ROOT, key=ed25519.Ed25519PrivateKey.generate()), None),
    "Ed448": (lambda: issue(ROOT, key=ed448.Ed448PrivateKey.generate()), None),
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
    "key only agrees": (lambda: issue(ROOT, key_usage(4)), None),
    "unknown critical extension": (
        lambda: issue(ROOT, x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\5\0")),
        None,
    ),
}
"""Each certificate, and the names that a handler sees; None if the client is rejected."""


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


async def read_own_names(port, files, version=ssl.TLSVersion.TLSv1_3, protocols=("h2",)):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=ROOT.pem.decode())
    context.set_ciphers("DEFAULT:@SECLEVEL=0")  # only the server judges
    context.maximum_version = version
    context.set_alpn_protocols(protocols)
    if files:
        context.load_cert_chain(*files)
    with contextlib.suppress(ssl.SSLError, ConnectionError):
        client = RawClient(*await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname="node"))
        try:
            client.send(MAGIC + frame(SETTINGS) + call(1, "Get", b""))
            return client.bodies[1][5:].decode() if await client.read_outcome(1) == "OK" else None
        finally:
            client.writer.transport.abort()
    return None


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=lambda each: each.name)
async def test_the_verdict_on_each_certificate(port, tmp_path, version):
    found = {}
    for case, (create, _) in CERTIFICATES.items():
        issued = create()
        found[case] = await read_own_names(port, issued and issued.save(tmp_path / "client.crt"), version)
    expected = {case: seen for case, (_, seen) in CERTIFICATES.items()}
    assert found == expected | ({"P-521": "app"} if version is ssl.TLSVersion.TLSv1_2 else {})


@pytest.mark.parametrize(("protocols", "expected"), [((), None), (("http/1.1",), None), (("grpc-exp", "h2"), "app")])
async def test_a_client_must_offer_http2(port, tmp_path, protocols, expected):
    assert await read_own_names(port, issue(ROOT).save(tmp_path / "client.crt"), protocols=protocols) == expected
