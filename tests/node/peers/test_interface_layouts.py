"""The advertised address on real interfaces and routes. Each layout is built in a new network namespace."""

import asyncio
import ctypes
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from gossip_grpc.errors import ConfigError, NotNowError
from gossip_grpc.node.peers import routes
from gossip_grpc.process.config import Config
from tests.conftest import skip_or_fail

pytestmark = pytest.mark.real

CLONE_NEWNET = 0x40000000


def link(name: str, *addresses: str) -> str:
    created = f"link add {name} type veth peer name {name}-end; link set {name}-end up; link set {name} up;"
    return created + "".join(f"addr add {address} dev {name};" for address in addresses)


LAN = link("lan", "10.7.0.1/24")
TWO = LAN + link("nat", "172.17.0.2/16") + "route add default via 172.17.0.1;"
VPN = TWO + "tuntap add tun0 mode tun; link set tun0 up; addr add 10.8.0.6 peer 10.8.0.5 dev tun0;"
FULL_TUNNEL = VPN + "route add 0.0.0.0/1 dev tun0; route add 128.0.0.0/1 dev tun0;"
POLICY_ROUTED = VPN + "route add 100.64.0.0/10 dev tun0 table 52; rule add lookup 52;"
IPVS = TWO + "link add ipvs0 type veth; addr add 10.96.0.9/32 dev ipvs0;"
IPV6 = link("six", "fd00::1/64 nodad mngtmpaddr") + link("out", "2001:db8:1::7/64 nodad")
IPV6 += "route add default via 2001:db8:1::1;"


def in_layout(layout: str, choose: Callable[[], Config]) -> str:
    def run() -> str:
        if ctypes.CDLL(None).unshare(CLONE_NEWNET):  # affects only this thread and its children
            skip_or_fail("network namespaces need root")
        privacy = "cd /proc/sys/net/ipv6/conf/default; echo 2 > use_tempaddr; echo 0 > accept_dad"
        batch = f"link set lo up;{layout}".replace(";", "\n")
        subprocess.run(["sh", "-c", f"{privacy}; ip -batch -"], input=batch, text=True, check=True)
        return choose().peer_address(1)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()


def advertised(layout: str, **settings: str) -> str:
    config = Config(**{"peer_listen": "[::]:0", "insecure": "on", **settings})
    return in_layout(layout, lambda: asyncio.run(routes.choose_advertise(config))[0])


CASES = {
    "default route": (TWO, {}, "172.17.0.2:1"),
    "no default route": (LAN, {}, "10.7.0.1:1"),
    "remote seed": (TWO, {"join": "10.7.0.2:1"}, "10.7.0.1:1"),
    "own seed": (TWO, {"join": "10.7.0.1:1"}, "10.7.0.1:1"),
    "service address": (IPVS, {"join": "10.96.0.9:1"}, "172.17.0.2:1"),
    "beside a VPN": (FULL_TUNNEL, {"join": "10.7.0.1:1"}, "10.7.0.1:1"),
    "own seed in a VPN": (VPN, {"join": "10.8.0.6:1"}, "10.8.0.6:1"),
    "policy routing": (POLICY_ROUTED, {"join": "100.64.0.9:1"}, "10.8.0.6:1"),
    "IPv6 only": (IPV6, {}, "[2001:db8:1::7]:1"),
    "temporary IPv6": (IPV6, {"join": "[fd00::2]:1"}, "[fd00::1]:1"),
    "own IPv6 seed": (TWO + IPV6, {"join": "[fd00::1]:1"}, "[fd00::1]:1"),
    "interface": (VPN, {"advertise": "interface:tun0:9"}, "10.8.0.6:9"),
    "bare interface": (LAN, {"advertise": "lan"}, "10.7.0.1:1"),
    "IPv6 interface": (IPV6, {"advertise": "interface:six"}, "[fd00::1]:1"),
    "subnet": (TWO, {"advertise": "10.0.0.0/8"}, "10.7.0.1:1"),
    "IPv6 subnet": (IPV6, {"advertise": "fd00::/8:9"}, "[fd00::1]:9"),
    "host named interface": (LAN, {"advertise": "interface:9"}, "interface:9"),
}


@pytest.mark.parametrize(("layout", "settings", "expected"), CASES.values(), ids=CASES)
def test_the_advertised_address(layout: str, settings: dict[str, str], expected: str) -> None:
    assert advertised(layout, **settings) == expected


@pytest.mark.parametrize(("far", "expected"), [((), "10.7.0.1:1"), (("198.51.100.1:1",), "172.17.0.2:1")])
def test_a_node_without_seeds_follows_its_members(far: tuple[str, ...], expected: str) -> None:
    config, members = Config(peer_listen="0.0.0.0:0", insecure="on"), ["10.7.0.2:1", "10.7.0.3:1", *far]
    assert in_layout(TWO, lambda: routes.guess_advertise(config, {}, members)) == expected


def test_a_selector_without_a_match_lists_the_addresses() -> None:
    with pytest.raises(NotNowError, match=r"wg0 has none .* 10\.7\.0\.1 \(lan\)"):
        advertised(LAN, advertise="interface:wg0")
    with pytest.raises(NotNowError, match=r"peer_listen '127\.0\.0\.1:0'"):
        advertised(LAN, advertise="interface:lan", peer_listen="127.0.0.1:0")
    with pytest.raises(ConfigError, match="advertise"):
        Config(advertise="10.0.0.0/33")
