"""Resolves host names, and determines from the routing table which address this node should advertise."""

import asyncio
import contextlib
import dataclasses
import socket
import ssl
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from gossip_grpc.common.platforms.interfaces import InterfaceAddress, list_addresses, prefer_stable_source
from gossip_grpc.common.srv_names import is_srv_name
from gossip_grpc.errors import ConfigError, NotNowError
from gossip_grpc.process.config import Config, addresses
from gossip_grpc.process.config.addresses import Address, AddressSelector
from gossip_grpc.process.runtime.srv_lookup import look_up_srv
from gossip_grpc.process.runtime.tasks import run_in_daemon_thread

LOOKUP_TIMEOUT = 2.0
"""Seconds to wait for a DNS lookup, such as that of a seed at startup, or for a test TLS handshake."""

_DEFAULT_ROUTE_TARGETS = {False: Address("192.0.2.1", 9), True: Address("2001:db8::1", 9)}
"""Unassigned addresses (RFC 5737, RFC 3849), keyed by whether they are IPv6. They are reached by the default route."""


async def look_up(host: str, port: int) -> list[str]:
    """Resolve a host name to all its addresses, as HOST:PORT.

    Raises:
        OSError: the name cannot be resolved.
    """

    def work() -> list[str]:
        try:
            entries = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except UnicodeError as failure:  # for example, a label longer than 63 characters
            raise OSError(f"{host} is not a valid host name: {failure}") from None
        return list(dict.fromkeys(addresses.join(_host_with_zone(entry[4]), port) for entry in entries))

    if addresses.is_ip(host):
        return work()  # needs no DNS query, so an idle node saves a thread every few seconds
    return await run_in_daemon_thread(f"look up {host}", work)


async def look_up_address(address: str) -> list[str]:
    """Like `look_up`, for HOST:PORT or an SRV name."""
    if is_srv_name(address):
        return list(await run_in_daemon_thread(f"look up {address}", lambda: look_up_srv(address)))
    return await look_up(*addresses.parse(address))


async def look_up_or_empty(address: str) -> list[str]:
    """Like `look_up_address`, but return an empty list if the lookup fails or takes longer than `LOOKUP_TIMEOUT`."""
    with contextlib.suppress(OSError, TimeoutError):
        async with asyncio.timeout(LOOKUP_TIMEOUT):
            return await look_up_address(address)
    return []


def external_addresses(name: str, resolved: Sequence[str]) -> list[str]:
    """Return the IP addresses of a node's host name that other hosts can use.

    Debian's /etc/hosts maps the host's own name to 127.0.1.1. In that case, this returns the source address of the
    default route instead.

    Args:
        name: the host name.
        resolved: the result of `look_up` for that name.
    """
    found = [addresses.parse(address) for address in resolved]
    external = [address.host for address in found if not address.is_loopback]
    if not external and not Address(name, 0).is_loopback:
        external = [
            local for target in _DEFAULT_ROUTE_TARGETS.values() if (local := source_address(target)) is not None
        ][:1]
    return external or [address.host for address in found]


async def accepts_tls(address: str) -> bool:
    """Whether the server at an address completes a TLS handshake. Nothing else is sent."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    host, port = addresses.parse(address)
    with contextlib.suppress(OSError, TimeoutError):
        async with asyncio.timeout(LOOKUP_TIMEOUT):
            _, writer = await asyncio.open_connection(host, port, ssl=context)
        writer.transport.abort()
        return True
    return False


def source_address(target: Address) -> str | None:
    """Return the local address from which this host would reach a target, or None without a route. Sends nothing."""
    with contextlib.suppress(OSError):
        family, kind, _, _, remote = socket.getaddrinfo(
            target.host, target.port, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST
        )[0]
        with socket.socket(family, kind) as probe:
            prefer_stable_source(probe)
            probe.connect(remote)
            return _host_with_zone(probe.getsockname())
    return None


def is_address_gone(host: str) -> bool:
    """Whether an IP address is no longer assigned to this host."""
    try:
        family, kind, _, _, local = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(local)
    except OSError:
        return True
    return False


async def choose_advertise(config: Config) -> tuple[Config, bool]:
    """Fill in an advertise address that peers can reach, if the configuration has none.

    This is the source address of the route to a seed on another host or, failing that, `guess_advertise`. An interface
    or a subnet is replaced with its address.

    Returns:
        The configuration, and whether the address is a guess because no route to a seed is known yet. In that case,
        call `advertise_by_seed_route` once the seeds resolve.

    Raises:
        ConfigError: the node listens on loopback but a seed is on another host, or no address can be determined.
    """
    listen = addresses.parse(config.peer_listen)
    if config.advertise:
        selector = addresses.parse_selector(config.advertise) or await _find_bare_interface(config.advertise)
        return config if selector is None else advertise_by_selector(config, selector), False
    if not (listen.is_wildcard or listen.is_loopback):
        resolved = [addresses.parse(address) for address in await look_up_or_empty(str(listen))]
        if not resolved or not all(address.is_loopback for address in resolved):
            return config, False
        listen = resolved[0]  # this host's own name, which Debian's /etc/hosts maps to loopback
        config = dataclasses.replace(config, peer_listen=str(listen))
    found = await asyncio.gather(*(look_up_or_empty(seed) for seed in config.join))
    seeds = dict(zip(config.join, found, strict=True))
    chosen = advertise_by_seed_route(config, seeds)
    if chosen is not None:
        return chosen, False
    if listen.is_loopback:
        return config, True
    chosen = guess_advertise(config, seeds)
    if chosen is None and _has_ipv6_route(found):
        raise NotNowError(
            f"peer_listen is '{config.peer_listen}', which covers IPv4 only, but this host has only IPv6 routes; "
            f"set --peer-listen [::]:{listen.port}, which covers both"
        )
    if chosen is None:
        raise NotNowError(
            f"peer_listen is '{config.peer_listen}', which means all interfaces, but this host has no route yet "
            "from which to choose an address to advertise; restart the node when the network is up, or set --advertise "
            "HOST:PORT to the address at which peers reach it, or to its interface or subnet"
        )
    return chosen, True


def _has_ipv6_route(seeds: Sequence[Sequence[str]]) -> bool:
    """Whether this host has a default IPv6 route, or an IPv6 route to a seed on another host."""
    targets = [_DEFAULT_ROUTE_TARGETS[True], *(addresses.parse(text) for found in seeds for text in found)]
    return any(":" in target.host and not target.is_loopback and source_address(target) for target in targets)


def _usable_addresses(config: Config) -> list[InterfaceAddress]:
    """Return this host's addresses on which the node listens, best first: routable, IPv4, and primary."""
    listen = addresses.parse(config.peer_listen)
    try:
        found = list_addresses()
    except OSError:  # a sandbox forbids it
        return []
    if listen.is_wildcard:
        found = [one for one in found if ":" in listen.host or one.ip.version == 4]
    elif addresses.is_ip(listen.host):
        found = [one for one in found if _format_host(one) == listen.host]
    return sorted(found, key=lambda one: (one.ip.is_loopback, one.ip.is_link_local, one.ip.version, one.is_secondary))


def _format_host(own: InterfaceAddress) -> str:
    return f"{own.ip}%{own.interface}" if own.ip.version == 6 and own.ip.is_link_local else str(own.ip)


async def _find_bare_interface(advertise: str) -> AddressSelector | None:
    """Accept `eth1` for `interface:eth1`, unless it is also a host name."""
    name, port = addresses.parse(advertise)
    with contextlib.suppress(OSError):
        if any(one.interface == name for one in list_addresses()) and not await look_up_or_empty(advertise):
            return AddressSelector(name, port)
    return None


def advertise_by_selector(config: Config, selector: AddressSelector) -> Config:
    """Return the configuration that advertises the best address of an interface or a subnet.

    Raises:
        NotNowError: the node listens on no such address, perhaps because the interface is not up yet.
    """
    within, usable = selector.within, _usable_addresses(config)
    for one in usable:
        # An interface has a link-local address before DHCP has finished, so only a subnet selects one.
        if (one.interface == within and not one.ip.is_link_local) if isinstance(within, str) else one.ip in within:
            return dataclasses.replace(config, advertise=addresses.join(_format_host(one), selector.port))
    known = ", ".join(f"{one.ip} ({one.interface})" for one in usable[:10]) or "none that can be listed"
    raise NotNowError(
        f"advertise: {within} has none of the addresses that peer_listen '{config.peer_listen}' covers: {known}; "
        "correct one of these settings, or restart the node when the network is up"
    )


def guess_advertise(config: Config, seeds: Mapping[str, Sequence[str]], members: Iterable[str] = ()) -> Config | None:
    """Choose an address for a node that has no route to a seed on another host, such as the first node of a cluster.

    In order: its own address in the seed list, the route to its members, the default route, and its only interface.

    Args:
        config: a configuration without an advertise address.
        seeds: the resolved addresses of each seed, as HOST:PORT.
        members: the peer addresses of other members.
    """
    is_ipv6 = ":" in addresses.parse(config.peer_listen).host
    own = {_format_host(one): one for one in _usable_addresses(config) if not one.ip.is_loopback}
    listed = {addresses.parse(text).host for found in seeds.values() for text in found}
    default = source_address(_DEFAULT_ROUTE_TARGETS[False]) or (
        source_address(_DEFAULT_ROUTE_TARGETS[True]) if is_ipv6 else None
    )
    sources: Counter[str | None] = Counter()
    for text in members:
        with contextlib.suppress(ValueError):  # a member may announce anything
            if (target := addresses.parse(text)).host not in own and (source := source_address(target)) in own:
                sources[source] += 1
    routable = [host for host, one in own.items() if not one.ip.is_link_local and source_address(Address(host, 9))]
    # Among equals the default route wins: containers on a local bridge reach its address, but not the other way round.
    for hosts in ([host for host in own if host in listed], [host for host, _ in sources.most_common()]):
        if hosts:
            default = default if default in hosts else hosts[0]
            break
    if default is None and len({own[host].interface for host in routable}) == 1:
        default = routable[0]
    return None if default is None else dataclasses.replace(config, advertise=addresses.join(default, 0))


def advertise_by_seed_route(config: Config, seeds: Mapping[str, Sequence[str]]) -> Config | None:
    """Return the configuration that advertises the source address of the route to the first remote seed, if any.

    Args:
        config: a configuration without an advertise address.
        seeds: the resolved addresses of each seed, as HOST:PORT.

    Raises:
        ConfigError: the node listens on loopback, where other hosts cannot reach it.
    """
    listen = addresses.parse(config.peer_listen)
    for seed, target in ((seed, addresses.parse(text)) for seed, found in seeds.items() for text in found):
        host = source_address(target)
        if host is None or host == target.host or Address(host, 0).is_loopback:
            continue
        if listen.is_loopback:
            port = listen.port or 7946
            raise ConfigError(
                f"peer_listen: only this host can reach {config.peer_listen}, but the seed {seed} is on another host; "
                f"set --peer-listen {addresses.join(host, port)} (or --peer-listen 0.0.0.0:{port} for all interfaces), "
                "and --cluster-key-file, so that only nodes with the cluster key can join"
            )
        if ":" in listen.host or ":" not in host:
            return dataclasses.replace(config, advertise=addresses.join(host, 0))
    return None


def _host_with_zone(address: tuple[object, ...]) -> str:
    """Return the host of a socket address. IPv6 includes the zone, without which a link-local address is unusable."""
    host = str(address[0])
    if len(address) == 4 and address[3] and "%" not in host:
        return f"{host}%{socket.if_indextoname(int(str(address[3])))}"
    return host
