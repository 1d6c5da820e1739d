"""The rules for settings that depend on each other, such as a listener and its TLS. No check uses the network."""

import itertools
import socket
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Any

from gossip_grpc.core.model.limits import Limits, is_name
from gossip_grpc.process.config import addresses
from gossip_grpc.process.config.node_settings import (
    LISTENERS,
    NAME_SYNTAX,
    PREFIX,
    SETTINGS,
    TLS_SETTINGS,
)
from gossip_grpc.process.config.rules import (
    Tags,
    format_value,
)

MAX_PREFIX_BYTES = 1_024
"""The limit on `conditional_prefixes`, which each voter announces in its member record."""

MIN_ROUNDS_BEFORE_REAPING = 3
"""With fewer, nodes that have lost their links keep bringing a reaped member back to each other."""


def complete_and_check(values: dict[str, Any], source: Callable[[str], str]) -> list[str]:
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
                f"node_id (host name): got {format_value(host_name)}, expected {NAME_SYNTAX}; {_how_to_set('node_id')}"
            )
    if values.get("data_dir") and values.get("in_memory") == "on":
        problems.append(
            f"in_memory ({source('in_memory')}): a node cannot also have a data_dir ({source('data_dir')}); remove one"
        )
    problems += _port_conflicts(values, source)
    problems += filter(None, (_security_problem(listener, values, source) for listener in TLS_SETTINGS))
    problems += filter(None, (_plain_port_problem(name, values, source) for name in ("http_listen", "dns_listen")))
    problems += _open_peer_port_problems(values, source)
    if (size := len(",".join(values.get("conditional_prefixes", ())).encode())) > MAX_PREFIX_BYTES:
        problems.append(
            f"conditional_prefixes ({source('conditional_prefixes')}): got {size:,} bytes, expected at most "
            f"{MAX_PREFIX_BYTES:,}; give the site's keys a common prefix"
        )
    if values.get("reap_after", inf) < (
        least := round(MIN_ROUNDS_BEFORE_REAPING * values.get("gossip_interval", 0), 9)
    ):
        problems.append(
            f"reap_after ({source('reap_after')}): got {values['reap_after']:g}s, expected at least {least:g}s, or "
            f"{MIN_ROUNDS_BEFORE_REAPING} times gossip_interval, so that all nodes hear of a death in time"
        )
    size = Tags.size(values.get("tags", {}))
    if size > (most := Limits().max_tags_bytes):
        problems.append(
            f"tags ({source('tags')}): got {size:,} bytes of names and values, expected at most {most:,}; shorten them"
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


def _open_peer_port_problems(values: Mapping[str, Any], source: Callable[[str], str]) -> Iterable[str]:
    """Yield a problem if clients are restricted, but any local process could join the cluster and get all data."""
    listen = values.get("peer_listen")
    is_secured = any(values.get(name, True) for name in ("cluster_key_file", "peer_tls_cert"))
    if is_secured or values.get("insecure") != "off" or not (listen and addresses.parse(listen).is_loopback):
        return  # `_exposure_problem` reports an open port on any other address
    guards = [name for name in ("access_file", "client_tls_ca") if values.get(name)]
    if addresses.is_socket(values.get("client_listen", "")):
        guards.append("client_listen")
    for name in guards[:1]:
        yield (
            f"{name} ({source(name)}): {format_value(values[name])} restricts the clients, but any local process can "
            "read and write all data through the peer port, which has no TLS; start all nodes with --cluster-key-file "
            "cluster.key (create it with: gossip-grpc key new > cluster.key), or use --insecure"
        )


def _plain_port_problem(name: str, values: Mapping[str, Any], source: Callable[[str], str]) -> str:
    """Check the exposure of the HTTP or DNS port. The client port's TLS settings count for both."""
    if not {name, "client_tls_cert", "cluster_key_file", "insecure"} <= values.keys():
        return ""
    return values[name] and _exposure_problem(name, values, source, secured=bool(values["client_tls_cert"]))


def _how_to_set(name: str) -> str:
    """Return advice on how to set a setting that has a flag."""
    return f"set {SETTINGS[name].flag} or {PREFIX}{name.upper()} or {name} in the TOML file"
