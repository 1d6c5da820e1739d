"""The cluster key: a shared secret from which every node derives the same CA, and issues its own certificate.

Anyone with the secret can act as any node or client. A key file has one key per line. The first key issues certificates
and all keys are trusted, so that keys can be rotated without a failed call.
"""

import base64
import binascii
import datetime
import hashlib
import secrets
from collections.abc import Sequence

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from gossip_grpc.process.security.access import TOKEN_BYTES, TOKEN_PREFIX

NAME = "gossip-grpc"
"""The DNS name in every node certificate. That of node n1 also has n1.gossip-grpc."""

KEY_ID_LENGTH = 8

SECRET_BYTES = 32
PREFIX = "gossip-key-1:"
"""The prefix of every key, which prevents mistaking another file for one, and lets secret scanners find it."""

CERTIFICATE_BACKDATING = datetime.timedelta(days=1)
CERTIFICATE_LIFETIME = datetime.timedelta(days=7)
"""Certificates are valid from a day before they are issued until a week after, which tolerates a day of clock skew."""

_CURVE_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""The order of the curve P-256 (FIPS 186-4, D.1.2.3). Private keys are positive and below it."""

_FOREVER = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC), datetime.datetime(2120, 1, 1, tzinfo=datetime.UTC)


def new_key() -> str:
    """Generate a key, as one line of a key file."""
    return PREFIX + base64.urlsafe_b64encode(secrets.token_bytes(SECRET_BYTES)).decode().rstrip("=")


def parse_keys(text: str) -> list[bytes]:
    """Return the secrets in a key file. Blank lines and lines that start with # are ignored.

    Raises:
        ValueError: a line is not a key, or there is no key. The message does not quote the line.
    """
    found = []
    for number, line in enumerate(text.splitlines(), 1):
        key = line.strip()
        if not key or key.startswith("#"):
            continue
        try:
            secret = base64.b64decode(key.removeprefix(PREFIX) + "=", altchars=b"-_", validate=True)
        except binascii.Error, ValueError:
            secret = b""
        if not key.startswith(PREFIX) or len(secret) != SECRET_BYTES:
            raise ValueError(f"line {number} is not a valid cluster key")
        found.append(secret)
    if not found:
        raise ValueError("contains no cluster key")
    return found


class Authority:
    """The certificate authority derived from one secret. Every holder of the secret derives the same key and name."""

    def __init__(self, secret: bytes) -> None:
        # Derive 16 bytes more than the order has, so that the modulo bias is negligible (FIPS 186-5, A.2.1).
        stream = HKDF(algorithm=hashes.SHA256(), length=48, salt=None, info=b"gossip-grpc authority").derive(secret)
        self._key = ec.derive_private_key(int.from_bytes(stream) % (_CURVE_ORDER - 1) + 1, ec.SECP256R1())
        raw = HKDF(algorithm=hashes.SHA256(), length=TOKEN_BYTES, salt=None, info=b"gossip-grpc token").derive(secret)
        self.token = TOKEN_PREFIX + base64.urlsafe_b64encode(raw).decode().rstrip("=")
        """Proves that a client has the secret, and not just a certificate or an ordinary token."""
        public = self._key.public_key()
        encoded = public.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        mark = hashlib.sha256(encoded).digest()
        self.key_id = mark.hex()[:KEY_ID_LENGTH]
        """Identifies the key to operators. It is derived from the public key, so it is not secret."""
        # TLS looks up CAs by name, so each key needs a distinct name.
        self._name = _common_name(f"{NAME} {mark.hex()[:16]}")
        begin, end = _FOREVER
        self._certificate = (
            _certificate_builder(self._name, self._name, public, self._key)
            # Version 0.1 used the first half of the hash, for a certificate without a key usage.
            .serial_number(int.from_bytes(mark[16:]) | 1)
            .not_valid_before(begin)
            .not_valid_after(end)
            .sign(self._key, hashes.SHA256())
        )

    @property
    def pem(self) -> bytes:
        pem: bytes = self._certificate.public_bytes(serialization.Encoding.PEM)
        return pem

    def issue_certificate(
        self,
        common_name: str,
        names: Sequence[str],
        now: datetime.datetime,
        valid: datetime.timedelta = CERTIFICATE_LIFETIME,
    ) -> tuple[bytes, bytes]:
        """Generate a key pair and a certificate for it. Return the certificate and the private key, as PEM.

        Args:
            common_name: the subject's readable name.
            names: the DNS names; none for a client certificate.
            valid: the certificate's lifetime.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if names else [])]
        builder = (
            _certificate_builder(_common_name(common_name[:64]), self._name, key.public_key(), self._key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - CERTIFICATE_BACKDATING)
            .not_valid_after(now + valid)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        )
        if names:
            alternatives = x509.SubjectAlternativeName([x509.DNSName(name) for name in names])
            builder = builder.add_extension(alternatives, critical=False)
        certificate = builder.sign(self._key, hashes.SHA256())
        private = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return certificate.public_bytes(serialization.Encoding.PEM), private


def read_key_id(certificate: bytes) -> str:
    """Return the id of the key that has issued a PEM certificate."""
    issuer = x509.load_pem_x509_certificate(certificate).issuer.rfc4514_string()
    return issuer.rpartition(" ")[2][:KEY_ID_LENGTH]


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, public: ec.EllipticCurvePublicKey, issuing: ec.EllipticCurvePrivateKey
) -> x509.CertificateBuilder:
    """Start a certificate with the extensions that all share. Only the CA's own certificate may sign others.

    Strict clients such as Python reject a CA without a key usage (RFC 5280, 4.2.1.3 and 4.2.1.9).
    """
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuing.public_key())
    issues = public == issuing.public_key()
    usage = x509.KeyUsage(
        digital_signature=not issues,
        key_cert_sign=issues,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .add_extension(x509.BasicConstraints(ca=issues, path_length=0 if issues else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(identifier, critical=False)
    )
