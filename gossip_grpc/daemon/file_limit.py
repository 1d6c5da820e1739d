"""The process's limit on open files. Each client and each peer needs a file descriptor."""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager

MIN_FREE_FILES = 4
"""The process warns when it has only this many file descriptors left."""

_INHERITED_LIMIT, _ = resource.getrlimit(resource.RLIMIT_NOFILE)


def is_short_of_files(limit: int) -> bool:
    """Whether this process has almost no file descriptors left."""
    try:
        return len(os.listdir("/proc/self/fd")) >= limit - MIN_FREE_FILES  # noqa: PTH208  names alone, and no Path each
    except OSError as error:
        return error.errno == errno.EMFILE  # counting them opens a file, too


def raise_file_limit() -> int:
    """Raise the soft limit on open files to the hard limit, and return the limit that now applies."""
    current, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    except (OSError, ValueError):  # the hard limit is above the kernel's own maximum
        return current
    return most


@contextmanager
def inherited_file_limit() -> Iterator[None]:
    """Restore the original limit for a user's command, which may use select(2) and so depend on a low one."""
    current, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if current <= _INHERITED_LIMIT:
        yield
        return
    resource.setrlimit(resource.RLIMIT_NOFILE, (_INHERITED_LIMIT, most))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (current, most))
