"""Turns seeds and options into the configuration of a host's node."""

import dataclasses
import os
from typing import Any

from gossip_grpc.common.parsing import is_loopback
from gossip_grpc.common.srv_names import is_srv_name
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.config import Config
from gossip_grpc.process.config.rules import AddressList

DEFAULT_SETTINGS = {
    "cluster": "limits",  # so that workers never join a cluster of daemons by accident
    "client_listen": "127.0.0.1:0",
    "bootstrap_alone": "on",  # counters merge correctly after a start alone
    "bootstrap_window": 1.0,
    "reap_after": 600.0,  # the nodes of machines and containers that are gone
}

_RESERVED_SETTINGS = {"node_id", "peer_listen", "join"}


def build_config(seeds: str, options: dict[str, Any]) -> Config:
    """Return the settings of all workers, in which the holder replaces `node_id` and `peer_listen`."""
    allowed = {field.name for field in dataclasses.fields(Config)} - _RESERVED_SETTINGS
    if unknown := options.keys() - allowed:
        raise ConfigError(
            f"unknown option {min(unknown)!r}; the options are the settings of a node except node_id, peer_listen "
            "and join, and in a storage URI also timeout, key_prefix and on_outage"
        )
    defaults = DEFAULT_SETTINGS | {"cluster_key_file": os.environ.get("GOSSIP_CLUSTER_KEY_FILE", "")}
    settings: dict[str, Any] = defaults | options | {"join": seeds}
    try:
        AddressList().check(seeds)
    except ValueError as error:  # the error of `Config` would name `join`, which the caller has not written
        raise ConfigError(f"invalid seeds {seeds!r}; expected HOST:PORT[,HOST:PORT], such as 127.0.0.1:7950") from error
    config = Config(node_id="worker", peer_listen="127.0.0.1:0", **settings)
    if not config.join:
        raise ConfigError("the URI needs at least one seed address, as in gossip+embedded://127.0.0.1:7950")
    if config.cluster_key_file and not os.access(config.cluster_key_file, os.R_OK):
        raise ConfigError(f"cannot read the cluster key file {config.cluster_key_file}")
    is_secured = config.cluster_key_file or config.peer_tls_cert or config.insecure == "on"
    if not is_secured and not is_single_host(config):
        raise ConfigError(
            "a seed is not on loopback, so the workers need a cluster key. Create one with `gossip-grpc key new`, and "
            "add ?cluster_key_file=PATH to the URI or set GOSSIP_CLUSTER_KEY_FILE"
        )
    return config


def identify_cluster(config: Config) -> str:
    return f"{config.cluster} {sorted(config.join)}"


def is_single_host(config: Config) -> bool:
    return all(not is_srv_name(seed) and is_loopback(split_address(seed)[0]) for seed in config.join)


def split_address(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
