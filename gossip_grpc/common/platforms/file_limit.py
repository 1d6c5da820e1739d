"""The process's limit on open files. Each client and each peer needs a file descriptor."""

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING or sys.platform != "win32":
    import resource

MIN_FREE_FILES = 4
"""The process warns when it has only this many file descriptors left."""

_WINDOWS_HANDLE_LIMIT = 1 << 24

_MACOS_FILE_LIMIT = 10_240
"""OPEN_MAX. The hard limit is usually infinite, which setrlimit(2) of macOS rejects as a soft limit."""


def current_file_limit() -> int:
    """Return the limit on open files."""
    if sys.platform == "win32":
        return _WINDOWS_HANDLE_LIMIT
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


_INHERITED_LIMIT = current_file_limit()


def is_short_of_files(limit: int) -> bool:
    """Whether this process has almost no file descriptors left."""
    if sys.platform == "win32":
        return False
    directory = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"
    try:
        return len(os.listdir(directory)) >= limit - MIN_FREE_FILES  # noqa: PTH208  names alone, and no Path each
    except OSError as error:
        return error.errno == errno.EMFILE  # counting them opens a file, too


def raise_file_limit() -> int:
    """Raise the soft limit on open files as far as the system allows, and return the limit that now applies."""
    if sys.platform == "win32":
        return _WINDOWS_HANDLE_LIMIT
    current, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = max(current, min(most, _MACOS_FILE_LIMIT)) if sys.platform == "darwin" else most
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))
    except OSError, ValueError:  # the hard limit is above the kernel's own maximum
        return current
    return wanted


@contextmanager
def inherited_file_limit() -> Iterator[None]:
    """Restore the original limit for a user's command, which may use select(2) and so depend on a low one."""
    if sys.platform == "win32" or current_file_limit() <= _INHERITED_LIMIT:
        yield
        return
    current, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (_INHERITED_LIMIT, most))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (current, most))
