"""The environment that this process has received, which is the one that a user's command must get.

The command line changes its own: it silences gRPC, and unquotes GOSSIP_* variables. Before that, Python replaces the C
locale with a UTF-8 one (PEP 538), under which tools such as grep give other results.
"""

import os
import sys
from contextlib import suppress

_COERCED_LOCALES = ("C.UTF-8", "C.utf8", "UTF-8")

_at_start: list[dict[str, str]] = []


def remember_environment() -> None:
    """Note the environment before the command line changes it."""
    _at_start[:] = [dict(os.environ)]


def forget_environment() -> None:
    """Undo `remember_environment`, for a program that continues after it has run the command line."""
    _at_start.clear()


def received_environment() -> dict[str, str]:
    """Return the environment for a child. In an application that embeds a node, that is the present one."""
    if not _at_start:
        return dict(os.environ)
    found = _at_start[0].copy()
    if found.get("LC_CTYPE") in _COERCED_LOCALES:
        with suppress(OSError):  # /proc is not mounted
            if (locale := _read_initial_environment().get("LC_CTYPE")) is None:
                del found["LC_CTYPE"]
            else:
                found["LC_CTYPE"] = locale
    return found


def _read_initial_environment() -> dict[str, str]:
    """Return the environment that the system has passed to the interpreter."""
    if sys.platform == "linux":
        with open("/proc/self/environ", "rb") as file:  # noqa: PTH123 - importing pathlib would slow every start
            entries = os.fsdecode(file.read()).split("\0")
        return {name: value for name, _, value in (entry.partition("=") for entry in entries)}
    import psutil

    try:
        return dict(psutil.Process().environ())
    except psutil.Error as error:
        raise OSError(str(error)) from error
