"""Finds out within milliseconds whether another host's node is reachable. Starting a node takes about a second."""

import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from gossip_grpc.client.limiter.host.settings import split_address
from gossip_grpc.common.srv_names import is_srv_name
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.directories import DirectoryLock, read_small_file, replace_small_file
from gossip_grpc.process.runtime.srv_lookup import look_up_srv

HOST_CONNECT_TIMEOUT = 0.25
"""Seconds after which a host that neither accepts nor refuses a connection counts as unreachable."""

HOST_SEARCH_TIMEOUT = 1.0
"""Seconds for a whole search, including DNS."""

SEARCH_POLL_INTERVAL = 0.001

_HOSTS_FILE = "other-hosts"


def save_other_hosts(directory: Path, addresses: Sequence[str]) -> None:
    """Remember some peers of the node. The host that is the only seed has no other way to find them."""
    with suppress(OSError):
        replace_small_file(directory / _HOSTS_FILE, " ".join(addresses))


def find_other_host(config: Config, directory: Path, timeout: float = HOST_SEARCH_TIMEOUT) -> str | None:
    """Return the address of a seed or a former peer that accepts connections, other than this host's own node."""
    found: list[str] = []
    threads: list[threading.Thread] = []

    def start_probe(address: str) -> None:
        # unsupervised: it ends with its connection attempt
        thread = threading.Thread(target=probe, args=(address,), name="gossip-grpc host search", daemon=True)
        with suppress(RuntimeError):  # the interpreter is exiting
            thread.start()
            threads.append(thread)

    def probe(address: str) -> None:
        with suppress(OSError, ValueError):
            if is_srv_name(address):
                for target in look_up_srv(address):
                    start_probe(target)
                return
            with socket.create_connection(split_address(address), HOST_CONNECT_TIMEOUT) as connection:
                if not _is_own_node(connection, directory):
                    found.append(address)

    deadline = time.monotonic() + min(timeout, HOST_SEARCH_TIMEOUT)
    for address in {*config.join, *read_small_file(directory / _HOSTS_FILE).split()}:
        start_probe(address)
    while not found and any(thread.is_alive() for thread in threads) and time.monotonic() < deadline:
        time.sleep(SEARCH_POLL_INTERVAL)
    return found[0] if found else None


def _is_own_node(connection: socket.socket, directory: Path) -> bool:
    """Whether a connection leads to the port of a node that runs in this directory."""
    host, port = connection.getpeername()[:2]
    own_hosts = {host}
    if host == connection.getsockname()[0] or host == "127.0.1.1":  # Debian's address for the machine's own name
        own_hosts.add("127.0.0.1")  # a node that listens on all addresses publishes this one
    published = filter(None, map(read_small_file, directory.glob("*/peer-address")))
    if not any(own_host in own_hosts and own_port == port for own_host, own_port in map(split_address, published)):
        return False
    node_lock = DirectoryLock(directory)
    try:
        return not node_lock.try_acquire()
    finally:
        node_lock.release()
