"""Finds out until when a chain that TLS has once accepted leads to a trusted CA. This module does no IO.

It follows signatures instead of names, which TLS libraries compare in different ways. A certificate that it cannot read
or verify vouches for nothing, and it knows every algorithm that the engines accept.
"""

from __future__ import annotations

import base64
import contextlib
import re
from functools import lru_cache
from math import inf

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import load_der_public_key

from gossip_grpc.process.security.client_certificates import Certificate

MAX_CHAIN_LENGTH = 16

_PEM_BLOCK = re.compile(rb"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----(.*?)-----END", re.DOTALL)
_DIGESTS = hashes.SHA256(), hashes.SHA384(), hashes.SHA512(), hashes.SHA224(), hashes.SHA1()  # noqa: S303  TLS allows it


@lru_cache(maxsize=10_000)
def find_trust_end(authorities: bytes, leaf: bytes, *issuers: bytes) -> float:
    """Return the Unix time at which a caller's chain expires; minus infinity if no CA vouches for it. All are PEM."""
    if not (found := _parse_certificates(leaf)):
        return -inf
    trusted = _parse_authorities(authorities)
    sent = [each for each in _parse_certificates(b"\n".join(issuers))[:MAX_CHAIN_LENGTH] if each.is_ca]
    best, ends, pending = -inf, {found[0]: _read_end(found[0])}, found[:1]
    while pending:
        issued = pending.pop()
        key = _find_signing_key(issued, [*trusted, *sent])
        for anchor in trusted:
            end = min(ends[issued], _read_end(anchor))
            # A certificate that says CA:FALSE is pinned: it admits only its owner.
            if end > best and (anchor.body == issued.body or (anchor.is_ca is not False and anchor.public_key == key)):
                best = end
        for issuer in sent:
            end = min(ends[issued], _read_end(issuer))
            if end > max(best, ends.get(issuer, -inf)) and issuer.public_key == key:
                ends[issuer] = end
                pending.append(issuer)
    return best


def list_issuer_names(authorities: bytes) -> list[str]:
    """Return the names by which an access file knows the trusted certificates that can issue others."""
    issuers = [each for each in _parse_authorities(authorities) if each.is_ca is not False]
    names = [name for each in issuers for name in [*each.dns_names, *each.uris] or each.common_names]
    return [name.decode(errors="replace") for name in names]


def _parse_certificates(pem: bytes) -> list[Certificate]:
    found = []
    for block in _PEM_BLOCK.findall(pem):
        with contextlib.suppress(ValueError):
            found.append(Certificate(base64.b64decode(block)))
    return found


_parse_authorities = lru_cache(maxsize=4)(_parse_certificates)


@lru_cache(maxsize=1024)
def _read_end(certificate: Certificate) -> float:
    try:
        return certificate.read_expiry().timestamp()
    except ValueError:  # an unusual form of the time, which the handshake has checked
        return inf


def _find_signing_key(issued: Certificate, candidates: list[Certificate]) -> bytes | None:
    """The named issuer is tried first, because each wrong key takes milliseconds."""
    keys = (each.public_key for each in sorted(candidates, key=lambda each: each.subject != issued.issuer))
    return next((key for key in keys if _has_signed(key, issued.body, issued.signature)), None)


@lru_cache(maxsize=10_000)  # outlasts a change of the CAs, after which all open streams are checked again
def _has_signed(public_key: bytes, body: bytes, signature: bytes) -> bool:
    """Whether a key has made a signature, with any algorithm for such a key."""
    try:
        key = load_der_public_key(public_key)
    except (ValueError, UnsupportedAlgorithm):
        return False
    schemes: list[tuple[object, ...]]
    if isinstance(key, rsa.RSAPublicKey):
        schemes = [(padding.PKCS1v15(), digest) for digest in _DIGESTS]
        schemes += [(padding.PSS(padding.MGF1(digest), digest.digest_size), digest) for digest in _DIGESTS[:3]]
    elif isinstance(key, ec.EllipticCurvePublicKey):
        schemes = [(ec.ECDSA(digest),) for digest in _DIGESTS]
    elif isinstance(key, ed25519.Ed25519PublicKey):
        schemes = [()]
    else:
        return False
    for scheme in schemes:
        with contextlib.suppress(InvalidSignature, UnsupportedAlgorithm, ValueError):
            key.verify(signature, body, *scheme)  # type: ignore[arg-type]  # it fits the key's type
            return True
    return False
