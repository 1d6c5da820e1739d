"""Fork hooks. Windows cannot fork, and neither can some other builds of Python."""

import os
import sys
from collections.abc import Callable


def register_fork_hooks(**hooks: Callable[[], object]) -> None:
    """Register `before`, `after_in_parent` and `after_in_child`, as `os.register_at_fork` does."""
    if sys.platform != "win32" and hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)
