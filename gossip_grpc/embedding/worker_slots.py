"""Slots: the node identities that the workers of one machine pass on to their successors.

Every node that starts without state is a new origin, with its own share of each counter. An application server
that recycles workers would create thousands a day. So a worker locks the first free slot, which is a directory with a
node ID and a data directory, and continues as the node that used it before. Members, origins and counter shares then
grow with the number of concurrent workers, and not with time.
"""

from __future__ import annotations

import dataclasses
import hashlib
import os
import re
import secrets
import shutil
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from gossip_grpc.config import Config
from gossip_grpc.errors import ConfigError
from gossip_grpc.platforms.locks import open_directory_lock, try_lock
from gossip_grpc.platforms.permissions import is_private_directory, user_temporary_directory
from gossip_grpc.runtime.process import Process, current_process, on_fork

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
        ConfigError: the directory cannot be used.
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
        yield dataclasses.replace(config, node_id=node_id, data_dir=str(slot.data_dir))


def prepare_slots_directory(data_dir: str, cluster_identity: str) -> Path:
    """Create the directory for the slots of one cluster on this host, below `data_dir` or the temporary directory.

    Raises:
        ConfigError: another user could have planted the default directory.
        OSError: it cannot be created.
    """
    root = Path(data_dir or user_temporary_directory())
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not data_dir and not is_private_directory(root):
        raise ConfigError(f"{root} is not a private directory of this user; remove it, or set the option data_dir")
    # The host name keeps clones of a machine or of a container image from sharing node IDs.
    directory = root / hashlib.sha256(f"{socket.gethostname()} {cluster_identity}".encode()).hexdigest()[:16]
    directory.mkdir(mode=0o700, exist_ok=True)
    return directory


class DirectoryLock:
    """An exclusive lock that ends with its process, and that a forked child does not keep."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._inode = 0

    def try_acquire(self) -> bool:
        """Take the lock, unless it has another holder."""
        _, descriptor = _open_locks[self] = current_process(), open_directory_lock(self._path)
        is_held = False
        try:
            if try_lock(descriptor):
                self._inode, is_held = self._path.stat().st_ino, True
        finally:
            if not is_held:
                self.release()
        return is_held

    def is_intact(self) -> bool:
        """Whether the locked directory is still at its path. Otherwise the lock excludes nobody."""
        with suppress(OSError):
            return self._path.stat().st_ino == self._inode
        return False

    def is_kept_by_child(self) -> bool:
        """Whether a process that has just been forked keeps the lock."""
        return False

    def release(self) -> None:
        """Release the lock, if it is held."""
        if entry := _open_locks.pop(self, None):
            os.close(entry[1])


_open_locks: dict[DirectoryLock, tuple[Process, int]] = {}  # the owner and the descriptor


def close_inherited_locks() -> None:
    """Close a forked child's copies, which would keep the locks held after the parent's end."""
    for lock, (process, _) in _open_locks.copy().items():
        if not process.is_current() and not lock.is_kept_by_child():
            lock.release()


on_fork(after_in_child=close_inherited_locks)


class WorkerSlot(DirectoryLock):
    """A node ID and a data directory, for the process that holds the lock."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.data_dir = path / "data"
        self.may_pass_to_child = False

    def is_kept_by_child(self) -> bool:
        """Whether the child may be meant to run the slot's node, because no ancestor has started it."""
        files = sys.modules.get("gossip_grpc.storage.files")  # a process that has not imported it runs no node
        return self.may_pass_to_child and not (files and files.is_used_by_parent(self.data_dir))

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
        if node_id := _read_text(self._path / "node-id"):
            return node_id
        prefix = prefix or re.sub(r"[^\w.-]", "-", socket.gethostname(), flags=re.ASCII)
        node_id = f"{prefix[:MAX_ID_PREFIX_LENGTH]}-{self._path.name}-{secrets.token_hex(3)}"
        self.discard_state()
        self._write_text("node-id", node_id)
        return node_id

    def discard_state(self) -> None:
        """Delete the node ID and the data, so that the next node in this slot is a new member."""
        (self._path / "node-id").unlink(missing_ok=True)
        shutil.rmtree(self.data_dir, ignore_errors=True)

    def has_database(self) -> bool:
        """Whether the slot has data. Cleaners of the temporary directory may delete it at any time."""
        return (self.data_dir / "state.db").exists()

    def read_peer_address(self) -> str:
        """The address of the slot's latest node; empty for a new slot."""
        return _read_text(self._path / "peer-address")

    def publish_peer_address(self, address: str) -> None:
        """Let other workers of this machine find the node, even while no seed is running."""
        self._write_text("peer-address", address)

    def read_sibling_addresses(self) -> list[str]:
        """The peer addresses of the other slots."""
        others = sorted(path for path in self._path.parent.iterdir() if path != self._path)
        return [address for path in others if (address := _read_text(path / "peer-address"))]

    def _write_text(self, name: str, text: str) -> None:
        temporary = self._path / f"{name}.new"
        temporary.write_text(text, encoding="utf-8")
        temporary.replace(self._path / name)


def _read_text(path: Path) -> str:
    with suppress(OSError, UnicodeError):
        return path.read_text(encoding="utf-8").strip("\0\n")  # a power failure can leave zeros
    return ""
