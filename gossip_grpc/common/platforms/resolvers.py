"""Where the system lists its DNS servers."""

from __future__ import annotations

import sys
from pathlib import Path

RESOLV_CONF: Path | None = None if sys.platform == "win32" else Path("/etc/resolv.conf")
"""On macOS this has only the primary resolver, and not those of a VPN."""
