"""Creates files and directories so that a crash or a power failure leaves them whole, or absent."""

import contextlib
import errno
import re
import secrets
from collections.abc import Iterator
from pathlib import Path

from gossip_grpc.common import paths
from gossip_grpc.common.platforms.files import sync_path

_TEMPORARY = re.compile(r"\.gossip-grpc-[0-9a-f]{16}\.tmp(-journal|-wal|-shm)?")
"""The names from `create_temporary`, and SQLite's files next to them. A node deletes no other file."""


@contextlib.contextmanager
def new_file(path: Path) -> Iterator[Path]:
    """Yield a temporary file, which replaces `path` atomically and durably at the end of the block."""
    new = create_temporary(path.parent)
    try:
        yield new
        sync_path(new)
        new.replace(path)
        sync_path(path.parent)
    finally:
        new.unlink(missing_ok=True)


def create_temporary(directory: Path) -> Path:
    """Create an empty file that only this user can read. In a data directory, the next start deletes it."""
    path = directory / f".gossip-grpc-{secrets.token_hex(8)}.tmp"
    path.touch(mode=0o600, exist_ok=False)
    return path


def delete_temporaries(directory: Path) -> None:
    """Delete the files from `create_temporary`, which an interrupted backup or restore has left."""
    for path in directory.iterdir():
        if _TEMPORARY.fullmatch(path.name):
            path.unlink()


def create_directory(path: Path) -> None:
    """Create a data directory and its parents if they are missing, so that they survive a power failure."""
    missing = [each for each in (path, *path.parents) if not paths.exists(each)]
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    for created in missing:
        sync_parent(created)


def sync_parent(path: Path) -> None:
    """Fsync the parent directory of a path that the user chose, unless that directory does not support it."""
    try:
        sync_path(path.absolute().parent)
    except OSError as error:  # write-only directories, and some network file systems
        if error.errno not in (errno.EACCES, errno.EINVAL, errno.ENOTSUP):
            raise
