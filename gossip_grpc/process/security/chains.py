"""Finds out until when a chain leads to a trusted CA. This module does no IO.

TLS libraries answer that only during a handshake, and `cryptography.x509.verification` rejects chains that they accept,
such as those with an Ed25519 CA. So this module follows the signatures, and leaves all other rules to the handshake.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from math import inf
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from gossip_grpc.process.security.client_certificates import (
    UNREADABLE,
    list_alternative_names,
    list_common_names,
    read_extensions,
)

MAX_CHAIN_LENGTH = 16

_CLIENT_KINDS = frozenset({"DNSName", "UniformResourceIdentifier"})


@lru_cache(maxsize=10_000)
def find_trust_end(authorities: bytes, leaf: bytes, *issuers: bytes) -> float:
    """Like `find_chain_end`, for a caller's certificates in PEM."""
    if not (found := _parse_certificates(leaf)):
        return -inf
    sent = _parse_certificates(b"\n".join(issuers))[:MAX_CHAIN_LENGTH]
    return find_chain_end(found[0], sent, _parse_authorities(authorities))


def find_chain_end(
    leaf: x509.Certificate, intermediates: Sequence[x509.Certificate], trusted: Sequence[x509.Certificate]
) -> float:
    """Return the Unix time at which a chain expires; minus infinity if no trusted certificate vouches for it."""
    sent = [each for each in intermediates if _is_ca(each)]
    # A trusted certificate that says CA:FALSE is pinned: it admits only its owner.
    anchors = [each for each in trusted if _is_ca(each) is not False]
    best, ends, pending = -inf, {leaf: leaf.not_valid_after_utc.timestamp()}, [leaf]
    while pending:
        issued = pending.pop()
        if issued in trusted:
            best = max(best, ends[issued])
            continue
        for issuer in list_signers(issued, [*anchors, *sent]):
            end = min(ends[issued], issuer.not_valid_after_utc.timestamp())
            if issuer in anchors:
                best = max(best, end)
            elif end > max(best, ends.get(issuer, -inf)):
                ends[issuer] = end
                pending.append(issuer)
    return best


def list_signers(issued: x509.Certificate, candidates: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return the candidates whose key has signed a certificate.

    TLS libraries differ in which spellings of a name they take as equal, so any candidate may be the signer. But each
    wrong key takes milliseconds, so those with the issuer's exact name go first.
    """
    named = []
    for each in candidates:
        with suppress(*UNREADABLE):
            named += [each] * (each.subject == issued.issuer)
    return [each for each in named if _has_signed(each, issued)] or [
        each for each in candidates if _has_signed(each, issued)
    ]


@lru_cache(maxsize=10_000)
def list_permitted_kinds(authorities: bytes, leaf: bytes, *issuers: bytes) -> frozenset[str] | None:
    """Return the kinds of names for which all constrained CAs of a caller have a permitted subtree; None without one.

    TLS libraries check only those kinds. So a CA that is limited to `team.example` could issue any URI. A CA that only
    excludes DNS names or URIs permits both kinds, but no common name, which could spell an excluded name.
    """
    sent = _parse_certificates(b"\n".join(issuers))[:MAX_CHAIN_LENGTH]
    chain = [*_parse_certificates(leaf), *sent]
    kinds = [
        permitted
        for each in (*sent, *_parse_authorities(authorities))
        if (permitted := _read_permitted_kinds(each)) and any(_has_signed(each, one) for one in chain)
    ]
    return frozenset.intersection(*kinds) if kinds else None


def _read_permitted_kinds(certificate: x509.Certificate) -> frozenset[str]:
    with suppress(*UNREADABLE):
        constraints = read_extensions(certificate)[x509.NameConstraints]
        if constraints.permitted_subtrees:
            return frozenset(type(each).__name__ for each in constraints.permitted_subtrees)
        if any(type(each).__name__ in _CLIENT_KINDS for each in constraints.excluded_subtrees or ()):
            return _CLIENT_KINDS
    return frozenset()


def list_issuer_names(authorities: bytes) -> list[str]:
    """Return the names by which an access file knows the trusted certificates that can issue others."""
    names = []
    for each in _parse_authorities(authorities):
        with suppress(*UNREADABLE):
            dns_names, uris = list_alternative_names(each)
            names += ([*dns_names, *uris] or list_common_names(each)) if _is_ca(each) is not False else []
    return names


def _parse_certificates(pem: bytes) -> list[x509.Certificate]:
    try:
        return list(x509.load_pem_x509_certificates(pem))
    except (ValueError, x509.InvalidVersion):
        return []


_parse_authorities = lru_cache(maxsize=4)(_parse_certificates)


def _is_ca(certificate: x509.Certificate) -> bool | None:
    """Return None if the certificate has no readable basic constraints."""
    with suppress(*UNREADABLE):
        return bool(read_extensions(certificate)[x509.BasicConstraints].ca)
    return None


@lru_cache(maxsize=10_000)  # outlasts a change of the CAs, after which all open streams are checked again
def _has_signed(issuer: x509.Certificate, issued: x509.Certificate) -> bool:
    """Like `verify_directly_issued_by`, which demands identical names and rejects SHA-1, unlike grpcio."""
    try:
        key: Any = issuer.public_key()
        parameters, digest = issued.signature_algorithm_parameters, issued.signature_hash_algorithm
        is_rsa, is_ec = isinstance(key, rsa.RSAPublicKey), isinstance(key, ec.EllipticCurvePublicKey)
        scheme = (parameters, digest) if is_rsa else (parameters,) if is_ec else ()
        key.verify(issued.signature, issued.tbs_certificate_bytes, *scheme)
    except (InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError, AttributeError):  # or another type of key
        return False
    return not isinstance(digest, hashes.MD5)
