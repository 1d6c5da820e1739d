"""Applies the rules of grpcio's BoringSSL to a chain that OpenSSL has verified, so that both engines agree on a client.

The rules cover algorithms, key usage and required policies. These differences between the engines remain:

- A name in a client's certificate contains a zero byte: grpcio truncates the name, and nghttp2 keeps the whole name.
- A client's certificate is signed by one in the CA file that is not a CA: nghttp2 rejects the handshake. grpcio rejects
  its calls if the signer says CA:FALSE, but accepts them if the signer has no basic constraints.
- A chain from a trusted CA has malformed policies, a wrong version, an unusual form of key, or a rare critical
  extension such as CRL distribution points: grpcio rejects it, and nghttp2 may accept it.
- A CA's name constraints meet an IP address, a wildcard or a final dot: grpcio may reject the client, and nghttp2 may
  accept the client.
- A CA's name constraints forbid the dotted common name of a certificate with only other kinds of names, or a Netscape
  certificate type excludes clients: grpcio accepts it, and nghttp2 rejects it.
- A handshake needs X448 or a finite-field group, or in TLS 1.2 ChaCha20, a signature with SHA-224, or ECDSA with SHA-1:
  grpcio rejects it, and nghttp2 accepts it.

This module reads the few fields itself (RFC 5280, section 4.1), because `cryptography` and `ssl.getpeercert` fail on
some certificates that both TLS libraries accept. Malformed input raises ValueError. This module does no IO.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime

_hex = bytes.fromhex  # object identifiers are compared in their encoded form

_RSA, _RSA_PSS, _ED25519 = _hex("2a864886f70d010101"), _hex("2a864886f70d01010a"), _hex("2b6570")
_EC, _P256 = _hex("2a8648ce3d0201"), _hex("2a8648ce3d030107")
_P224, _P384, _P521 = _hex("2b81040021"), _hex("2b81040022"), _hex("2b81040023")
_COMMON_NAME, _KEY_USAGE, _BASIC_CONSTRAINTS = _hex("550403"), _hex("551d0f"), _hex("551d13")
_ALTERNATIVE_NAMES, _NAME_CONSTRAINTS = _hex("551d11"), _hex("551d1e")
_POLICIES, _ANY_POLICY, _POLICY_MAPPINGS = _hex("551d20"), _hex("551d2000"), _hex("551d21")
_POLICY_CONSTRAINTS, _INHIBIT_ANY_POLICY = _hex("551d24"), _hex("551d36")

_SIGNATURES = {
    *(_hex(f"2a864886f70d0101{digest}") for digest in ("05", "0e", "0b", "0c", "0d")),
    *(_hex(f"2a8648ce3d04{digest}") for digest in ("01", "0301", "0302", "0303", "0304")),
    _ED25519,
}
"""RSA and ECDSA, each with SHA-1, SHA-224, SHA-256, SHA-384 and SHA-512; and Ed25519."""

_PSS_SALT_BYTES = {_hex("608648016503040201"): 32, _hex("608648016503040202"): 48, _hex("608648016503040203"): 64}
"""The only salt length that is allowed with SHA-256, SHA-384 and SHA-512."""

_VERSION_TAG, _EXTENSIONS_TAG, _UTC_TIME_TAG = 0xA0, 0xA3, 0x17
_BOOLEAN_TAG, _SEQUENCE_TAG = 0x01, 0x30
_DNS_TAG, _URI_TAG, _ADDRESS_TAG = 0x82, 0x86, 0x87
_REQUIRE_POLICY_TAG, _INHIBIT_MAPPING_TAG = 0x80, 0x81
_TEXT_ENCODINGS = {0x0C: "utf-8", 0x1C: "utf-32-be", 0x1E: "utf-16-be"}
_LONG_LENGTH_BIT = _DIGITAL_SIGNATURE_BIT = 0x80
_HOST_NAME = re.compile(rb"(\*\.)?[\w:][\w:-]*(\.[\w:][\w:-]*)*\.?")


class Certificate:
    """The fields of one certificate in DER.

    Attributes:
        key_type: the object identifier of the key's curve, or else of its algorithm.
        common_names: in UTF-8, as are `dns_names` and `uris`.
        body: the bytes that `signature` covers.
        public_key: in DER, as are `issuer` and `subject`.
        is_ca: None if it has no basic constraints.
    """

    def __init__(self, encoded: bytes) -> None:
        body, self._signature, bits = _list_values(_unwrap(encoded))
        fields = _split(body)
        _, _, issuer, self._validity, subject, key, *_ = (value for tag, value in fields if tag != _VERSION_TAG)
        self.issuer, self.subject = issuer, subject
        self.is_self_issued = issuer == subject
        algorithm, _ = _list_values(key)
        kind, *parameters = _list_values(algorithm)
        self.key_type = b"".join(parameters) if kind == _EC else kind
        extensions = map(_list_values, _list_values(_unwrap(dict(fields).get(_EXTENSIONS_TAG, b""))))
        self.extensions = {name: value for name, *_, value in extensions}
        attributes = [_split(each) for part in _list_values(subject) for each in _list_values(part)]
        self.common_names = [_to_utf8(*text) for (_, name), text in attributes if name == _COMMON_NAME]
        names = self.split_extension(_ALTERNATIVE_NAMES)
        self.dns_names = [_to_utf8(tag, name) for tag, name in names if tag == _DNS_TAG]
        self.uris = [_to_utf8(tag, name) for tag, name in names if tag == _URI_TAG]
        self.addresses = [name for tag, name in names if tag == _ADDRESS_TAG]
        self.body, self.signature, self.public_key = _wrap_sequence(body), bits[1:], _wrap_sequence(key)
        is_ca = any(dict(self.split_extension(_BASIC_CONSTRAINTS)).get(_BOOLEAN_TAG, b""))
        self.is_ca = is_ca if _BASIC_CONSTRAINTS in self.extensions else None

    def split_extension(self, name: bytes) -> list[tuple[int, bytes]]:
        return _split(_unwrap(self.extensions.get(name, b"")))

    def read_expiry(self) -> datetime:
        _, (tag, text) = _split(self._validity)
        if tag == _UTC_TIME_TAG:
            text = (b"20" if text < b"50" else b"19") + text
        return datetime.strptime(text.decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC)

    def has_supported_signature(self) -> bool:
        algorithm, *rest = _list_values(self._signature)
        if algorithm != _RSA_PSS:
            return algorithm in _SIGNATURES
        digest, mask, salt, *_ = map(_unwrap, _list_values(b"".join(rest)))
        _, mask_digest = _list_values(mask)
        return {_PSS_SALT_BYTES.get(_unwrap(each)) for each in (digest, mask_digest)} == {int.from_bytes(salt)}

    def has_signing_key(self) -> bool:
        usage = self.extensions.get(_KEY_USAGE)
        return usage is None or bool(int.from_bytes(_unwrap(usage)[1:2]) & _DIGITAL_SIGNATURE_BIT)


def is_accepted_by_grpcio(chain: Sequence[Certificate], *, is_tls12: bool) -> bool:
    """Check a chain from the client's certificate to the trusted one, whose own signature does not matter."""
    leaf, *issuers = chain
    has_host_as_common_name = _ALTERNATIVE_NAMES not in leaf.extensions and any(
        map(_HOST_NAME.fullmatch, leaf.common_names)
    )
    return (
        (leaf.key_type in (_RSA, _P256, _P384) or (leaf.key_type == _P521 and is_tls12))
        and leaf.has_signing_key()
        and all(len(address) in (4, 16) for address in leaf.addresses)
        and all(each.key_type in (_RSA, _P224, _P256, _P384, _P521, _ED25519) for each in issuers)
        and all(each.has_supported_signature() for each in chain[:-1])
        and _meets_policy_constraints(chain[-2::-1])
        # A common name identifies a client in the access file, and could evade the constraints of its CA.
        and not (has_host_as_common_name and any(_NAME_CONSTRAINTS in each.extensions for each in issuers))
    )


def _meets_policy_constraints(path: Sequence[Certificate]) -> bool:
    """Follow section 6.1 from below the trusted certificate to the client's. Python cannot have OpenSSL do this."""
    valid = {_ANY_POLICY}
    until_required = until_no_mapping = until_no_wildcard = len(path) + 1  # in certificates
    for certificate in path:
        is_issuer = certificate is not path[-1]
        counts = not (is_issuer and certificate.is_self_issued)
        policies = {_unwrap(each) for _, each in certificate.split_extension(_POLICIES)}
        inherited = valid if _ANY_POLICY in policies and (until_no_wildcard > 0 or not counts) else set()
        valid = inherited | ((policies if _ANY_POLICY in valid else policies & valid) - {_ANY_POLICY})
        mappings = [_list_values(each) for _, each in certificate.split_extension(_POLICY_MAPPINGS) if is_issuer]
        mapped = {new for old, new in mappings if until_no_mapping > 0 and valid & {old, _ANY_POLICY}}
        valid = (valid - {old for old, _ in mappings}) | mapped
        limits = dict(certificate.split_extension(_POLICY_CONSTRAINTS))
        wildcard_limit = _unwrap(certificate.extensions.get(_INHIBIT_ANY_POLICY, b""))
        until_required = _apply_limit(until_required - counts, limits.get(_REQUIRE_POLICY_TAG))
        until_no_mapping = _apply_limit(until_no_mapping - counts, limits.get(_INHIBIT_MAPPING_TAG))
        until_no_wildcard = _apply_limit(until_no_wildcard - counts, wildcard_limit)
    return until_required > 0 or bool(valid)


def _apply_limit(count: int, limit: bytes | None) -> int:
    return min(count, int.from_bytes(limit)) if limit else count


def _split(encoded: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and the value of each of several consecutive elements."""
    elements, end = [], 0
    while end < len(encoded):
        tag, first = encoded[end : end + 2]
        start = end + 2 + max(first - _LONG_LENGTH_BIT, 0)
        end = start + (int.from_bytes(encoded[end + 2 : start]) if first & _LONG_LENGTH_BIT else first)
        if first == _LONG_LENGTH_BIT or end > len(encoded):
            raise ValueError("the certificate is not in DER")
        elements.append((tag, encoded[start:end]))
    return elements


def _list_values(encoded: bytes) -> list[bytes]:
    return [value for _, value in _split(encoded)]


def _unwrap(encoded: bytes) -> bytes:
    """Return the value of the first element, if there is one."""
    return encoded and _list_values(encoded)[0]


def _wrap_sequence(value: bytes) -> bytes:
    length = len(value).to_bytes((len(value).bit_length() + 7) // 8)
    is_long = len(value) >= _LONG_LENGTH_BIT
    return bytes([_SEQUENCE_TAG, *[_LONG_LENGTH_BIT + len(length)] * is_long]) + length + value


def _to_utf8(tag: int, text: bytes) -> bytes:
    return text.decode(_TEXT_ENCODINGS.get(tag, "latin-1")).encode()
