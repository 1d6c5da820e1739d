"""Client connection details: address parsing, channel options, call metadata and connection probes."""

import logging
import os
import re
import socket
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import Any

from gossip_grpc.client.arguments import invalid_argument
from gossip_grpc.common import parsing
from gossip_grpc.common.client_names import CLIENT, format_client
from gossip_grpc.common.responses import CLUSTER, MAX_SILENCE
from gossip_grpc.common.srv_names import is_srv_name, parse_srv_name
from gossip_grpc.errors import GossipError
from gossip_grpc.gen.gossip.v1 import discovery_pb2
from gossip_grpc.version import __version__

DEFAULT_ADDRESS = "127.0.0.1:7947"
DEFAULT_TIMEOUT = 5.0
"""The default deadline of a call, in seconds."""

STREAM_KEEPALIVE_SECONDS = "20"
"""Seconds after which a node sends a keepalive message on an idle stream.

This is below common proxy timeouts: HAProxy's guides set 30 to 50 seconds, and nginx has 60.
"""

KEY_WATCH_KEEPALIVE_SECONDS = "5"
"""The same for watches of keys, because a mirror must soon notice that its node hangs."""

_MAX_LOGGED_ADDRESSES = 1_000
"""The most foreign nodes that are remembered as logged. An SRV name can yield new addresses forever."""

MAX_STREAMS = 990
"""Maximum watches and registrations per client. A node accepts 1,000 calls per connection, and more queue silently."""

FULL_PROBE_TIMEOUT = 0.2
"""Seconds within which a node at its connection limit closes a new connection."""

OPTIONS = (
    # Otherwise gRPC shares connections between all clients of a process, and with forked children.
    ("grpc.use_local_subchannel_pool", 1),
    # With gRPC's defaults, a client may wait two minutes after a node is back.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Despite its name, the timeout of one connection attempt. The default is 20 s, during which TCP retransmits a lost
    # packet less and less often.
    ("grpc.min_reconnect_backoff_ms", 2000),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    # The node limits its responses to pages of 1 MiB, or one value of the configured size.
    ("grpc.max_receive_message_length", -1),
    # A watcher may receive nothing for hours, so only pings reveal that the node's host is gone. Calls need them too:
    # if a firewall has dropped the connection, a call would hang for 15 minutes. gRPC pings only while a call is open.
    # Proxies close connections that ping more than once in 10 s (gRPC proposal A8). The ping timeout is a separate
    # option, 60 s by default, and not grpc.keepalive_timeout_ms (grpcio 1.85).
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
)
# HOST, HOST:PORT, the same with [IPv6], or a gRPC target with its scheme, such as unix:/run/node.sock or
# dns:///name:7947.
_ADDRESS = re.compile(
    r"(?P<host>\[[0-9A-Fa-f:.]+(?:%[\w.-]+)?\]|[^\s:/\[\],]+)(?::(?P<port>\d+))?|(?:unix|dns|ipv4|ipv6|xds):\S+"
)
_DEFAULT_PORT = DEFAULT_ADDRESS.rpartition(":")[2]


_log = logging.getLogger("gossip_grpc.client")

_REGISTER_REQUESTS = (discovery_pb2.DiscoveryServiceHoldRequest, discovery_pb2.DiscoveryServiceRegisterRequest)


class PinnedCluster:
    """Pins a client to the first cluster name that a node reports. Thread-safe.

    Attributes:
        metadata: sent with every call, so that nodes of other clusters reject it. Empty until a node has reported a
            name.
    """

    def __init__(self) -> None:
        self.metadata: tuple[tuple[str, str], ...] = ()
        self._foreign: set[str] = set()

    def pin_from_metadata(self, response_metadata: Iterable[tuple[str, Any]] | None) -> None:
        """Pin the cluster that a response's metadata names, unless one is pinned already."""
        if not self.metadata:
            self.metadata = tuple((name, value) for name, value in response_metadata or () if name == CLUSTER)

    def log_foreign_node(self, address: str, problem: Exception) -> None:
        """Log, once per address, that the address now belongs to another cluster."""
        if address not in self._foreign:
            if len(self._foreign) >= _MAX_LOGGED_ADDRESSES:
                self._foreign.clear()
            self._foreign.add(address)
            _log.warning("%s has rejected this client: %s", address, problem)


class MetadataChannel:
    """Wraps a blocking or asyncio channel to add metadata to every call. Implements what generated stubs need.

    Args:
        token: the bearer token; empty for none.
        introduction: the metadata with the client's name, if any.
    """

    def __init__(
        self, channel: Any, token: str, cluster: PinnedCluster, introduction: tuple[tuple[str, str], ...]
    ) -> None:
        self._channel = channel
        self._cluster = cluster
        self._labels = (*introduction, ("authorization", f"Bearer {token}")) if token else introduction

    def __getattr__(self, kind: str) -> Callable[..., Any]:
        """Wrap the method factories, such as `unary_unary`."""
        make = getattr(self._channel, kind)

        def method(*args: Any, **named: Any) -> Callable[..., Any]:
            # GRPC crashes if it registers a method on a channel that was just closed
            named.pop("_registered_method", None)
            plain = make(*args, **named)
            metadata = self._labels
            if kind == "unary_stream":
                metadata += ((MAX_SILENCE, choose_keepalive(is_key_watch="/gossip.v1.KeyValueService/Watch" in args)),)

            def call(*given: Any, **more: Any) -> Any:
                labels = metadata + self._cluster.metadata
                return plain(*given, metadata=labels, **more) if labels else plain(*given, **more)

            return call

        return method


def choose_keepalive(*, is_key_watch: bool) -> str:
    """Return the keepalive interval that a stream asks for, in seconds."""
    return KEY_WATCH_KEEPALIVE_SECONDS if is_key_watch else STREAM_KEEPALIVE_SECONDS


def introduce_client(name: str) -> tuple[str, str]:
    """Return the metadata with a client's name, library and version. The name defaults to PROGRAM@HOST."""
    if not name:
        script = str(next(iter(getattr(sys, "argv", None) or ()), None) or "")
        program = os.path.basename(script.removesuffix("__main__.py").rstrip("/\\"))  # noqa: PTH119  pathlib loads slowly
        name = f"{'python' if program[:1] in ('', '-') else program}@{socket.gethostname()}"
    return CLIENT, format_client(name, f"gossip-grpc-python/{__version__}")


def add_metadata(method: Any, metadata: tuple[tuple[str, str], ...]) -> Any:
    """Return a unary method that sends metadata. Unlike `MetadataChannel`, this keeps `with_call`."""
    labelled: Any = partial(method, metadata=metadata)
    if hasattr(method, "with_call"):
        labelled.with_call = partial(method.with_call, metadata=metadata)
    return labelled


def needs_route(request: Any) -> bool:
    """Whether a request registers an instance without an address, which the node must then derive."""
    return isinstance(request, _REGISTER_REQUESTS) and not request.registration.address


def add_route(request: Any, address: str) -> None:
    """Add this machine's route to the node to a registration, so that the node can detect a proxy. Blocks on DNS.

    Args:
        address: the node's address, as configured in the client.
    """
    request.registration.ClearField("route")
    host, _, port = address.rpartition("/")[2].rpartition(":")
    if address.startswith("unix:"):
        return
    route = request.registration.route
    with suppress(OSError, UnicodeError):  # gRPC will report the error
        for family, kind, _, _, peer in socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(peer)  # sends nothing
                route.sources.append(probe.getsockname()[0])
                route.targets.append(f"[{peer[0]}]:{port}" if family == socket.AF_INET6 else f"{peer[0]}:{port}")


def look_up(address: str, seconds: float) -> str:
    """Resolve an address with the system resolver, and return a gRPC target; empty on failure or timeout.

    gRPC's own resolver uses only DNS and /etc/hosts, and not mDNS or LDAP.
    """
    host, _, port = address.rpartition(":")
    found: list[str] = []

    def resolve() -> None:
        with suppress(OSError, UnicodeError):
            found.extend({str(ip[4][0]) for ip in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)})

    thread = Thread(target=resolve, name="gossip-grpc look-up", daemon=True)
    thread.start()
    thread.join(seconds)
    if ipv4 := sorted(f"{ip}:{port}" for ip in found if ":" not in ip):
        return f"ipv4:{','.join(ipv4)}"
    return f"ipv6:{','.join(sorted(f'[{ip}]:{port}' for ip in found))}" if found else ""


def is_full(address: str) -> bool:
    """Whether a listener closes connections before reading from them, which rules out keys and certificates."""
    host, _, port = address.rpartition(":")
    with (
        suppress(OSError, ValueError),
        socket.create_connection((host.strip("[]"), int(port)), FULL_PROBE_TIMEOUT) as probe,
    ):
        return not probe.recv(1)
    return False


def check_addresses(given: object, *, has_tls: bool) -> tuple[str, ...]:
    """Validate one or several addresses, and return them without duplicates.

    Raises:
        InvalidArgumentError: an address is malformed or asks for TLS that the client lacks, or there is none.
    """
    if isinstance(given, str) and "," in given and not _ADDRESS.fullmatch(given):  # a gRPC target may have commas
        given = parsing.split_addresses(given) or given
    if isinstance(given, str) or not isinstance(given, Iterable):
        return (_check_address(given, has_tls),)
    found = tuple(dict.fromkeys(_check_address(address, has_tls) for address in given))
    if not found:
        raise invalid_argument("address", "is an empty list; give at least one node")
    return found


def check_token_stays_local(addresses: Iterable[str]) -> None:
    """Reject the addresses at which a token without TLS would cross the network."""
    for address in addresses:
        hosts = re.sub(r"^(dns:(//[^/]*/)?|ipv[46]:)", "", address).split(",")  # gRPC's own forms
        is_local = all(parsing.is_loopback(re.sub(r":\d+$", "", host).strip("[]")) for host in hosts)
        if not (is_local or address.startswith("unix:")):
            raise invalid_argument(
                "token",
                f"would be sent to {address} in plaintext; configure TLS with GOSSIP_TLS_CA, or on a trusted network "
                "set GOSSIP_INSECURE=on (in code, `security` and `insecure`)",
            )


def _check_address(address: object, has_tls: bool) -> str:
    if isinstance(address, str) and (bare := parsing.strip_tls_scheme(address)) != address:
        if not has_tls:
            advice = "set GOSSIP_TLS_CA (in code, `security`), or remove the scheme"
            raise invalid_argument("address", f"{address!r} asks for TLS, which is not configured; {advice}")
        address = bare
    if isinstance(address, str) and is_srv_name(address):
        try:
            parse_srv_name(address)
        except ValueError as error:
            raise invalid_argument("address", f"is {address!r}: {error}") from None
        return address
    found = _ADDRESS.fullmatch(address) if isinstance(address, str) else None
    if not isinstance(address, str) or not found or not 0 < int(found["port"] or 1) < 2**16:
        raise invalid_argument("address", f"must be HOST or HOST:PORT such as {DEFAULT_ADDRESS}, not {address!r}")
    # Without a port, gRPC would connect to 443.
    return f"{address}:{_DEFAULT_PORT}" if found["host"] and not found["port"] else address


class ClosedError(GossipError):
    """The client is closed."""


def closed_error() -> ClosedError:
    return ClosedError("this client is closed; create a new one")
