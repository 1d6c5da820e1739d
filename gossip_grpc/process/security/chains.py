"""Finds out until when a chain leads to a trusted CA. This module does no IO.

TLS libraries answer that only during a handshake, and `cryptography.x509.verification` rejects chains that they accept,
such as those with an Ed25519 CA. So this module follows the signatures, and leaves the other rules to the handshake,
except for the name constraints on a caller's identity.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from math import inf
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from gossip_grpc.errors import ConfigError
from gossip_grpc.process.security.client_certificates import (
    UNREADABLE,
    list_alternative_names,
    list_common_names,
    read_extensions,
)

MAX_CHAIN_LENGTH = 16

UNTRUSTED = -inf
"""The end of a chain for which no trusted certificate vouches."""

_CLIENT_KINDS = x509.DNSName, x509.UniformResourceIdentifier
_NO_NAME_PERMITTED = x509.NameConstraints([x509.RFC822Name("invalid")], None)  # no caller has a name of this kind
_URI_HOST = re.compile(r"[^:]*://(?:[^/?#]*@)?([^:/?#]*)")


@lru_cache(maxsize=10_000)
def find_trust_end(authorities: bytes, leaf: bytes, *issuers: bytes) -> float:
    """Like `find_chain_end`, for a caller's certificates in PEM."""
    if not (found := _parse_certificates(leaf)):
        return UNTRUSTED
    sent = _parse_certificates(b"\n".join(issuers))[:MAX_CHAIN_LENGTH]
    return find_chain_end(found[0], sent, _parse_authorities(authorities))


def find_chain_end(
    leaf: x509.Certificate, intermediates: Sequence[x509.Certificate], trusted: Sequence[x509.Certificate]
) -> float:
    """Return the Unix time at which a chain expires; `UNTRUSTED` if no trusted certificate vouches for it."""
    sent = [each for each in intermediates if _is_ca(each)]
    # A trusted certificate that says CA:FALSE is pinned: it admits only its owner.
    anchors = [each for each in trusted if _is_ca(each) is not False]
    best, ends, pending = UNTRUSTED, {leaf: leaf.not_valid_after_utc.timestamp()}, [leaf]
    while pending:
        issued = pending.pop()
        if issued in trusted:
            best = max(best, ends[issued])
            continue
        for issuer in list_signers(issued, [*anchors, *sent]):
            end = min(ends[issued], issuer.not_valid_after_utc.timestamp())
            if issuer in anchors:
                best = max(best, end)
            elif end > max(best, ends.get(issuer, UNTRUSTED)):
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
            if each.subject == issued.issuer:
                named.append(each)
    return [each for each in named if _has_signed(each, issued)] or [
        each for each in candidates if _has_signed(each, issued)
    ]


@lru_cache(maxsize=10_000)
def list_constraints(authorities: bytes, leaf: bytes, *issuers: bytes) -> tuple[x509.NameConstraints, ...]:
    """Return the name constraints of a caller's CAs that limit its identity."""
    sent = _parse_certificates(b"\n".join(issuers))[:MAX_CHAIN_LENGTH]
    chain, trusted = [*_parse_certificates(leaf), *sent], _parse_authorities(authorities)
    return tuple(
        constraints
        for each in (*sent, *trusted)
        if (constraints := _read_constraints(each))
        and any(_has_signed(issuer, one) for issuer in _list_family(each, trusted) for one in chain)
    )


def permits_name(constraints: x509.NameConstraints, name: str) -> bool:
    """Whether a CA may issue a DNS name, or a URI, which has a colon.

    TLS libraries check a name only against subtrees of its own kind, so a CA that is limited to `team.example` could
    issue any URI. OpenSSL also stops at the first CA that the file lists, and misses the constraints above it.
    """
    kind = x509.UniformResourceIdentifier if ":" in name else x509.DNSName
    host = (name if kind is x509.DNSName else found[1] if (found := _URI_HOST.match(name)) else "").lower()

    def is_within(subtrees: Sequence[x509.GeneralName] | None) -> bool:
        return any(
            not (domain := each.value.lower())
            or (host.endswith(domain) if domain.startswith(".") else host == domain)
            or (kind is x509.DNSName and host.endswith(f".{domain}"))
            for each in subtrees or ()
            if isinstance(each, kind)
        )

    permitted = constraints.permitted_subtrees
    return (not permitted or is_within(permitted)) and not is_within(constraints.excluded_subtrees)


def _list_family(ancestor: x509.Certificate, trusted: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return a CA and its descendants in the CA file, which a caller can omit from its chain."""
    family = [ancestor]
    if ancestor in trusted:
        cas = [each for each in trusted if _is_ca(each) is not False]
        for issuer in family:
            family.extend([each for each in cas if each not in family and _has_signed(issuer, each)])
    return family


def _read_constraints(certificate: x509.Certificate) -> x509.NameConstraints | None:
    try:
        found: x509.NameConstraints | None = read_extensions(certificate).get(x509.NameConstraints)
    except UNREADABLE:
        return _NO_NAME_PERMITTED
    if found is None or found.permitted_subtrees:
        return found
    return found if any(isinstance(each, _CLIENT_KINDS) for each in found.excluded_subtrees or ()) else None


def check_authorities(authorities: bytes, path: str) -> None:
    """Raise ConfigError if a trusted certificate is unreadable, because its limits would be unknown."""
    for number, each in enumerate(x509.load_pem_x509_certificates(authorities) if authorities else (), start=1):
        try:
            read_extensions(each)
            list_common_names(each)
        except UNREADABLE as error:
            raise ConfigError(
                f"{path}: certificate {number} has an unreadable name or extension ({error}), so the node cannot tell "
                "what it may issue. Issue it again, with name constraints such as DNS:team.example or "
                "IP:10.1.0.0/255.255.0.0, or remove it"
            ) from None


def list_issuer_names(authorities: bytes) -> list[str]:
    """Return the names by which an access file knows the trusted certificates that can issue others."""
    names = []
    for each in _parse_authorities(authorities):
        dns_names, uris = list_alternative_names(each)
        names += ([*dns_names, *uris] or list_common_names(each)) if _is_ca(each) is not False else []
    return names


def _parse_certificates(pem: bytes) -> list[x509.Certificate]:
    try:
        return list(x509.load_pem_x509_certificates(pem))
    except ValueError, x509.InvalidVersion:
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
    except InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError, AttributeError:  # or another type of key
        return False
    return not isinstance(digest, hashes.MD5)
