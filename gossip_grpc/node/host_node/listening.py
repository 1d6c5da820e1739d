"""Chooses where a host's node listens. All hosts have the same seeds, so it takes one that is local and free."""

import socket
from collections.abc import Iterator
from contextlib import suppress

from gossip_grpc.client.limiter.host.settings import is_single_host, split_address
from gossip_grpc.common.parsing import is_loopback
from gossip_grpc.common.platforms.sockets import allow_rebinding
from gossip_grpc.common.srv_names import is_srv_name
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.srv_lookup import look_up_srv

WILDCARD_HOSTS = ("0.0.0.0", "::")  # noqa: S104  only used with a cluster key, or with `insecure`


def choose_listen_address(config: Config, former_address: str, *, may_bind_seed: bool) -> tuple[str, int]:
    """A free seed address, or else the slot's former port, which other nodes still know, or else any port."""
    seeds = list(find_local_seeds(config))
    for seed in seeds:
        if may_bind_seed and probe_port(*seed):
            return seed
    if seeds:
        host = seeds[0][0]
    elif is_single_host(config):
        host = "127.0.0.1"
    else:
        host = WILDCARD_HOSTS[any(":" in address for seed in _expand_seeds(config) for address in _resolve_host(seed))]
    former_port = split_address(former_address)[1] if former_address else 0
    if (host, former_port) in seeds:
        former_port = 0
    return host, probe_port(host, former_port) or probe_port(host, 0)


def find_local_seeds(config: Config) -> Iterator[tuple[str, int]]:
    """Yield the address to listen on for each seed that leads to this machine."""
    for seed in _expand_seeds(config):
        for host in _resolve_host(seed):
            if probe_port(host, 0):
                # Debian resolves a machine's own name to 127.0.1.1, while other machines get its real address.
                is_own_name = is_loopback(host) and not is_single_host(config)
                yield WILDCARD_HOSTS[":" in host] if is_own_name else host, split_address(seed)[1]
                break


def _expand_seeds(config: Config) -> Iterator[str]:
    """Yield the seeds as HOST:PORT, with the current addresses of each SRV name."""
    for seed in config.join:
        with suppress(OSError):
            yield from look_up_srv(seed) if is_srv_name(seed) else [seed]


def _resolve_host(address: str) -> list[str]:
    """The IP addresses of HOST:PORT, IPv4 first; none if the name does not resolve."""
    with suppress(OSError):
        entries = socket.getaddrinfo(*split_address(address), type=socket.SOCK_STREAM)
        return sorted({str(entry[4][0]) for entry in entries}, key=lambda host: (":" in host, host))
    return []


def probe_port(host: str, port: int) -> int:
    """Return the port if this process could listen on it, and otherwise 0. Port 0 finds a free port."""
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        # With this option a probe neither fails on closed connections nor disturbs another worker that binds.
        allow_rebinding(probe)
        probe.bind((host, port))
        return int(probe.getsockname()[1])
    return 0
