"""Slots: the node identities that the workers of one machine pass on to their successors.

Every node that starts without state is a new origin, with its own share of each counter. An application server
that recycles workers would create thousands a day. So a worker locks the first free slot, which is a directory with a
node ID and a data directory, and continues as the node that used it before. Members, origins and counter shares then
grow with the number of concurrent workers, and not with time.
"""

import dataclasses
import re
import secrets
import shutil
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from gossip_grpc.common import paths
from gossip_grpc.common.platforms.locks import try_lock
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.directories import (
    DirectoryLock,
    prepare_slots_directory,
    read_small_file,
    replace_small_file,
)

MAX_ID_PREFIX_LENGTH = 110
"""Leaves room for the slot's number and a random suffix in a node ID."""


@contextmanager
def worker_slot(config: Config) -> Iterator[Config]:
    """Let an embedded node continue as an earlier worker of this machine, instead of joining as a new member.

    Locks the first free slot until the block or the process ends, and yields `config` with the slot's node ID and data
    directory. Start and stop the node inside the block. Workers share slots if their `cluster`, `join` and `node_id`
    are equal. A child that is forked before the node starts keeps the slot too, so that it can run the node.

    Args:
        config: the settings of all workers. `node_id` is the prefix of their IDs. `data_dir` holds the slots; by
            default they are in the temporary directory.

    Raises:
        ConfigError: the directory cannot be used, or a second worker has no `join` through which to find the first.
    """
    identity = f"{config.cluster} {sorted(config.join)} {config.node_id}"
    with ExitStack() as stack:
        try:
            slot = WorkerSlot.acquire_first_free(prepare_slots_directory(config.data_dir, identity))
            stack.callback(slot.release)
            slot.may_pass_to_child = True
            node_id = slot.load_node_id(config.node_id)
        except OSError as error:
            raise ConfigError(f"data_dir: cannot create a worker slot: {error}") from error
        if not slot.is_first and not config.join:  # another worker holds an earlier slot
            raise ConfigError(
                "join: another worker is running, but without a seed each would be a cluster of its own; set join to "
                "the peer address of a daemon, and voter to off"
            )
        yield dataclasses.replace(config, node_id=node_id, data_dir=str(slot.data_dir))


class WorkerSlot(DirectoryLock):
    """A node ID and a data directory, for the process that holds the lock."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.is_first = path.name == "0"
        self.data_dir = path / "data"
        self.may_pass_to_child = False

    def is_kept_by_child(self) -> bool:
        """Whether the child may be meant to run the slot's node, because no ancestor has started it."""
        storage = sys.modules.get("gossip_grpc.node.storage.data_directory")  # a process without it runs no node
        return self.may_pass_to_child and not (storage and storage.is_used_by_parent(self.data_dir))

    @classmethod
    def acquire_first_free(cls, directory: Path) -> WorkerSlot:
        """Lock the first free slot in a directory."""
        number = 0
        while True:
            (path := directory / str(number)).mkdir(exist_ok=True)
            if (slot := cls(path)).try_acquire():
                return slot
            number += 1

    @contextmanager
    def try_seed_lock(self) -> Iterator[bool]:
        """Yield whether this worker may bind a seed address now. gRPC prints an error if two workers race for one."""
        with (self._path.parent / "seed.lock").open("ab") as lock:
            yield try_lock(lock.fileno())

    def load_node_id(self, prefix: str = "") -> str:
        """Return the slot's node ID, which is created at first use from `prefix` or the host name."""
        if node_id := read_small_file(self._path / "node-id"):
            return node_id
        prefix = prefix or re.sub(r"[^\w.-]", "-", socket.gethostname(), flags=re.ASCII)
        node_id = f"{prefix[:MAX_ID_PREFIX_LENGTH]}-{self._path.name}-{secrets.token_hex(3)}"
        self.discard_state()
        replace_small_file(self._path / "node-id", node_id)
        return node_id

    def discard_state(self) -> None:
        """Delete the node ID and the data, so that the next node in this slot is a new member."""
        (self._path / "node-id").unlink(missing_ok=True)
        shutil.rmtree(self.data_dir, ignore_errors=True)

    def has_database(self) -> bool:
        """Whether the slot has data. Cleaners of the temporary directory may delete it at any time."""
        return paths.exists(self.data_dir / "state.db")

    def read_peer_address(self) -> str:
        """The address of the slot's latest node; empty for a new slot."""
        return read_small_file(self._path / "peer-address")

    def publish_peer_address(self, address: str) -> None:
        """Let other workers of this machine find the node, even while no seed is running."""
        replace_small_file(self._path / "peer-address", address)

    def read_sibling_addresses(self) -> list[str]:
        """The peer addresses of the other slots."""
        others = sorted(path for path in self._path.parent.iterdir() if path != self._path)
        return [address for path in others if (address := read_small_file(path / "peer-address"))]
