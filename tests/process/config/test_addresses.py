"""Addresses as text: what reads as one, and that reading and writing are inverse."""

import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_grpc.process.config import addresses
from gossip_grpc.process.config.addresses import Address

labels = st.from_regex(r"[a-z0-9_]([a-z0-9_-]{0,10}[a-z0-9_])?", fullmatch=True)
names = st.lists(labels, min_size=1, max_size=4).map(".".join).filter(lambda name: not name.split(".")[-1].isdigit())
hosts = names | st.ip_addresses().map(str)


@given(hosts, st.integers(0, 65535))
def test_an_address_round_trips_through_text(host: str, port: int) -> None:
    address = Address(host, port)
    assert addresses.parse(str(address)) == address


@given(st.text(alphabet=string.printable) | st.text(alphabet="[]:.%0a1f-"))
def test_parsing_an_address_is_idempotent(text: str) -> None:
    try:
        address = addresses.parse(text)
    except ValueError:
        return
    assert addresses.parse(str(address)) == address
    assert str(address).isprintable()


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("Node-1.Example:7946", ("node-1.example", 7946)),
        ("[0:0:0:0:0:0:0:1]:1", ("::1", 1)),
        ("[FE80::1%eth0]:1", ("fe80::1%eth0", 1)),
        ("a_b.c.:1", ("a_b.c.", 1)),
        ("10.0.0.1:00080", ("10.0.0.1", 80)),
    ],
)
def test_different_spellings_of_an_address_compare_equal(text: str, address: tuple[str, int]) -> None:
    assert addresses.parse(text) == address


@pytest.mark.parametrize(
    ("host", "wildcard"),
    [("::", True), ("0::0", True), ("::ffff:0.0.0.0", True), ("::1", False), ("10.0.0.0", False), ("node", False)],
)
def test_wildcard_addresses_are_recognized(host: str, wildcard: bool) -> None:
    assert addresses.is_wildcard(host) == wildcard
    assert Address(host, 1).is_wildcard == wildcard


@pytest.mark.parametrize(
    "text", ["", "a", "a:", ":1", "::1:1", "[::1]", "[::1]1", "[a]:1", "a:65536", "1.2.3:1", "a..b:1"]
)
def test_an_invalid_address_is_rejected_with_the_reason(text: str) -> None:
    with pytest.raises(ValueError, match=r"^(the|what|an) "):
        addresses.parse(text)


@pytest.mark.parametrize(
    ("host", "loopback"),
    [
        ("127.0.0.1", True),
        ("127.1.2.3", True),
        ("::1", True),
        ("::ffff:127.0.0.1", True),
        ("localhost", True),
        ("10.0.0.1", False),
        ("::ffff:10.0.0.1", False),
        ("node", False),
    ],
)
def test_loopback_addresses_are_recognized(host: str, loopback: bool) -> None:
    assert Address(host, 1).is_loopback == loopback
