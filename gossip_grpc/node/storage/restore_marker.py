"""Marks a data directory while a restore writes to it.

The database appears atomically. Until then the directory has a marker file, which a running restore keeps locked. A
marker without a database means that a restore was interrupted: a node does not start there, and a restore starts over.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from gossip_grpc.common import paths
from gossip_grpc.common.platforms.files import sync_path
from gossip_grpc.common.platforms.locks import open_lock_file, try_lock
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage import data_directory, files


@contextlib.contextmanager
def claim_directory(directory: Path) -> Iterator[None]:
    """Hold the marker of a directory. An error leaves the directory as it was; an interrupt leaves the marker."""
    marker = directory / data_directory.RESTORE_MARKER
    _check_no_database(directory)
    created = [each for each in (marker, directory, *directory.parents) if not paths.exists(each)]
    files.create_directory(directory)
    with contextlib.ExitStack() as stack:
        descriptor = open_lock_file(marker)
        stack.callback(os.close, descriptor)
        if not try_lock(descriptor):
            raise ConfigError(f"data_dir: another restore is writing to {directory}; wait for it, or stop it")
        try:
            _check_no_database(directory)  # a node or another restore may have been faster
            sync_path(directory)
            files.delete_temporaries(directory)
            yield
        except Exception:
            stack.close()  # Windows deletes no open file
            with contextlib.suppress(OSError):
                for path in created:
                    (path.unlink if path == marker else path.rmdir)()
            raise
    marker.unlink(missing_ok=True)
    sync_path(directory)


def _check_no_database(directory: Path) -> None:
    for name in (data_directory.DATABASE, f"{data_directory.DATABASE}-wal"):
        if paths.exists(directory / name, follow_symlinks=False):
            raise ConfigError(
                f"data_dir: {directory} is not empty, and was left unchanged: it already holds a database ({name}). "
                "Choose another directory, or stop its node and move the database away"
            )
