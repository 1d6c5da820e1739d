"""The system's settings for looking up names."""

import sys
from pathlib import Path

RESOLV_CONF = Path("/etc/resolv.conf")


def read_resolver_lines() -> list[str] | None:
    """Return the lines of `resolv.conf`, which may be missing. None on Windows, whose registry has the settings."""
    if sys.platform == "win32":
        return None
    try:
        return RESOLV_CONF.read_bytes().decode("ascii", "replace").split("\n")
    except OSError:
        return []
