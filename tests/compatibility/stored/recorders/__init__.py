"""Programs that write data with real nodes.

Each recorder leaves the files to keep in its folder, and returns what a client has read. Its nodes run in the
subfolder `RUNNING`.
"""

import shutil
from pathlib import Path

YEARS = 5 * 365 * 86_400.0

RUNNING = "nodes"


def copy_directory(source: Path, target: Path) -> None:
    """Copy the data directory of a node that has ended, without the files that a start creates again."""
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("lock", "*-shm"))
