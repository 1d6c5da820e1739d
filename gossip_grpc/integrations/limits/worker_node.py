"""Runs the node of one worker process, for `gossip+embedded://`.

All workers have the same seeds. A supervisor thread starts the node in a slot (worker_slots.py), on a seed address if
one is local and free. It restarts the node if a seed address becomes free, so that new machines can always join.
"""

from __future__ import annotations

import atexit
import concurrent.futures.thread  # noqa: F401  registers its exit hook before ours, so that ours runs first
import dataclasses
import ipaddress
import logging
import os
import random
import socket
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from gossip_grpc import BlockingNode, ClusterKeyFile, Config, ConfigError, UnavailableError
from gossip_grpc.common.srv_names import is_srv_name
from gossip_grpc.embedding.worker_slots import WorkerSlot, prepare_slots_directory
from gossip_grpc.errors import NotNowError
from gossip_grpc.runtime.fork_safety import has_green_threads
from gossip_grpc.runtime.srv_lookup import look_up_srv

SUPERVISION_INTERVAL = 2.0
"""Mean seconds between two checks of the node and the seed addresses, and between attempts to start the node."""

MAX_BIND_ATTEMPTS = 5
"""Another process can take a port between the probe and the start of the node."""

STOP_TIMEOUT = 5.0
"""Seconds that the process waits at exit for its node to leave."""

DEFAULT_SETTINGS = {
    "cluster": "limits",  # so that workers never join a cluster of daemons by accident
    "client_listen": "127.0.0.1:0",
    "bootstrap_window": 1.0,  # requests wait meanwhile, and counters merge correctly after a start alone
    "reap_after": 600.0,  # the slots of machines and containers that are gone
}

_RESERVED_SETTINGS = {"node_id", "peer_listen", "join"}

_log = logging.getLogger("gossip_grpc.integrations.limits")
_worker_nodes: dict[str, WorkerNode] = {}


def get_worker_node(seeds: str, options: Mapping[str, Any]) -> WorkerNode:
    """Return the node for these seeds and settings, which all storages of a process share. It is not started yet.

    Raises:
        ConfigError: a seed or a setting is invalid.
    """
    config = _build_config(seeds, dict(options))
    return _worker_nodes.setdefault(repr(config), WorkerNode(config))


def check_native_threads(*, is_required: bool = True) -> None:
    """Raise `UnavailableError` if green threads rule out a node. Without `is_required`, only log that."""
    if has_green_threads():
        problem = (
            "gossip+embedded:// cannot work with gevent or eventlet; run `gossip-grpc node` and use a gossip:// URI, "
            "or use workers with native threads"
        )
        if is_required:
            raise UnavailableError(problem)
        _log.error("%s", problem)


def _stop_worker_nodes() -> None:
    for node in list(_worker_nodes.values()):
        node.stop()


# A node needs thread pools to stop, and these are already shut down when ordinary exit handlers run.
getattr(threading, "_register_atexit", atexit.register)(_stop_worker_nodes)


def _build_config(seeds: str, options: dict[str, Any]) -> Config:
    if isinstance(options.get("security"), ClusterKeyFile):
        options["cluster_key_file"] = options.pop("security").path
    allowed = {field.name for field in dataclasses.fields(Config)} - _RESERVED_SETTINGS
    if unknown := options.keys() - allowed:
        raise ConfigError(
            f"unknown option {min(unknown)!r}; the options are timeout, key_prefix, on_outage and the settings of a "
            "node, except node_id, peer_listen and join"
        )
    defaults = DEFAULT_SETTINGS | {"cluster_key_file": os.environ.get("GOSSIP_CLUSTER_KEY_FILE", "")}
    settings: dict[str, Any] = defaults | options | {"join": seeds}
    config = Config(node_id="worker", peer_listen="127.0.0.1:0", **settings)
    if not config.join:
        raise ConfigError("the URI needs at least one seed address, as in gossip+embedded://127.0.0.1:7950")
    if config.cluster_key_file and not os.access(config.cluster_key_file, os.R_OK):
        raise ConfigError(f"cannot read the cluster key file {config.cluster_key_file}")
    is_secured = config.cluster_key_file or config.peer_tls_cert or config.insecure == "on"
    if not is_secured and not _is_single_host(config):
        raise ConfigError(
            "a seed is not on loopback, so the workers need a cluster key. Create one with `gossip-grpc key new`, and "
            "add ?cluster_key_file=PATH to the URI or set GOSSIP_CLUSTER_KEY_FILE"
        )
    return config


class WorkerNode:
    """The node of this process, started on demand. All threads may use it.

    Args:
        config: the settings of all workers. `node_id` and `peer_listen` are replaced, and `data_dir` holds the slots.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._supervisors: dict[int, _NodeSupervisor] = {}  # by process ID, since a fork does not copy threads

    def wait_ready(self, timeout: float) -> BlockingNode:
        """Return the node once it accepts writes.

        Raises:
            UnavailableError: it has failed to start, or is not ready within `timeout` seconds.
        """
        supervisor = self._supervisors.get(os.getpid())
        if supervisor is None:
            check_native_threads()  # a server may patch threads after it has loaded the application
            created = _NodeSupervisor(self._config)
            # setdefault is atomic. A lock could be held by another thread at a fork.
            supervisor = self._supervisors.setdefault(os.getpid(), created)
            if supervisor is created:
                supervisor.start()
        return supervisor.wait_ready(timeout)

    def stop(self) -> None:
        """Leave the cluster gracefully, if the node runs in this process."""
        if supervisor := self._supervisors.pop(os.getpid(), None):
            supervisor.stop()


class _NodeSupervisor(threading.Thread):
    """Keeps one node running."""

    def __init__(self, config: Config) -> None:
        super().__init__(name="gossip-grpc worker node", daemon=True)
        self._config = config
        self._stopping = threading.Event()
        self._changed = threading.Condition()
        self._node: BlockingNode | None = None
        self._outcome: BlockingNode | Exception | None = None  # None while the node starts
        self._is_overdue = False  # after one request has timed out on this start, the others fail immediately

    def wait_ready(self, timeout: float) -> BlockingNode:
        outcome = self._outcome
        if outcome is None and not self._is_overdue:
            with self._changed:
                outcome = self._changed.wait_for(lambda: self._outcome, timeout)
                self._is_overdue = outcome is None
        if outcome is None:
            raise UnavailableError(f"the node of this worker was not ready within {timeout:g} s")
        if isinstance(outcome, Exception):
            raise UnavailableError(f"the node of this worker cannot start: {outcome}") from outcome
        return outcome

    def stop(self) -> None:
        self._stopping.set()
        if self._outcome is None and self._node is not None:
            self._node.stop()  # interrupts its wait for the seeds
        self.join(STOP_TIMEOUT)

    def run(self) -> None:
        while not self._stopping.is_set():
            try:
                self._run_node()
            except Exception as error:  # noqa: BLE001  callers get it, and the next attempt may succeed
                if str(error) != str(self._outcome) and not self._stopping.is_set():
                    _log.error("cannot start the node of this worker, retrying: %s", error)
                self._set_outcome(error)
                self._sleep()

    def _run_node(self) -> None:
        """Run a node until the process exits or the node must restart."""
        config = self._config
        slot = WorkerSlot(prepare_slots_directory(config.data_dir, f"{config.cluster} {sorted(config.join)}"))
        try:
            node = self._node = self._start_node(slot)
            try:
                if self._stopping.is_set():  # `stop` has found no node to interrupt
                    return
                slot.publish_peer_address(node.peer_address)
                node.wait_ready()
                self._set_outcome(node)
                self._monitor_node(node, slot)
                self._set_outcome(None)
            except UnavailableError:
                if not self._stopping.is_set():  # a node only stops by itself if a clone has its ID
                    slot.discard_state()
                raise
            finally:
                _stop_quietly(node)
        finally:
            slot.release()

    def _start_node(self, slot: WorkerSlot) -> BlockingNode:
        attempts_left = MAX_BIND_ATTEMPTS
        while True:
            attempts_left -= 1
            had_database = slot.has_database()
            try:
                with slot.try_seed_lock() as may_bind_seed:
                    node = BlockingNode(self._configure_node(slot, may_bind_seed=may_bind_seed))
                    node.start()
            except NotNowError:
                if not attempts_left:
                    raise
            except ConfigError as error:
                if not (had_database and attempts_left):
                    raise
                _log.warning("discarding the saved state of this worker's node: %s", error)
                slot.discard_state()
            else:
                return node

    def _configure_node(self, slot: WorkerSlot, *, may_bind_seed: bool) -> Config:
        host, port = _choose_listen_address(self._config, slot.read_peer_address(), may_bind_seed=may_bind_seed)
        # Publishing before reading means that of two workers that start together, at least one sees the other.
        slot.publish_peer_address(_join_address("127.0.0.1" if host in _WILDCARD_HOSTS else host, port))
        listen = _join_address(host, port)
        peers = dict.fromkeys([*self._config.join, *slot.read_sibling_addresses()])
        return dataclasses.replace(
            self._config,
            node_id=slot.load_node_id(),
            data_dir=str(slot.data_dir),
            peer_listen=listen,
            join=tuple(peer for peer in peers if peer != listen),  # it would wait for its own response
        )

    def _monitor_node(self, node: BlockingNode, slot: WorkerSlot) -> None:
        """Return when the node should stop or restart. Raise UnavailableError if it has stopped by itself."""
        port = _split_address(node.peer_address)[1]
        host = _split_address(node.config.peer_listen)[0]
        was_seed_free = False
        while self._sleep():
            if not slot.has_database():
                slot.discard_state()
                return
            node.peer_address  # noqa: B018  raises if the node has stopped
            seeds = list(_find_local_seeds(self._config))
            is_seed_free = (host, port) not in seeds and any(_probe_port(*seed) for seed in seeds)
            # The first sighting is not enough, because the successor of a recycled worker usually takes the address.
            if is_seed_free and was_seed_free:
                return
            was_seed_free = is_seed_free

    def _sleep(self) -> bool:
        """Wait for the next check, with jitter so that workers take turns. Return False if the process is exiting."""
        return not self._stopping.wait(SUPERVISION_INTERVAL * random.SystemRandom().uniform(0.5, 1.5))

    def _set_outcome(self, outcome: BlockingNode | Exception | None) -> None:
        with self._changed:
            self._outcome, self._is_overdue = outcome, False
            self._changed.notify_all()


def _stop_quietly(node: BlockingNode) -> None:
    """Stop without the warning about unconfirmed writes: workers often stop together, and the slot keeps their hits."""

    def is_relevant(record: logging.LogRecord) -> bool:
        message = record.getMessage()
        return not (message.startswith("no peer has confirmed") and node.config.node_id in message)

    node_log = logging.getLogger("gossip_grpc")
    node_log.addFilter(is_relevant)
    try:
        node.stop()
    finally:
        node_log.removeFilter(is_relevant)


_WILDCARD_HOSTS = ("0.0.0.0", "::")  # noqa: S104  only used with a cluster key, or with `insecure`


def _choose_listen_address(config: Config, former_address: str, *, may_bind_seed: bool) -> tuple[str, int]:
    """A free seed address, or else the slot's former port, which other nodes still know, or else any port."""
    seeds = list(_find_local_seeds(config))
    for seed in seeds:
        if may_bind_seed and _probe_port(*seed):
            return seed
    if seeds:
        host = seeds[0][0]
    elif _is_single_host(config):
        host = "127.0.0.1"
    else:
        host = _WILDCARD_HOSTS[any(":" in address for seed in _expand_seeds(config) for address in _resolve_host(seed))]
    former_port = _split_address(former_address)[1] if former_address else 0
    if (host, former_port) in seeds:
        former_port = 0
    return host, _probe_port(host, former_port) or _probe_port(host, 0)


def _find_local_seeds(config: Config) -> Iterator[tuple[str, int]]:
    """Yield the address to listen on for each seed that leads to this machine."""
    is_single_host = _is_single_host(config)
    for seed in _expand_seeds(config):
        for host in _resolve_host(seed):
            if _probe_port(host, 0):
                # Debian resolves a machine's own name to 127.0.1.1, while other machines get its real address.
                is_own_name = _is_loopback(host) and not is_single_host
                yield _WILDCARD_HOSTS[":" in host] if is_own_name else host, _split_address(seed)[1]
                break


def _expand_seeds(config: Config) -> Iterator[str]:
    """Yield the seeds as HOST:PORT, with the current addresses of each SRV name."""
    for seed in config.join:
        with suppress(OSError):
            yield from look_up_srv(seed) if is_srv_name(seed) else [seed]


def _resolve_host(address: str) -> list[str]:
    """The IP addresses of HOST:PORT, IPv4 first; none if the name does not resolve."""
    with suppress(OSError):
        entries = socket.getaddrinfo(*_split_address(address), type=socket.SOCK_STREAM)
        return sorted({str(entry[4][0]) for entry in entries}, key=lambda host: (":" in host, host))
    return []


def _probe_port(host: str, port: int) -> int:
    """Return the port if this process could listen on it, and otherwise 0. Port 0 finds a free port."""
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        # With this option a probe neither fails on closed connections nor disturbs another worker that binds.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host, port))
        return int(probe.getsockname()[1])
    return 0


def _is_single_host(config: Config) -> bool:
    return all(not is_srv_name(seed) and _is_loopback(_split_address(seed)[0]) for seed in config.join)


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def _split_address(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def _join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
