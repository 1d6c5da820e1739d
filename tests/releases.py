"""Releases, and their files: what was written for them must work today."""

from __future__ import annotations

import subprocess
from pathlib import Path

ROOT = Path(__file__).parent.parent

FIRST = "04830c5"
"""The commit of 0.1.0, since which promises hold."""

LAST = "7a3fb38"
"""The commit of the last release, which is 0.2.0."""


def unpack(commit: str, folder: Path, *paths: str) -> None:
    """Put the files of a commit into a folder; all of them if none are named."""
    archive = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "--extract", "--directory", folder], input=archive, check=True)
