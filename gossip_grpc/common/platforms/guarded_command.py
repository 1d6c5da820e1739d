"""A command that this process can stop at any time, with all that it has started, and that cannot outlive it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from gossip_grpc.common.platforms import children

_SHELL = "/bin/sh"
_GUARD = "trap '' HUP INT QUIT TERM; while read line; do groups=$line; done; kill -KILL $groups 0"
"""Leads the command's group. When its input ends, it kills that group, and those in the last line."""

_PYTHON_GUARD = """
import contextlib, os, signal, sys
for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
    signal.signal(number, signal.SIG_IGN)
line = ""
for line in sys.stdin:
    pass
for group in (*line.split(), 0):
    with contextlib.suppress(OSError):
        os.kill(int(group), signal.SIGKILL)
"""
"""The same for an image without a shell, such as ours. Elsewhere the shell is safer: it survives `pkill python`."""

SCAN_INTERVAL = 1.0
"""Seconds between two searches for the groups that the command's processes have begun, as `timeout` does."""


class GuardedCommand:
    """A running command in its own process group. On Windows it has no guard, and outlives a killed parent.

    It takes over this process's signals, and ignores Ctrl-Z, because a suspended process could not stop the command.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self._terminal: int | None = None
        self._needs_terminal = False
        self._received: list[int] = []
        self._groups: set[int] = set()
        self._next_scan = 0.0
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda number, _: self._received.append(number))
        if sys.platform == "win32":
            self.process = self._guard = children.start_in_group(command)
        else:
            signal.signal(signal.SIGTSTP, lambda *_: None)
            guard = (_SHELL, "-c", _GUARD) if Path(_SHELL).exists() else (sys.executable, "-ISc", _PYTHON_GUARD)
            self._guard = subprocess.Popen(guard, stdin=subprocess.PIPE, bufsize=0, process_group=0)
            try:
                self.process = subprocess.Popen(command, process_group=self._guard.pid)
            except OSError:
                self._guard.communicate()
                raise
            for number in (signal.SIGTTIN, signal.SIGTTOU):  # only now, or the command would ignore them too
                signal.signal(number, signal.SIG_IGN)
            with suppress(OSError):
                self._terminal = os.open("/dev/tty", os.O_RDWR)
        self._find_groups()

    def wait(self, seconds: float) -> None:
        """Wait briefly for the command's exit. Call this in a loop, so that it gets signals and the terminal."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(seconds)
        while self._received:
            if self._received.pop(0) == signal.SIGINT:
                self._signal_all(signal.SIGINT)  # as a terminal does
            else:
                children.forward_signal(self.process, signal.SIGTERM)
        if time.monotonic() >= self._next_scan:
            self._find_groups()
        with suppress(OSError):  # the terminal has hung up, or the guard was killed
            self._share_terminal()

    def _share_terminal(self) -> None:
        """Hand the terminal over once the group has been stopped for using it. Until then, a pager may need it."""
        if sys.platform != "win32" and self._terminal is not None:
            guard, status = os.waitpid(self._guard.pid, os.WUNTRACED | os.WNOHANG)
            self._needs_terminal |= bool(guard) and os.WIFSTOPPED(status)
            if self._needs_terminal and os.tcgetpgrp(self._terminal) in (os.getpgrp(), self._guard.pid):
                self._needs_terminal = False
                os.tcsetpgrp(self._terminal, self._guard.pid)
                os.killpg(self._guard.pid, signal.SIGCONT)

    def terminate(self) -> None:
        """Ask all of the command's processes to stop."""
        if sys.platform == "win32":
            children.request_stop(self.process)
        else:
            self._signal_all(signal.SIGTERM)

    def close(self) -> None:
        """Kill the command and whatever it has left running, and take the terminal back."""
        if sys.platform == "win32":
            children.kill_group(self.process)
        else:
            self._signal_all(signal.SIGKILL)
            if self._terminal is not None:
                with suppress(OSError):
                    if os.tcgetpgrp(self._terminal) in (self._guard.pid, self.process.pid, *self._groups):
                        os.tcsetpgrp(self._terminal, os.getpgrp())
                os.close(self._terminal)
        self.process.wait()
        self._guard.communicate()

    def _signal_all(self, number: int) -> None:
        if sys.platform == "win32":
            children.forward_signal(self.process, number)
            return
        self._find_groups()
        for group in (*self._groups, self._guard.pid):
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)

    def _find_groups(self) -> None:
        """Tell the guard of the command's other groups. A daemon, which has its own session, is left alone."""
        self._next_scan = time.monotonic() + SCAN_INTERVAL
        if sys.platform == "win32":
            return
        groups = set()
        for group in self._groups:  # its processes may be orphans by now
            with suppress(OSError):
                os.killpg(group, 0)
                groups.add(group)
        if self.process.poll() is None:
            groups.add(self.process.pid)  # it may be about to begin one
            for pid in _list_family(self.process.pid):
                with suppress(OSError):
                    if os.getsid(pid) == os.getsid(0):
                        groups.add(os.getpgid(pid))
        groups -= {self._guard.pid, os.getpgrp()}
        if groups != self._groups and self._guard.stdin is not None:
            self._groups = groups
            with suppress(BrokenPipeError):  # the command has killed its own group
                self._guard.stdin.write(" ".join(f"-{group}" for group in groups).encode() + b"\n")


def _list_family(ancestor: int) -> list[int]:
    """Return a process and its descendants."""
    by_parent = defaultdict(list)
    if sys.platform == "linux":
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError, IndexError):
                by_parent[int((path / "stat").read_bytes().rpartition(b")")[2].split()[1])].append(int(path.name))
    else:
        import psutil

        for process in psutil.process_iter(["ppid"]):
            by_parent[process.info["ppid"]].append(process.pid)
    family = [ancestor]
    for pid in family:
        family += by_parent.pop(pid, [])
    return family
