"""The private directories that the workers of one host share, and locks on them."""

import hashlib
import os
import socket
from contextlib import suppress
from pathlib import Path

from gossip_grpc.common import paths
from gossip_grpc.common.platforms.locks import open_directory_lock, try_lock
from gossip_grpc.common.platforms.permissions import (
    create_directories,
    find_user_variant,
    is_private_directory,
    user_temporary_directory,
)
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.runtime.process import Process, current_process, on_fork


def find_slots_directory(data_dir: str, cluster_identity: str) -> Path:
    """Return the path for this user's slots of one cluster on this host, and create its parent.

    The parent is `data_dir`, or else a private directory in the temporary directory.

    Raises:
        ConfigError: another user could have planted the default directory.
        OSError: the parent cannot be created.
    """
    if data_dir:
        create_directories(root := Path(data_dir))
    else:
        root = user_temporary_directory()
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not is_private_directory(root):
            raise ConfigError(f"{root} is not a private directory of this user; remove it, or set the option data_dir")
    # The host name keeps clones of a machine or of a container image from sharing node IDs.
    name = hashlib.sha256(f"{socket.gethostname()} {cluster_identity}".encode()).hexdigest()[:16]
    return find_user_variant(root / name)


def prepare_slots_directory(data_dir: str, cluster_identity: str) -> Path:
    """Like `find_slots_directory`, and create that directory."""
    while not paths.is_dir(directory := find_slots_directory(data_dir, cluster_identity)):
        directory.mkdir(mode=0o700, exist_ok=True)  # another user may be first
    return directory


def read_small_file(path: Path) -> str:
    """Return the text of a file; empty if it is missing or damaged."""
    with suppress(OSError, UnicodeError):
        return path.read_text(encoding="utf-8").strip("\0\n")  # a power failure can leave zeros
    return ""


def replace_small_file(path: Path, text: str) -> None:
    """Replace a file atomically. It must have a single writer."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.write_text(text, encoding="utf-8")
    temporary.replace(path)


class LockDescriptor:
    """The file descriptor behind a lock, which a forked child does not keep."""

    def adopt(self, descriptor: int) -> int:
        """Own a descriptor until `release`, and return it."""
        _open_locks[self] = current_process(), descriptor
        return descriptor

    def is_kept_by_child(self) -> bool:
        """Whether a process that has just been forked keeps the lock."""
        return False

    def release(self) -> None:
        """Release the lock, if it is held."""
        if entry := _open_locks.pop(self, None):
            os.close(entry[1])


class DirectoryLock(LockDescriptor):
    """A lock on a directory, which ends with its process."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._inode = 0

    def try_acquire(self, *, shared: bool = False) -> bool:
        """Take the lock, unless it has another holder. Shared locks do not exclude each other."""
        descriptor = self.adopt(open_directory_lock(self._path))
        is_held = False
        try:
            if try_lock(descriptor, shared=shared):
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


_open_locks: dict[LockDescriptor, tuple[Process, int]] = {}  # the owner and the descriptor


def _close_inherited_locks() -> None:
    """Close a forked child's copies, which would keep the locks held after the parent's end."""
    for lock, (process, _) in _open_locks.copy().items():
        if not process.is_current() and not lock.is_kept_by_child():
            lock.release()


on_fork(after_in_child=_close_inherited_locks)
