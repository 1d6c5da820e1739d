"""Tells host names from IP addresses, and where each of them is valid. No name is resolved."""

import re
from functools import lru_cache
from ipaddress import ip_address
from typing import NamedTuple

# A resolver reads a name that ends in a decimal or hexadecimal number as an IPv4 address.
_NAME = re.compile(r"(?=.{1,253}\Z)(?!-)([a-z0-9_-]{1,63}\.)*(?!([0-9]+|0x[0-9a-f]*)\Z)[a-z0-9_-]{1,63}")

_PRIVATE_DOMAINS = ".local", ".localdomain", ".internal", ".lan", ".home.arpa"


class Scope(NamedTuple):
    """Where an address names one machine. One that is neither loopback nor global is private to its network."""

    is_loopback: bool
    is_global: bool


def is_host_name(address: str) -> bool:
    """Whether a text is a host name in canonical form: in lower case, and without a final dot."""
    return _NAME.fullmatch(address) is not None


@lru_cache(maxsize=1 << 14)
def scope_of(address: str) -> Scope:
    """Return the scope of an IP address or a host name. Lookups ask for many instances."""
    try:
        return Scope((parsed := ip_address(address)).is_loopback, parsed.is_global)
    except ValueError:
        is_loopback = f".{address}".endswith(".localhost")
        return Scope(is_loopback, "." in address and not (is_loopback or address.endswith(_PRIVATE_DOMAINS)))
