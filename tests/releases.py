"""The commits of past releases, and access to their files."""

from __future__ import annotations

import subprocess
from pathlib import Path

ROOT = Path(__file__).parent.parent

RELEASES = {"0.1.0": "04830c5", "0.2.0": "1b110cb", "0.3.0": "9c2b013"}
"""The commit of each release, oldest first. Programs written against any of them must work today."""

FIRST, *_, LAST = RELEASES.values()


def unpack(commit: str, folder: Path, *paths: str) -> None:
    """Extract the given paths of a commit into a folder, or all files if none are given."""
    archive = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "--extract", "--directory", folder], input=archive, check=True)
