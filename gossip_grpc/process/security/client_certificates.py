"""Reads the names and the role of a certificate. Whether to accept it is up to the TLS library of the engine."""

import re
from collections.abc import Sequence
from typing import Any

from cryptography import x509

UNREADABLE = ValueError, TypeError, KeyError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType
"""What `cryptography` raises for a malformed name or extension, which it parses on first use."""

_HOST_NAME = re.compile(r"(\*\.)?[\w:][\w:-]*(\.[\w:][\w:-]*)*\.?", re.ASCII)


def read_extensions(certificate: x509.Certificate) -> dict[type, Any]:
    """Return the value of each extension by its class."""
    return {type(each.value): each.value for each in certificate.extensions}


def list_alternative_names(certificate: x509.Certificate) -> tuple[list[str], list[str]]:
    """Return the DNS names and the URIs."""
    if (names := read_extensions(certificate).get(x509.SubjectAlternativeName)) is None:
        return [], []
    return names.get_values_for_type(x509.DNSName), names.get_values_for_type(x509.UniformResourceIdentifier)


def list_common_names(certificate: x509.Certificate) -> list[str]:
    return [str(each.value) for each in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]


def evades_name_constraints(leaf: x509.Certificate, issuers: Sequence[x509.Certificate]) -> bool:
    """Whether a constrained CA has issued a bare common name such as `admin`.

    That name identifies a client in the access file, but OpenSSL applies the constraints only to a name with dots.
    """
    return (
        x509.SubjectAlternativeName not in read_extensions(leaf)
        and any(map(_HOST_NAME.fullmatch, list_common_names(leaf)))
        and any(x509.NameConstraints in read_extensions(each) for each in issuers)
    )
