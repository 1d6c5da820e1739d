"""The syntax of SRV names in address lists: `srv:NAME`, or `srv://SERVER/NAME` with a DNS server. No IO."""

import re
from ipaddress import ip_address
from typing import NamedTuple

DNS_PORT = 53

_LABEL = r"[A-Za-z0-9_-]{1,63}"
_SRV_NAME = re.compile(
    r"srv:(?://(?:(?P<host>[0-9.]+|\[[0-9A-Fa-f:.]+\])(?::(?P<port>[0-9]{1,5}))?/|/)?)?"
    rf"(?P<name>(?=.{{1,253}}$)(?![0-9.]+$){_LABEL}(?:\.{_LABEL})*\.?)"
)


class SrvName(NamedTuple):
    """A name with SRV records, and the IP address and port of its DNS server; None for the system's servers."""

    name: str
    server: tuple[str, int] | None


def is_srv_name(address: str) -> bool:
    """Whether an address is meant as an SRV name. `srv:7946` is a host called srv."""
    return address.startswith("srv:") and not address[4:].isdigit()


def parse_srv_name(address: str) -> SrvName:
    """Parse an SRV name.

    Raises:
        ValueError: it is malformed. The message is a clause for the caller to embed.
    """
    found = _SRV_NAME.fullmatch(address)
    if found is None or not 0 < (port := int(found["port"] or DNS_PORT)) < 2**16:
        raise ValueError("an SRV name is srv:NAME without a port, or srv://IP:PORT/NAME with a DNS server's address")
    return SrvName(found["name"], (str(ip_address(found["host"].strip("[]"))), port) if found["host"] else None)
