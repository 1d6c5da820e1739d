"""Tests of a path that raise OSError if the file system cannot answer.

The methods of `pathlib` return False after any error. One failed call on a network volume would then make a database
look missing, and the node would replace it with an empty one.
"""

import errno
import stat
from pathlib import Path

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL)
"""The last is Windows' response to a name that no file can have."""


def exists(path: Path, *, follow_symlinks: bool = True) -> bool:
    """Whether anything is at a path."""
    return _read_mode(path, follow_symlinks=follow_symlinks) is not None


def is_file(path: Path) -> bool:
    """Whether a path leads to a regular file."""
    return stat.S_ISREG(_read_mode(path) or 0)


def is_dir(path: Path) -> bool:
    """Whether a path leads to a directory."""
    return stat.S_ISDIR(_read_mode(path) or 0)


def _read_mode(path: Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # a name with NUL
        return None
    except OSError as error:
        if error.errno in _MISSING:
            return None
        raise
