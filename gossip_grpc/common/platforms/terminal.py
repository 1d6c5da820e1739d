"""The terminal and the standard streams."""

import errno
import os
import select
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import TextIOWrapper

_POLL_INTERVAL = 0.05
"""Seconds between polls on Windows, where `select` takes only sockets."""

_ENABLE_VIRTUAL_TERMINAL_PROCESSING = 4

_WINDOWS_KEYS = {"H": "\x1b[A", "P": "\x1b[B", "I": "\x1b[5~", "Q": "\x1b[6~", "G": "\x1b[H", "O": "\x1b[F"}
"""The escape sequences of the arrow, page, home and end keys, by scan code."""


def prepare_output() -> None:
    """Write UTF-8 to files, and escape the characters that a terminal or a pipe cannot encode, instead of failing.

    Windows has no encoding that the readers of a pipe agree on, so pipes get UTF-8 there.
    PYTHONIOENCODING takes precedence.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
            with suppress(OSError):  # the stream has no descriptor
                wants_utf8 = sys.platform == "win32" or stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
                if wants_utf8 and not os.environ.get("PYTHONIOENCODING"):
                    stream.reconfigure(encoding="utf-8", errors="backslashreplace")
                _enable_escape_sequences(stream.fileno())


def _enable_escape_sequences(descriptor: int) -> None:
    if sys.platform == "win32" and os.isatty(descriptor):
        import ctypes
        import msvcrt

        console, mode = ctypes.c_void_p(msvcrt.get_osfhandle(descriptor)), ctypes.c_ulong()
        if ctypes.windll.kernel32.GetConsoleMode(console, ctypes.byref(mode)):
            ctypes.windll.kernel32.SetConsoleMode(console, mode.value | _ENABLE_VIRTUAL_TERMINAL_PROCESSING)


def has_cursor_control() -> bool:
    """Whether stdout is a terminal that can redraw lines. Windows consoles do not set TERM."""
    return sys.stdout.isatty() and os.environ.get("TERM", "" if sys.platform == "win32" else "dumb") != "dumb"


def is_broken_pipe(error: OSError) -> bool:
    """Whether a write failed because the reader of a pipe has gone. Windows reports that as EINVAL."""
    if sys.platform == "win32" and error.errno == errno.EINVAL and error.filename is None:
        return True
    return isinstance(error, BrokenPipeError)


def wait_until_writable(descriptor: int) -> None:
    """Wait until it is worth retrying a write to a non-blocking descriptor."""
    if sys.platform == "linux":
        waiting = select.poll()
        waiting.register(descriptor, select.POLLOUT)
        waiting.poll()
    else:  # poll(2) of macOS does not support devices
        time.sleep(_POLL_INTERVAL)


@contextmanager
def capture_keys(press: Callable[[str], None]) -> Iterator[None]:
    """Pass each keystroke to `press` in the running event loop, without waiting for Enter."""
    import asyncio

    loop = asyncio.get_running_loop()
    if not sys.stdin.isatty():
        yield
    elif sys.platform == "win32":
        import msvcrt

        async def poll_keys() -> None:
            while True:
                while msvcrt.kbhit():
                    key = msvcrt.getch()
                    is_special = key in (b"\x00", b"\xe0")
                    press(_WINDOWS_KEYS.get(chr(msvcrt.getch()[0]), "") if is_special else key.decode(errors="ignore"))
                await asyncio.sleep(_POLL_INTERVAL)

        # unsupervised: part of a command, and cancelled below
        polling = loop.create_task(poll_keys())
        try:
            yield
        finally:
            polling.cancel()
    else:
        import termios
        import tty

        before = termios.tcgetattr(sys.stdin)
        tty.setcbreak(sys.stdin)
        # unsupervised: part of a command, and removed below
        loop.add_reader(sys.stdin, lambda: press(os.read(sys.stdin.fileno(), 1024).decode(errors="ignore")))
        try:
            yield
        finally:
            loop.remove_reader(sys.stdin)
            termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)
