"""The settings of a node, their validation, and the precedence of their sources.

`Config` is the single definition, from which `load`, the command-line flags and docs/configuration.md are derived.
Addresses are validated as text, without network access.
"""

from __future__ import annotations

import dataclasses
import importlib.util
import itertools
import logging
import os
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, get_args

from gossip_grpc.common import input_files, parsing
from gossip_grpc.core.members.peer_selection import SelectorKind
from gossip_grpc.core.members.phi_accrual import DetectorSettings
from gossip_grpc.core.model.limits import Limits, is_name
from gossip_grpc.core.model.timeouts import LAN_TIMEOUTS, WAN_TIMEOUTS, PeerTimeouts
from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.config import addresses, ineffective
from gossip_grpc.process.config.rules import (
    AddressList,
    AddressText,
    Choice,
    DirectoryPath,
    FilePath,
    NameList,
    Number,
    PrefixList,
    SettingRule,
    Tags,
    TextRule,
    Time,
    expand_home,
    format_value,
    likely_mistake,
)

LogFormat = Literal["auto", "json", "console"]
Profile = Literal["lan", "wan", "local"]
ClientEngine = Literal["grpcio", "nghttp2"]
HttpTls = Literal["off", "on", "except-loopback"]
Switch = Literal["off", "on"]
BootstrapRule = Literal["off", "on", "if-resolved"]
ClockKind = Literal["hybrid", "logical"]
LogLevel = Literal["debug", "info", "warning", "error"]

PREFIX = "GOSSIP_"
DEFAULTS_PREFIX = "DEFAULT_GOSSIP_"
"""For deployment tools, which cannot know a node's version: unknown settings with this prefix are ignored."""

OPTIONAL_ENGINE = DEFAULTS_PREFIX + "OPTIONAL_ENGINE"
"""The last release's unit and manifests name the default of `client_engine` this way."""

OTHER_VARIABLES = (
    "GOSSIP_CONFIG",
    "GOSSIP_ADDRESS",
    "GOSSIP_TLS_CA",
    "GOSSIP_TLS_CERT",
    "GOSSIP_TLS_KEY",
    "GOSSIP_TLS_NAME",
    "GOSSIP_TOKEN",
    "GOSSIP_TOKEN_FILE",
)
"""Environment variables that have the prefix but are not node settings."""

LIMITER_VARIABLES = ("GOSSIP_BATCH_AFTER", "GOSSIP_PIPELINING")
"""Variables that only applications read, so the Helm chart does not offer them."""

HANDLER_VARIABLES = (
    "GOSSIP_EVENT",
    "GOSSIP_MEMBER",
    "GOSSIP_MEMBER_ADDRESS",
    "GOSSIP_TOPIC",
    "GOSSIP_QUERY",
    "GOSSIP_QUERY_FROM",
    "GOSSIP_QUERY_ID",
)
"""Environment variables that the commands of handlers and responders receive. Such a command may start a node."""

_SERVICE_LINK = re.compile(
    r"""GOSSIP_(.+_)?(
        SERVICE_(HOST|PORT(_\w+)?)=.*                # Kubernetes: of each Service in the namespace
        |PORT(_\d+_(TCP|UDP|SCTP))?=(tcp|udp|sctp)://.*  # and of Docker: of each linked container
        |PORT_\d+_(TCP|UDP|SCTP)_(PROTO|PORT|ADDR)=.*
        |NAME=/.+/.+                                 # Docker alone
        |ENV_\w+=.*
    )""",
    re.VERBOSE | re.DOTALL,
)
"""Variables that Kubernetes and Docker inject if the name of a service or linked container starts with "gossip"."""


def _setting(value: Any, **description: Any) -> Any:
    """Declare a dataclass field with a default and its `SettingRule`."""
    metadata = {"setting": SettingRule(**description)}
    if isinstance(value, dict):
        return dataclasses.field(default_factory=dict, metadata=metadata)
    return dataclasses.field(default=value, metadata=metadata)


PROFILES: dict[str, dict[str, float]] = {
    "lan": {
        "gossip_interval": 1.0,
        "heartbeat_interval": 1.0,
        "acceptable_pause": 4.0,
    },
    "wan": {
        "gossip_interval": 2.0,
        "heartbeat_interval": 1.0,
        "acceptable_pause": 8.0,
    },
    "local": {
        "gossip_interval": 0.5,
        "heartbeat_interval": 0.1,
        "acceptable_pause": 2.0,
    },
}
"""The defaults of each profile, which explicit settings override. All profiles cover the same settings."""


class _ByProfile(float):
    """A default that comes from the profile. The type distinguishes it from the same number set explicitly."""


def _by_profile(name: str) -> Any:
    return _ByProfile(PROFILES["lan"][name])


LISTENERS = ("peer_listen", "client_listen", "http_listen", "dns_listen")
"""The settings that hold listen addresses."""

TLS_SETTINGS = {
    "peer": ("peer_tls_cert", "peer_tls_key", "peer_tls_ca", "peer_tls_name"),
    "client": ("client_tls_cert", "client_tls_key", "client_tls_ca"),
}
"""For each listener, the settings for certificates from an external CA."""

_LIMITS = Limits()
_DETECTOR = DetectorSettings()
# The ranges of the limits keep messages below gRPC's maximum of 4 MiB: a full chunk, one more record with the largest
# key and value, and the digests of a large cluster.
_NAME_SYNTAX = "1 to 128 characters of A-Z, a-z, 0-9, '.', '_' and '-'"


def _is_name_or_empty(text: str) -> bool:
    return not text or is_name(text)


def _is_zone(text: str) -> bool:
    return len(text) <= 128


def _normalize_origins(text: str) -> str:
    """Normalize a list of origins to the form in which browsers send them."""
    return ",".join(origin.lower().removesuffix("/") for origin in parsing.split_list(text))


def _are_origins(text: str) -> bool:
    return not text or all(re.fullmatch(r"https?://[a-z0-9.\[\]:-]+", each) for each in text.split(","))


def _is_host_or_empty(text: str) -> bool:
    try:
        return not text or addresses.parse(f"{text}:1").host == text
    except ValueError:
        return False


def _is_domain(text: str) -> bool:
    return bool(text) and _is_host_or_empty(f"hostmaster.{text}")  # the longest name that every domain has


def _tls_file(listener: str, part: str, contents: str) -> Any:
    """Declare the setting for one PEM file of a listener."""
    return _setting(
        "",
        rule=FilePath(),
        help=f"PEM file for the {listener} listener with {contents}. Reloaded when it changes.",
        flag=f"--{listener}-tls-{part}",
        default="none",
    )


@dataclass(frozen=True, kw_only=True)
class Config:
    """The validated, immutable settings of one node. docs/configuration.md describes each of them.

    Raises:
        ConfigError: a value is invalid. The message has one line for each problem.
    """

    node_id: str = _setting(
        "",
        rule=TextRule(accepts=_is_name_or_empty, allowed=f"{_NAME_SYNTAX}; empty for the host name"),
        help="The node's name. It must be unique in the cluster and stable across restarts.",
        trade_off="If a live node already has the name, the new node exits with code 4. A name that changes on "
        "every start leaves a dead member behind each time.",
        flag="--node-id",
        default="the host name",
    )
    cluster: str = _setting(
        "default",
        rule=TextRule(accepts=is_name, allowed=_NAME_SYNTAX),
        help="The cluster's name. A node rejects nodes of other clusters before exchanging any state.",
        trade_off="Two clusters with the same name merge permanently as soon as their nodes connect.",
        flag="--cluster",
    )
    zone: str = _setting(
        "",
        rule=TextRule(
            accepts=_is_zone,
            allowed="empty, or up to 128 printable characters",
        ),
        help="The node's location, such as a rack or a data centre.",
        trade_off="With the profile wan, each zone is a site: its nodes must reach each other, and data enters once. "
        "With lan, a zone only steers the broadcast of new writes.",
        flag="--zone",
        default="none",
    )
    tags: Mapping[str, str] = _setting(
        {},
        rule=Tags(),
        help="Metadata about the node as NAME=VALUE pairs, visible to all members.",
        trade_off="Every node stores the tags of every member, and each change is replicated to all of them.",
        flag="--tag",
        live=True,
        default="none",
    )
    peer_listen: str = _setting(
        "127.0.0.1:7946",
        rule=AddressText(wildcard=True, port_zero=True),
        help="The address on which the node listens for peers. Port 0 picks a free port.",
        flag="--peer-listen",
    )
    client_listen: str = _setting(
        "127.0.0.1:7947",
        rule=AddressText(wildcard=True, port_zero=True, socket=True),
        help="The address on which the node listens for clients. Port 0 picks a free port. unix:/PATH creates a Unix "
        "socket that only the node's user and group can access.",
        flag="--client-listen",
    )
    http_listen: str = _setting(
        "",
        rule=AddressText(empty=True, wildcard=True, port_zero=True),
        help="The address on which the node serves HTTP: health checks, metrics, the JSON API and the web UI. The "
        "conventional address is 127.0.0.1:7948. Port 0 picks a free port.",
        flag="--http-listen",
        default="off",
    )
    http_tls: HttpTls = _setting(  # noqa: RUF009 - it makes the field
        "off",
        rule=Choice(words=get_args(HttpTls)),
        help="Whether the JSON API and the web UI require TLS, with the certificate of the client port. Health checks "
        "and metrics remain available without TLS. `except-loopback` also serves plain HTTP to the node's own machine.",
        trade_off="With off, tokens cross the network in plaintext. With on, a browser must trust the certificate.",
        flag="--http-tls",
    )
    http_origins: str = _setting(
        "",
        rule=TextRule(
            accepts=_are_origins,
            allowed="empty, or comma-separated origins such as https://app.example",
            normalize=_normalize_origins,
            is_list=True,
        ),
        help="Origins from which browser scripts may call the HTTP port (CORS), such as `https://app.example`.",
        trade_off="Scripts from these origins get all the permissions that their visitor has at the node.",
        default="none",
    )
    dns_listen: str = _setting(
        "",
        rule=AddressText(empty=True, wildcard=True, port_zero=True),
        help="The address on which the node serves DNS queries for services and members, over UDP and TCP. The "
        "conventional address is 127.0.0.1:7953. Port 0 picks a free port.",
        flag="--dns-listen",
        default="off",
    )
    dns_domain: str = _setting(
        "gossip",
        rule=TextRule(accepts=_is_domain, allowed="a domain such as gossip.internal", normalize=str.lower),
        help="The domain under which the node serves DNS names on `dns_listen`.",
        trade_off="The default is not reserved, and could become a public top-level domain. Names under `internal` "
        "stay private.",
    )
    advertise: str = _setting(
        "",
        rule=AddressText(empty=True, port_zero=True, bare=True, selector=True),
        help="The address at which peers reach the node, or an interface (`interface:eth1`) or subnet (`10.0.0.0/24`) "
        "that has it. The port defaults to that of `peer_listen`.",
        flag="--advertise",
        default="from `peer_listen`",
    )
    advertise_client: str = _setting(
        "",
        rule=AddressText(empty=True, port_zero=True, bare=True),
        help="The address at which clients reach the node. The port defaults to that of `client_listen`.",
        flag="--advertise-client",
        default="from `client_listen`",
    )
    data_dir: str = _setting(
        "",
        rule=DirectoryPath(),
        help="The directory in which the node stores its state. It is created if needed, and must not be shared with "
        "another node. `~` is the home directory. Writes are then acknowledged once they are on disk, unless the "
        "client requests memory durability.",
        trade_off="With a data directory, each write waits for the disk. Without one, a killed node loses its "
        "unreplicated writes, and all state is lost when the last node stops.",
        flag="--data-dir",
        default="in memory only",
    )
    stay_retired: Switch = _setting(  # noqa: RUF009 - it makes the field
        "off",
        rule=Choice(words=get_args(Switch)),
        help="Whether a node refuses to start from a data directory that was retired with `gossip-grpc leave --wait`.",
        trade_off="With off, a supervisor or a reboot brings a retired node back, and its disk gets new writes.",
    )
    join: tuple[str, ...] = _setting(
        (),
        rule=AddressList(),
        help="Seed nodes: the peer addresses of some members of the cluster. Names are re-resolved periodically. The "
        "list may include the node's own address, or a load balancer in front of the nodes.",
        trade_off="With a single seed, no node can join while it is down. Give the first node seeds too: after a "
        "restart without seeds or disk it accepts writes immediately, and they may lose to older ones.",
        flag="--join",
        default="none",
    )
    services_file: str = _setting(
        "",
        rule=FilePath(),
        help="A TOML file of services that the node registers on behalf of applications that cannot register "
        "themselves. Reloaded when it changes.",
        trade_off="Its health checks can run commands as the node's user, so protect the file. A service without a "
        "check stays registered while the node runs.",
        flag="--services-file",
        default="none",
    )
    cluster_key_file: str = _setting(
        "",
        rule=FilePath(),
        help="The file with the cluster key, as printed by `gossip-grpc key new`. All nodes share the key. It enables "
        "mutual TLS, and nodes and clients without it are rejected.",
        flag="--cluster-key-file",
        default="none",
    )
    access_file: str = _setting(
        "",
        rule=FilePath(),
        help="The access control list: a file that defines clients and their permissions. `gossip-grpc token new` "
        "adds a client to it. Reloaded when it changes.",
        flag="--access-file",
        default="none",
    )
    insecure: Switch = _setting(  # noqa: RUF009 - returns a dataclass field
        "off",
        rule=Choice(words=get_args(Switch)),
        help="Allow listening on non-loopback addresses without TLS.",
        trade_off="Anyone who can reach a port can read and write all data, and stop the node.",
        flag="--insecure",
    )
    client_tls: Switch = _setting(  # noqa: RUF009 - it makes the field
        "on",
        rule=Choice(words=get_args(Switch)),
        help="Whether the cluster key also secures the client port.",
        trade_off="With off, every local process can call the node without the key, and other machines cannot connect.",
        flag="--client-tls",
    )
    peer_tls_cert: str = _tls_file("peer", "cert", "the node's certificate and its intermediate certificates")
    peer_tls_key: str = _tls_file("peer", "key", "the private key of `peer_tls_cert`")
    peer_tls_ca: str = _tls_file("peer", "ca", "the CAs that issue node certificates")
    peer_tls_name: str = _setting(
        "",
        rule=TextRule(accepts=_is_host_or_empty, allowed="empty, or a DNS name", normalize=str.lower),
        help="The DNS name that every node certificate must contain. The certificate of node n1 must also contain "
        "n1.NAME.",
        flag="--peer-tls-name",
        default="none",
    )
    client_tls_cert: str = _tls_file("client", "cert", "the node's certificate and its intermediate certificates")
    client_tls_key: str = _tls_file("client", "key", "the private key of `client_tls_cert`")
    client_tls_ca: str = _tls_file(
        "client",
        "ca",
        "the CAs that issue client certificates. Optional with `access_file`, in which case clients authenticate with "
        "a token only",
    )
    strategy: Strategy = _setting(  # noqa: RUF009 - it makes the field
        Strategy.PUSH_PULL,
        rule=Choice(words=tuple(Strategy), enum=Strategy),
        help="The direction in which records flow in an anti-entropy round.",
        trade_off="push is slow to reach the last nodes. pull is slow to start spreading a new write. push-pull does "
        "both well, at the cost of one more call per round.",
        flag="--strategy",
    )
    selector: SelectorKind = _setting(  # noqa: RUF009 - it makes the field
        SelectorKind.RANDOM,
        rule=Choice(words=tuple(SelectorKind), enum=SelectorKind),
        help="How the node selects the peer for each anti-entropy round.",
        trade_off="random is robust, but may skip a peer for a while. round-robin bounds that wait.",
        flag="--selector",
    )
    clock: ClockKind = _setting(  # noqa: RUF009 - it makes the field
        "hybrid",
        rule=Choice(words=get_args(ClockKind)),
        help="The clock that orders concurrent writes of a key: hybrid for a Lamport clock that follows wall time, "
        "logical for one that only counts writes. One logical member makes the whole cluster count.",
        trade_off="With hybrid, the later write wins as far as the wall clocks agree. With logical, wall clocks do not "
        "matter, but the busier side of a partition wins.",
    )
    profile: Profile = _setting(  # noqa: RUF009 - it makes the field
        "lan",
        rule=Choice(words=tuple(PROFILES)),
        help="Timing defaults for a type of network: lan for a data centre, wan for several sites, local for one "
        "machine. Explicit settings override the profile.",
        trade_off="With local on a network, or lan across the internet, normal delays look like failures. With wan, a "
        "hung process is detected later.",
        flag="--profile",
    )
    gossip_interval: float = _setting(
        _by_profile("gossip_interval"),
        rule=Time(low=0.01, high=3600),
        help="The interval between the anti-entropy rounds that the node starts.",
        trade_off="Too low: wasted CPU and traffic. Too high: a write that the rumors missed takes long to arrive.",
        flag="--gossip-interval",
        alike=True,
    )
    bootstrap_window: float = _setting(
        10.0,
        rule=Time(low=0, high=3600),
        help="How long a starting node waits for its seeds before it accepts writes on its own.",
        trade_off="Too low: early writes may lose to older ones. Too high: if all seeds are down, the node rejects "
        "writes for that long.",
    )
    bootstrap_alone: BootstrapRule = _setting(  # noqa: RUF009 - it makes the field
        "on",
        rule=Choice(words=get_args(BootstrapRule)),
        help="Whether a node with seeds and without stored state becomes ready alone after bootstrap_window. With off, "
        "it waits for a second node. With if-resolved, it waits while the name of a seed does not resolve.",
        trade_off="With on, new nodes that cannot find each other each serve as a cluster of one. With off, a new node "
        "whose peers are all down does not become ready.",
    )
    tombstone_retention: float = _setting(
        86400.0,
        rule=Time(low=1, high=315_360_000),
        help="How long the node keeps the tombstones of deleted data. Expired data is kept for at most a minute.",
        trade_off="Too low: a node that was away for longer needs a full sync, and its changes can undo later "
        "deletes. Too high: tombstones use memory, and make full syncs larger.",
        flag="--tombstone-retention",
        alike=True,
    )
    event_retention: float = _setting(
        60.0,
        rule=Time(low=1, high=86_400),
        help="How long the node retains published events.",
        trade_off="Too low: late subscribers and partitioned nodes miss events. Too high: events use memory.",
        alike=True,
    )
    heartbeat_interval: float = _setting(
        _by_profile("heartbeat_interval"),
        rule=Time(low=0.01, high=60),
        help="The interval between heartbeats.",
        trade_off="Too low: wasted CPU and traffic. Too high: an unresponsive member is detected later.",
        alike=True,
    )
    acceptable_pause: float = _setting(
        _by_profile("acceptable_pause"),
        rule=Time(low=0.05, high=600),
        help="How long a member's process may stall before it is suspected. A silent host is suspected sooner.",
        trade_off="Too low: members that stall or are far away are suspected. Too high: a hung process is detected "
        "later.",
        alike=True,
    )
    acceptable_outage: float = _setting(
        _DETECTOR.acceptable_outage,
        rule=Time(low=0, high=600),
        help="How long a member's host may be silent or refuse connections before it is suspected. Set it for service "
        "meshes and live migration.",
        trade_off="Too low: a restarting proxy or a frozen virtual machine counts as a death. Too high: every crash is "
        "detected that much later.",
        alike=True,
    )
    reap_after: float = _setting(
        _DETECTOR.reap_after,
        rule=Time(low=1, high=315_360_000),
        help="How long a dead or departed member stays listed, counted from its last accusation or its departure.",
        trade_off="Too low: the sides of a long partition reap each other, and only seeds can reunite them. Too high: "
        "member lists fill up with former members.",
        flag="--reap-after",
        alike=True,
    )
    voter: Switch = _setting(  # noqa: RUF009 - it makes the field
        "on",
        rule=Choice(words=get_args(Switch)),
        help="Whether this node counts towards the majority. Set it to off on workers that run beside daemons.",
        trade_off="Any number of non-voters can fail without costing the majority, but they have none without voters.",
        flag="--voter",
    )
    strict_conditions: Switch = _setting(  # noqa: RUF009 - it makes the field
        "off",
        rule=Choice(words=get_args(Switch)),
        help="Let a majority of the site's voters confirm each conditional write. Set it on all nodes of a site.",
        trade_off="With on, a node without a majority rejects conditional writes. With off, a partition can erase the "
        "updates of one side.",
        flag="--strict-conditions",
    )
    initial_voters: tuple[str, ...] = _setting(
        (),
        rule=NameList(),
        help="The node IDs of the site's voters. With strict_conditions, a new site begins only with all of them.",
        trade_off="With the list, a site that has lost most disks needs `members forget --absent`. Without it, empty "
        "nodes can take their site for new, and overwrite acknowledged writes.",
        default="none",
        flag="--initial-voters",
    )
    retire_members: Switch = _setting(  # noqa: RUF009 - it makes the field
        "on",
        rule=Choice(words=get_args(Switch)),
        help="Free the origins and counter shares of past members.",
        trade_off="With off on every node, memory and joins grow with each past member.",
    )
    history_prefixes: tuple[str, ...] = _setting(
        (),
        rule=PrefixList(),
        help="The keys whose replaced and deleted values the node keeps in a local journal.",
        trade_off="A deleted secret stays readable in the journal. Without a journal, a write that loses a conflict is "
        "gone.",
        flag="--history-prefixes",
        default="none",
    )
    history_max_bytes: int = _setting(
        64 << 20,
        rule=Number(kind=int, low=1 << 20, high=1 << 36, unit="bytes"),
        help="The size of the journal, beyond which its oldest values are removed. A node without a data directory "
        "keeps the journal in memory.",
        trade_off="Too low: a burst of writes pushes out older values. Too high: the journal fills the disk or the "
        "memory.",
    )
    history_retention: float = _setting(
        30 * 86400.0,
        rule=Time(low=1, high=315_360_000),
        help="How long the journal keeps a value after it was replaced or deleted.",
        trade_off="Too low: a value is gone before anybody misses it. Too high: deleted secrets stay for that long.",
    )
    log_format: LogFormat = _setting(  # noqa: RUF009 - it makes the field
        "auto",
        rule=Choice(words=get_args(LogFormat)),
        help="The format of the log on stderr. auto selects console on a terminal, and json otherwise.",
        flag="--log-format",
        live=True,
    )
    log_level: LogLevel = _setting(  # noqa: RUF009 - it makes the field
        "info",
        rule=Choice(words=get_args(LogLevel)),
        help="The minimum level of the events that are logged.",
        trade_off="debug adds failed rounds and verbose gRPC output. error hides the warnings that precede failures.",
        flag="--log-level",
        live=True,
    )
    tracing: Switch = _setting(  # noqa: RUF009 - it makes the field
        "off",
        rule=Choice(words=get_args(Switch)),
        help="Record OpenTelemetry spans for the traces that clients start.",
    )
    max_value_bytes: int = _setting(
        _LIMITS.max_value_bytes,
        rule=Number(kind=int, low=1, high=2 * 1024 * 1024, unit="bytes"),
        help="The maximum size of a value that clients may write to a key. It also limits event payloads, between "
        "64 KiB and 1 MiB.",
        trade_off="Too low: writes are rejected. Too high: one value delays all other traffic on its connection.",
        alike=True,
    )
    max_records: int = _setting(
        _LIMITS.max_records,
        rule=Number(kind=int, low=1, high=1_000_000_000),
        help="The maximum number of records that the node holds.",
        trade_off="Too low: writes are rejected although memory is free. Too high: the node runs out of memory and is "
        "killed.",
        alike=True,
    )
    max_watchers: int = _setting(
        _LIMITS.max_watchers,
        rule=Number(kind=int, low=0, high=100_000),
        help="The maximum number of concurrent watches and subscriptions.",
        trade_off="Too low: watchers are rejected. Too high: under heavy writes, watchers fall behind and are "
        "disconnected.",
    )
    failover_grace: float = _setting(
        30.0,
        rule=Time(low=0, high=3600),
        help="How long a service instance on another machine stays in lookups after its node is lost, so that its "
        "client can fail over. Set 0 if the clients are containers on their node's machine.",
        trade_off="Too low: healthy instances vanish with their node. Too high: an instance that dies together with "
        "its node stays in lookups.",
    )
    client_engine: ClientEngine = _setting(  # noqa: RUF009 - it makes the field
        "grpcio",
        rule=Choice(words=get_args(ClientEngine)),
        help="The gRPC implementation of the daemon's client port. `nghttp2` serves stock gRPC clients several times "
        "as fast, and needs the extra of that name. Embedded nodes always use `grpcio`.",
        trade_off="grpcio needs more CPU for each call. nghttp2 depends on a Python binding that is alpha software.",
    )
    client_acceptors: int = _setting(
        1,
        rule=Number(kind=int, low=1, high=16),
        help="The number of grpcio servers that share the client port, on Linux. With 16, many concurrent stock gRPC "
        "clients get more writes per second. Raise it only if the node has its own network namespace or user.",
        trade_off="Too low: concurrent unary writes share few commits. Too high: above 1, another program of the same "
        "user can bind the port with SO_REUSEPORT, as gRPC servers do by default, and gets some of the connections.",
    )
    max_connection_age: float = _setting(
        3600.0,
        rule=Time(low=0, high=604_800),
        help="The age, with 10 % jitter, at which a client must reconnect; 0 means never. Calls in progress continue.",
        trade_off="Too low: frequent reconnects. Too high: new nodes behind one DNS name or load balancer get no "
        "stock gRPC clients.",
    )

    def __post_init__(self) -> None:
        values: dict[str, Any] = {}
        problems = []
        profile = PROFILES[self.profile] if self.profile in tuple(PROFILES) else {}
        for name, setting in SETTINGS.items():
            given = getattr(self, name)
            if isinstance(given, _ByProfile):
                given = profile.get(name, float(given))
            try:
                values[name] = setting.rule.check(given)
            except ValueError as error:
                problems.append(_invalid_value_message(name, "argument", given, str(error)))
        problems += _complete_and_check(values, lambda _: "argument")
        _raise_problems(problems)
        for name, value in values.items():
            object.__setattr__(self, name, value)

    @classmethod
    def from_env(cls, **overrides: Any) -> Config:
        """Read the settings as `gossip-grpc node` does: from `GOSSIP_` variables, and the file in `GOSSIP_CONFIG`.

        Keyword arguments override both. Settings that look like mistakes are logged to the logger `gossip_grpc`.

        Raises:
            ConfigError: the configuration is invalid. The message has one line for each problem.
        """
        if unknown := overrides.keys() - SETTINGS.keys():
            raise TypeError(f"unexpected keyword argument: {parsing.unknown_name_message(min(unknown), SETTINGS)}")
        loaded = load(flags={}, environ=os.environ, file=None, arguments=overrides)
        warnings, source = list(loaded.warnings), loaded.sources["client_engine"]
        if loaded.config.client_engine != "grpcio" and not source.startswith(f"environment {DEFAULTS_PREFIX}"):
            warnings.append(f"client_engine ({source}): has no effect in an embedded node, which always uses grpcio")
        for warning in warnings:
            logging.getLogger("gossip_grpc").warning("a setting may be wrong: %s", warning)
        return loaded.config

    @property
    def limits(self) -> Limits:
        """The limits that the core enforces."""
        return Limits(
            max_value_bytes=self.max_value_bytes, max_records=self.max_records, max_watchers=self.max_watchers
        )

    @property
    def detector(self) -> DetectorSettings:
        """The settings of the failure detector."""
        return DetectorSettings(
            heartbeat_interval=self.heartbeat_interval,
            acceptable_pause=self.acceptable_pause,
            acceptable_outage=self.acceptable_outage,
            reap_after=self.reap_after,
        )

    @property
    def peer_timeouts(self) -> PeerTimeouts:
        """The timeouts of connections to peers."""
        return WAN_TIMEOUTS if self.profile == "wan" else LAN_TIMEOUTS

    def peer_address(self, port: int) -> str:
        """Return the HOST:PORT to advertise to peers, given the port that the peer listener has bound."""
        host, given = addresses.parse(self.advertise or self.peer_listen)
        return addresses.join(host, given or port)

    def client_address(self, port: int) -> str:
        """Return the HOST:PORT to advertise to clients, given the bound port. Empty by default for a Unix socket."""
        if addresses.is_socket(self.client_listen):
            return self.advertise_client
        host, given = addresses.parse(self.advertise_client or self.client_listen)
        if addresses.is_wildcard(host):
            host = addresses.parse(self.advertise or self.peer_listen).host
        return addresses.join(host, given or port)


SETTINGS: dict[str, SettingRule] = {field.name: field.metadata["setting"] for field in dataclasses.fields(Config)}
"""All settings by name, in the order of `Config`."""


@dataclass(frozen=True)
class Loaded:
    """A configuration, with the source of each value.

    Attributes:
        sources: by setting: "flag --zone", "environment GOSSIP_STRATEGY", "file node.toml", "profile wan" or "default".
        ignored: variables that start with GOSSIP_ but were injected by Kubernetes or Docker.
        warnings: a warning for each accepted value that looks like a mistake, or has no effect.
    """

    config: Config
    sources: dict[str, str]
    ignored: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


class _GivenValues:
    """Collects the values of all sources, the weakest source first. The errors of invalid ones go to `problems`."""

    def __init__(self, problems: list[str]) -> None:
        self.values = defaults()
        self.sources = dict.fromkeys(SETTINGS, "default")
        self.invalid: set[str] = set()
        self.suspicious: list[str] = []
        self._problems = problems
        self._tags: dict[str, Any] = {}  # by source, including those that another source replaces

    def set_value(self, name: str, source: str, given: object, convert: Callable[[Any], object]) -> None:
        try:
            value = convert(given)
        except ValueError as error:
            self._problems.append(_invalid_value_message(name, source, given, str(error)))
            self.invalid.add(name)
            if name == "tags" and isinstance(given, Mapping):  # such as `join = [...]` below [tags]
                self._problems += ineffective.list_misplaced_settings(given, source, self.values)
            return
        self.values[name], self.sources[name] = value, source
        if name == "tags":
            self._tags[source] = value
        if warning := likely_mistake(SETTINGS[name].rule, given, value):
            self.suspicious.append(f"{name} ({source}): {warning}")

    def set_flags(self, flags: Mapping[str, object]) -> None:
        for name, given in flags.items():
            setting = SETTINGS.get(name)
            if setting is None or not setting.flag:
                raise TypeError(f"there is no flag for {name!r}")
            if given not in (None, (), []):
                convert = getattr(setting.rule, "from_flags", None) if isinstance(given, list | tuple) else None
                self.set_value(name, f"flag {setting.flag}", given, convert or setting.rule.check)

    def list_ineffective(self, environ: Mapping[str, str]) -> Iterable[str]:
        """Yield a warning for everything that looks like a setting, and has no effect."""
        for source, tags in self._tags.items():
            yield from ineffective.list_misplaced_settings(tags, source, self.values)
        changed = {  # a deployment tool sets its defaults without knowing the other settings
            name: self.sources[name]
            for name, default in defaults().items()
            if self.values[name] != default and not self.sources[name].startswith(f"environment {DEFAULTS_PREFIX}")
        }
        yield from ineffective.list_unmet_requirements(self.values, changed)
        yield from ineffective.list_ignored_variables(environ, self.values)


def load(
    *,
    flags: Mapping[str, object],
    environ: Mapping[str, str],
    file: Path | str | None,
    arguments: Mapping[str, object] | None = None,
) -> Loaded:
    """Load the configuration. Precedence is flags, environment, TOML file, `DEFAULTS_PREFIX`, profile, defaults.

    Every given value is validated, even if another source overrides it.

    Args:
        flags: command-line values by setting, typed or as text. None and empty sequences count as not given. Tags may
            be a sequence of NAME=VALUE.
        environ: the environment. Empty variables and those without one of the two prefixes are ignored.
        file: the TOML file; None to use GOSSIP_CONFIG.
        arguments: keyword arguments of `Config`, which override all other sources.

    Raises:
        ConfigError: the configuration is invalid. The message has one line for each problem.
    """
    path = parsing.unquote(str(file) if file is not None else environ.get("GOSSIP_CONFIG", ""))
    table, problems = _read_file(path)
    readable = not problems
    collected = _GivenValues(problems)
    values, sources, set_value = collected.values, collected.sources, collected.set_value
    if parsing.unquote(text := environ.get(OPTIONAL_ENGINE, "")):
        set_value("client_engine", f"environment {OPTIONAL_ENGINE}", text, SETTINGS["client_engine"].rule.check)
    for name, known in SETTINGS.items():
        if parsing.unquote(text := environ.get(variable := DEFAULTS_PREFIX + name.upper(), "")):
            set_value(name, f"environment {variable}", text, known.rule.check)
    for name, given in table.items():
        if name in SETTINGS:
            set_value(name, f"file {path}", given, SETTINGS[name].rule.check)
        else:
            problems.append(
                _unknown_setting_message(format_value(name), f"file {path}", name, SETTINGS, "correct or remove it")
            )
    variables = {PREFIX + name.upper(): name for name in SETTINGS}
    accepted = [*variables, *OTHER_VARIABLES, *LIMITER_VARIABLES]
    ignored = tuple(sorted(name for name, text in environ.items() if _SERVICE_LINK.fullmatch(f"{name}={text}")))
    for variable, text in sorted(environ.items()):
        if variable in variables and parsing.unquote(text):
            name = variables[variable]
            set_value(name, f"environment {variable}", text, SETTINGS[name].rule.check)
        elif variable.startswith(PREFIX) and variable not in {*accepted, *HANDLER_VARIABLES, *ignored}:
            # Do not show its value, which may be a secret.
            problems.append(
                _unknown_setting_message(variable, "environment", variable, accepted, f"correct or unset {variable}")
            )
    collected.set_flags(flags)
    suspicious = [*collected.suspicious, *_replace_missing_engine(values, sources)]
    for name, value in (arguments or {}).items():
        set_value(name, "argument", value, SETTINGS[name].rule.check)
    if readable:
        valid = {name: value for name, value in values.items() if name not in collected.invalid}
        problems += _complete_and_check(valid, lambda name: sources[name])
    _raise_problems(problems)
    config = Config(**values)
    by_profile = _find_profile_sources(config.profile, sources)
    listed = (f"initial_voters ({sources['initial_voters']}): {text}" for text in _check_initial_voters(config))
    return Loaded(
        config,
        sources | by_profile,
        ignored,
        (*suspicious, *listed, *collected.list_ineffective(environ)),
    )


def _find_profile_sources(profile: str, sources: Mapping[str, str]) -> dict[str, str]:
    """Return the sources of the settings whose values come from a chosen profile."""
    names = PROFILES[profile] if sources["profile"] != "default" else {}
    return {name: f"profile {profile}" for name in names if sources[name] == "default"}


def _replace_missing_engine(values: dict[str, Any], sources: dict[str, str]) -> list[str]:
    """Fall back from an engine that a deployment tool has chosen without knowing the image. Returns a warning."""
    source = sources["client_engine"]
    is_suggested = values["client_engine"] == "nghttp2" and source.startswith(f"environment {DEFAULTS_PREFIX}")
    if not is_suggested or importlib.util.find_spec("ngh2") is not None:
        return []
    values["client_engine"], sources["client_engine"] = "grpcio", "default"
    return [f"client_engine ({source}): the extra nghttp2 is missing, so the node uses grpcio"]


def _check_initial_voters(config: Config) -> Iterable[str]:
    """Yield warnings. None is an error, because each occurs during some rolling change of a correct site."""
    listed, own = config.initial_voters, config.node_id
    if not listed:
        return
    if config.strict_conditions != "on":
        yield "the list has no effect without strict_conditions"
    elif own not in listed:
        if config.voter == "on":
            yield f"the list lacks this node's ID, {own}. Add it on each node of the site, or set voter to off"
    elif config.voter == "off" and config.profile != "wan":
        yield f"the list has {own}, but voter is off, so the node loses its vote once the site has begun"
    elif not config.data_dir:
        yield f"the list has {own}, but without data_dir the node loses its vote in each crash"


def _read_file(path: str) -> tuple[dict[str, Any], list[str]]:
    """Return the settings in a TOML file (none for an empty path), and the problem if it cannot be read."""
    try:
        return input_files.read_toml(expand_home(path)) if path else {}, []
    except (ConfigError, ValueError) as error:
        return {}, [str(error)]


def defaults() -> dict[str, Any]:
    """Return the declared default of each setting. None of them depends on the machine."""
    return {
        field.name: {} if field.default is dataclasses.MISSING else field.default
        for field in dataclasses.fields(Config)
    }


def _complete_and_check(values: dict[str, Any], source: Callable[[str], str]) -> list[str]:
    """Fill in the default node id, and return the problems with settings that depend on each other.

    Args:
        values: the valid values by setting. Invalid ones are absent.
        source: returns the source of a setting's value.
    """
    problems = []
    if values.get("node_id") == "":
        host_name = socket.gethostname()
        if is_name(host_name):
            values["node_id"] = host_name
        else:
            problems.append(
                f"node_id (host name): got {format_value(host_name)}, expected {_NAME_SYNTAX}; {_how_to_set('node_id')}"
            )
    problems += _port_conflicts(values, source)
    problems += filter(None, (_security_problem(listener, values, source) for listener in TLS_SETTINGS))
    problems += filter(None, (_plain_port_problem(name, values, source) for name in ("http_listen", "dns_listen")))
    certificates = ("cluster_key_file", "client_tls_cert", "peer_tls_cert")
    if values.get("http_tls", "off") != "off" and not any(values.get(name, True) for name in certificates):
        problems.append(
            f"http_tls ({source('http_tls')}): got {format_value(values['http_tls'])}, but the node has no "
            f"certificate; {_how_to_set('cluster_key_file')}, or set client_tls_cert"
        )
    size = Tags.size(values.get("tags", {}))
    if size > _LIMITS.max_tags_bytes:
        problems.append(
            f"tags ({source('tags')}): got {size:,} bytes of names and values, expected at most "
            f"{_LIMITS.max_tags_bytes:,}; shorten them"
        )
    return problems


def _port_conflicts(values: Mapping[str, Any], source: Callable[[str], str]) -> Iterable[str]:
    """Yield a problem for each pair of listeners that use the same port."""
    given = {name: values[name] for name in LISTENERS if values.get(name)}
    listen = {name: addresses.parse(text) for name, text in given.items() if not addresses.is_socket(text)}
    for (first, one), (second, other) in itertools.combinations(listen.items(), 2):
        same_host = one.host == other.host or one.is_wildcard or other.is_wildcard
        if same_host and one.port == other.port != 0:
            yield (
                f"{second} ({source(second)}): {format_value(values[second])} uses the same port as {first} "
                f"({source(first)}), which is {format_value(values[first])}; {_how_to_set(second)} to another port"
            )


def _security_problem(listener: str, values: Mapping[str, Any], source: Callable[[str], str]) -> str:
    """Return the problem with a listener's TLS settings; empty if there is none."""
    own, name = TLS_SETTINGS[listener], f"{listener}_listen"
    if not {*own, name, "cluster_key_file", "insecure"} <= values.keys():
        return ""
    given = [setting for setting in own if values[setting]]
    missing = [setting for setting in own if not values[setting]]
    if missing == ["client_tls_ca"] and values.get("access_file"):
        missing = []
    if given and missing:
        return (
            f"{given[0]} ({source(given[0])}): got {format_value(values[given[0]])}, but not {' and '.join(missing)}; "
            f"TLS needs all of {', '.join(own)}; {_how_to_set(missing[0])}"
        )
    if addresses.is_socket(values[name]):
        if not given:
            return ""
        return (
            f"{given[0]} ({source(given[0])}): got {format_value(values[given[0]])}, "
            f"but {name} is a Unix socket, which uses "
            f"file permissions instead of TLS; remove {', '.join(given)}"
        )
    return _exposure_problem(name, values, source, secured=bool(given))


def _exposure_problem(name: str, values: Mapping[str, Any], source: Callable[[str], str], *, secured: bool) -> str:
    """Return the problem if other machines can reach a listener that has no TLS; otherwise an empty string."""
    has_key = values["cluster_key_file"] and (name == "peer_listen" or values.get("client_tls", "on") == "on")
    if secured or has_key or values["insecure"] == "on" or addresses.parse(values[name]).is_loopback:
        return ""
    if values["cluster_key_file"]:
        return (
            f"client_tls ({source('client_tls')}): got 'off', but "
            f"{name} ({source(name)}) is {format_value(values[name])}, "
            f"which is reachable from other machines; remove client_tls, or set {name} to a loopback address such as "
            "127.0.0.1"
        )
    return (
        f"{name} ({source(name)}): {format_value(values[name])} is "
        "reachable from other machines, but TLS is not configured; "
        "listen on 127.0.0.1, start all nodes with --cluster-key-file cluster.key (create it with: gossip-grpc key "
        "new > cluster.key), or use --insecure on a trusted network"
    )


def _plain_port_problem(name: str, values: Mapping[str, Any], source: Callable[[str], str]) -> str:
    """Check the exposure of the HTTP or DNS port. The client port's TLS settings count for both."""
    if not {name, "client_tls_cert", "cluster_key_file", "insecure"} <= values.keys():
        return ""
    return values[name] and _exposure_problem(name, values, source, secured=bool(values["client_tls_cert"]))


def _raise_problems(problems: list[str]) -> None:
    if problems:
        raise ConfigError("\n".join(parsing.escape_controls(" ".join(problem.splitlines())) for problem in problems))


def _invalid_value_message(name: str, source: str, given: object, detail: str) -> str:
    """Return the error line for a value that violates its rule."""
    kind, _, place = source.partition(" ")
    advice = {
        "argument": f"change or omit {name}",
        "flag": f"change or omit {place}",
        "environment": f"change or unset {place}",
        "file": f"change or remove {name} in {place}",
    }[kind]
    because = f" ({detail})" if detail else ""
    return f"{name} ({source}): got {format_value(given)}{because}, expected {SETTINGS[name].rule.allowed}; {advice}"


def _unknown_setting_message(name: str, source: str, given: str, names: Iterable[str], advice: str) -> str:
    """Return the error line for an unknown setting."""
    near = parsing.nearest_name(given, names)
    meant = f"did you mean {near}? " if near else ""
    return f"{name} ({source}): unknown setting (see docs/configuration.md); {meant}{advice}"


def _how_to_set(name: str) -> str:
    """Return advice on how to set a setting that has a flag."""
    return f"set {SETTINGS[name].flag} or {PREFIX}{name.upper()} or {name} in the TOML file"
