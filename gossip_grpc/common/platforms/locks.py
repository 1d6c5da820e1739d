"""File locks, which the system releases when their holder dies.

A lock belongs to an open file, so two opens exclude each other even in one process. Closing the descriptor releases the
lock. A forked child shares it until the child closes its copy.
"""

import os
import sys
from pathlib import Path

from gossip_grpc.common.platforms.files import open_descriptor

if sys.platform == "win32":
    import ctypes
    import msvcrt

HAS_SHARED_LOCKS = sys.platform != "win32"

_WINDOWS_LOCK_OFFSET = 2**31 - 2
"""Windows denies access to locked bytes, so the locked byte is far beyond the content."""


def open_lock_file(path: Path) -> int:
    """Open a file for `try_lock`, and create it for this user alone if it is missing."""
    return open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600)


def open_directory_lock(path: Path) -> int:
    """Open a directory for `try_lock`. systemd-tmpfiles does not clean up a directory that is locked."""
    if sys.platform == "win32":
        return open_lock_file(path / "directory.lock")
    return os.open(path, os.O_RDONLY)


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Take the lock without waiting, and return False if it has another holder. The lock is not reentrant.

    It is exclusive, unless `shared` and `HAS_SHARED_LOCKS` are both true.

    Raises:
        OSError: the file system does not support locks.
    """
    try:
        if sys.platform == "win32":
            _call_windows("LockFile", descriptor)
        else:
            import fcntl

            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError, PermissionError:
        return False
    return True


def unlock(descriptor: int) -> None:
    """Release a lock that is held, and keep the file open. In a forked child, this releases the parent's lock."""
    if sys.platform == "win32":
        _call_windows("UnlockFile", descriptor)
    else:
        import fcntl

        fcntl.flock(descriptor, fcntl.LOCK_UN)


if sys.platform == "win32":
    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)

    def _call_windows(function: str, descriptor: int) -> None:
        """`msvcrt.locking` would need the file position, which threads share, and under Wine it loses the error."""
        handle = ctypes.c_void_p(msvcrt.get_osfhandle(descriptor))
        if not getattr(_kernel, function)(handle, _WINDOWS_LOCK_OFFSET, 0, 1, 0):
            raise ctypes.WinError(ctypes.get_last_error())
