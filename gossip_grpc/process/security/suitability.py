"""Finds the flaws of a well-formed certificate that make handshakes fail, because gRPC loads it without an error."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from math import inf

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, PublicKeyAlgorithmOID

from gossip_grpc.process.security.chains import find_chain_end, list_constraints, list_signers, permits_name
from gossip_grpc.process.security.client_certificates import UNREADABLE, read_extensions
from gossip_grpc.process.security.sources import Credentials


def list_flaws(credentials: Credentials, peer_names: Sequence[str]) -> Iterator[str]:
    """Yield each flaw as a phrase that follows "the certificate".

    Args:
        peer_names: the names that peers expect, who also trust this node's CAs. Empty for the client port, because
            the names and CAs that clients expect are unknown.
    """
    leaf, *intermediates = x509.load_pem_x509_certificates(credentials.certificate)
    if not has_supported_key(leaf):
        yield "has a type of key that gRPC cannot use (use RSA, P-256 or P-384)"
    if leaf.not_valid_after_utc < (now := datetime.now(UTC)):
        yield "has expired"
    if leaf.not_valid_before_utc > now:
        yield "is not valid yet"
    authorities = x509.load_pem_x509_certificates(credentials.authorities) if credentials.authorities else []
    with suppress(*UNREADABLE):
        if peer_names and not _is_trusted(leaf, intermediates, authorities):
            yield "is from no CA in peer_tls_ca, or lacks an intermediate certificate"
        elif _needs_invalid_issuer(leaf, intermediates, authorities, is_for_peers=bool(peer_names)):
            yield "has an intermediate certificate or a CA that is outside its validity"
    yield from _list_extension_flaws(leaf, peer_names)
    if peer_names:
        chain = (each.public_bytes(Encoding.PEM) for each in (leaf, *intermediates))
        limits = list_constraints(credentials.authorities, *chain)
        for name in peer_names:
            if not all(permits_name(each, name) for each in limits):
                yield f"is from a CA whose name constraints do not permit {name}"


def _needs_invalid_issuer(
    leaf: x509.Certificate,
    intermediates: Sequence[x509.Certificate],
    authorities: Sequence[x509.Certificate],
    *,
    is_for_peers: bool,
) -> bool:
    if is_for_peers:
        return not _is_trusted(leaf, _select_valid(intermediates), _select_valid(authorities))
    # Clients have their own roots, so they may not need the rest of the chain.
    issuers = [each for each in list_signers(leaf, intermediates) if each.issuer != each.subject]
    return any(needed and not _select_valid(needed) for needed in (issuers, authorities))


def _select_valid(certificates: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    return [each for each in certificates if each.not_valid_before_utc <= datetime.now(UTC) <= each.not_valid_after_utc]


def _list_extension_flaws(leaf: x509.Certificate, peer_names: Sequence[str]) -> Iterator[str]:
    try:
        extensions = read_extensions(leaf)
    except UNREADABLE:
        return  # gRPC's parser is more lenient
    if x509.KeyUsage in extensions and not extensions[x509.KeyUsage].digital_signature:
        yield "is not allowed for digital signatures (key usage)"
    purposes = extensions.get(x509.ExtendedKeyUsage)
    if purposes is not None and ExtendedKeyUsageOID.SERVER_AUTH not in purposes:
        yield "is not allowed for server authentication (extended key usage)"
    if peer_names and purposes is not None and ExtendedKeyUsageOID.CLIENT_AUTH not in purposes:
        yield "is not allowed for client authentication (extended key usage)"
    names = [name.value for name in extensions.get(x509.SubjectAlternativeName, ())]
    yield from (f"lacks the name {name}" for name in peer_names if name not in names)


def has_supported_key(certificate: x509.Certificate) -> bool:
    """Whether gRPC can use a certificate's key with every version of TLS."""
    key = certificate.public_key()
    if isinstance(key, rsa.RSAPublicKey):
        return certificate.public_key_algorithm_oid != PublicKeyAlgorithmOID.RSASSA_PSS
    return isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)


def _is_trusted(
    leaf: x509.Certificate, intermediates: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]
) -> bool:
    return find_chain_end(leaf, intermediates, authorities) > -inf
