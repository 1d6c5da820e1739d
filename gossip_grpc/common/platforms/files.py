"""Opening files, making them durable, and naming them to SQLite."""

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

from gossip_grpc.common import paths

if sys.platform == "darwin":
    import fcntl

SQLITE_VFS_WITHOUT_LOCKS = "win32-none" if sys.platform == "win32" else "unix-none"


def open_descriptor(path: str | Path, flags: int, mode: int) -> int:
    """Open a file as `os.open` does, but without the translation of line endings on Windows."""
    if sys.platform == "win32":
        flags |= os.O_BINARY
    return os.open(path, flags, mode)


@contextmanager
def create_temporary_file(contents: bytes) -> Iterator[Path]:
    """Give some bytes a path. On Linux they stay in memory, because a container may have no writable directory."""
    with ExitStack() as stack:
        if sys.platform == "linux":
            stack.callback(os.close, descriptor := _create_memory_file())
            path = Path(f"/proc/self/fd/{descriptor}")
        else:
            path = Path(stack.enter_context(tempfile.TemporaryDirectory()), "file")
        path.write_bytes(contents)
        yield path


def _create_memory_file() -> int:
    """Call memfd_create(2), which the `os` module of conda's Python lacks."""
    import ctypes

    close_on_exec = 1
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"gossip-grpc", close_on_exec)
    if descriptor < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return descriptor


def sync_descriptor(descriptor: int) -> None:
    """Make an open file survive a power failure. On macOS, fsync(2) alone leaves it in the drive's cache."""
    if sys.platform == "darwin":
        with suppress(OSError):  # network file systems lack it; fsync reports a real failure
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
    os.fsync(descriptor)


def sync_path(path: Path) -> None:
    """Make a file or a directory survive a power failure. Windows cannot open a directory, but NTFS journals it."""
    if sys.platform == "win32" and paths.is_dir(path):
        return
    descriptor = os.open(path, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY)
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def is_mounted_read_only(path: Path) -> bool:
    """Whether a file is on a read-only mount. Always False on Windows, where the next write reports it."""
    if sys.platform == "win32":
        return False
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def sqlite_uri(path: Path) -> str:
    """Return the URI of a database. `Path.as_uri` makes the server of a UNC path an authority, which SQLite rejects."""
    if sys.platform == "win32":
        return f"file:{quote(str(path.absolute()))}"
    return path.absolute().as_uri()
