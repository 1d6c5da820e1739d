"""The processes of a command: how to find and signal them, and a guard that keeps them from outliving this one."""

import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from gossip_grpc.common.platforms import children
from gossip_grpc.common.platforms.environment import received_environment

_GUARD = """
import os, signal, sys
for name in "HUP", "INT", "QUIT", "TERM", "USR1", "USR2":
    signal.signal(signal.Signals["SIG" + name], signal.SIG_IGN)
try:
    with open("/proc/self/comm", "w") as title:
        title.write("lock-guard")
except OSError:
    pass
os.close(1)
line = ""
for line in sys.stdin:
    pass
for group in (*line.split(), 0):
    try:
        os.kill(int(group), signal.SIGKILL)
    except OSError:
        pass
"""
"""Leads the command's group. When its input ends, it kills that group, and those in the last line.

It needs no shell, which our image lacks. It takes another name so that it survives `pkill python`, and closes its
output once it is ready.
"""

SCAN_INTERVAL = 1.0
"""Seconds between two searches for the groups that the command's processes have begun, as `timeout` does."""


class ProcessTree:
    """A running command in its own process group. On Windows it has no guard, and outlives a killed parent.

    This process then ignores Ctrl-Z, because it could not stop the command while it is suspended.
    The command gets `variables`, whose values must be unique to it. On Linux they identify its orphans.

    Attributes:
        protected: the command's processes that this one may not signal, as under sudo, at the last scan.
    """

    def __init__(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        self.protected: list[int] = []
        self._marks = {os.fsencode(f"{name}={value}") for name, value in variables.items()}
        self._terminal: int | None = None
        self._needs_terminal = False
        self._groups: set[int] = set()
        self._detached: set[int] = set()  # the groups in other sessions that belong to the work
        self._condemned: set[int] = set()  # those of them that must end although their parents may exit first
        self._started_at = self._next_scan = time.monotonic()
        self._background: list[int] = []  # the processes that have outlived the command
        environment = {**received_environment(), **variables}
        if sys.platform == "win32":
            self.process = self._guard = children.start_in_group(command, env=environment)
        else:
            signal.signal(signal.SIGTSTP, lambda *_: None)
            self._guard = _start_guard()
            try:
                self.process = subprocess.Popen(
                    command, process_group=self._guard.pid, close_fds=False, env=environment
                )
            except OSError:
                self._guard.communicate()
                raise
            for number in (signal.SIGTTIN, signal.SIGTTOU):  # only now, or the command would ignore them too
                signal.signal(number, signal.SIG_IGN)
            with suppress(OSError):
                self._terminal = os.open("/dev/tty", os.O_RDWR)
        self.scan()

    def has_background(self) -> bool:
        """Whether processes of the command's groups have outlived it."""
        if not any(map(self._is_in_groups, self._background)):
            self.scan()
        return bool(self._background)

    def scan_if_due(self) -> None:
        """Look for new groups from time to time."""
        if time.monotonic() >= self._next_scan:
            self.scan()

    def share_terminal(self) -> None:
        """Hand the terminal over once the group has been stopped for using it. Until then, a pager may need it."""
        if sys.platform != "win32" and self._terminal is not None:
            guard, status = os.waitpid(self._guard.pid, os.WUNTRACED | os.WNOHANG)
            self._needs_terminal |= bool(guard) and os.WIFSTOPPED(status)
            if self._needs_terminal and os.tcgetpgrp(self._terminal) in (os.getpgrp(), self._guard.pid):
                self._needs_terminal = False
                os.tcsetpgrp(self._terminal, self._guard.pid)
                os.killpg(self._guard.pid, signal.SIGCONT)

    def take_terminal_back(self) -> None:
        """Make this process the foreground job again, if the command is that now."""
        if sys.platform != "win32" and self._terminal is not None:
            with suppress(OSError):
                if os.tcgetpgrp(self._terminal) in (self._guard.pid, self.process.pid, *self._groups):
                    os.tcsetpgrp(self._terminal, os.getpgrp())

    def terminate(self) -> None:
        """Ask all of the command's processes to stop."""
        if sys.platform == "win32":
            children.request_stop(self.process)
        else:
            self.condemn_detached()
            self.signal_all(signal.SIGTERM)

    def close(self) -> None:
        """Kill the command and whatever it has left running, except the `protected`, and take the terminal back."""
        if sys.platform == "win32":
            children.kill_group(self.process)
        else:
            self.signal_all(signal.SIGKILL)
            self.take_terminal_back()
            if self._terminal is not None:
                os.close(self._terminal)
        if self.process.pid not in self.protected:
            self.process.wait()
        self._guard.communicate()

    def signal_all(self, number: int) -> None:
        """Send a signal to all groups of the command."""
        if sys.platform == "win32":
            children.forward_signal(self.process, number)
            return
        self.scan()
        detached = () if number == signal.SIGINT else self._detached  # a terminal's Ctrl-C does not reach them either
        for group in (*detached, *self._groups, self._guard.pid):
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)

    def condemn_detached(self) -> None:
        """Keep counting the present groups in other sessions as work, even if their parents exit first."""
        self.scan()
        self._condemned = self._detached

    def scan(self) -> None:
        """Tell the guard of the command's other groups, and find the `protected` processes."""
        now = time.monotonic()
        self._next_scan = now + min(now - self._started_at, SCAN_INTERVAL)  # most groups begin at the start
        if sys.platform == "win32":
            return
        groups = set()
        for group in self._groups:  # its processes may be orphans by now
            with suppress(ProcessLookupError):
                with suppress(PermissionError):
                    os.killpg(group, 0)
                groups.add(group)
        if is_running := self.process.poll() is None:
            groups.add(self.process.pid)  # it may be about to begin one
        parents, known = _read_parents(), {self._guard.pid, os.getpgrp()}
        family = set(_list_family([self.process.pid], parents) if is_running else ())
        for pid in parents:
            with suppress(OSError):
                is_new = os.getsid(pid) == os.getsid(0) and (group := os.getpgid(pid)) not in known
                if is_new and (pid in family or self._has_mark(pid)):
                    groups.add(group)
        groups -= known
        told, self._groups = self._groups | self._detached, groups
        self._detached = self._find_detached(parents)
        if (guarded := groups | self._detached) != told and self._guard.stdin is not None:
            with suppress(BrokenPipeError):  # the command has killed its own group
                self._guard.stdin.write(" ".join(f"-{group}" for group in guarded).encode() + b"\n")
        work = [pid for pid in parents if pid != self._guard.pid and self._is_in_groups(pid, *self._detached)]
        self.protected = list(filter(_is_protected, work))
        if not is_running:
            self._background = list(filter(self._is_in_groups, work))

    def _find_detached(self, parents: dict[int, int]) -> set[int]:
        """Return the work's groups in other sessions, as under `su -c`. A daemon is an orphan, and is left alone."""
        group_of: dict[int, int] = {}
        if sys.platform != "win32":
            for pid in parents:
                with suppress(OSError):
                    group_of[pid] = os.getpgid(pid)
            group_of = {pid: group for pid, group in group_of.items() if group != os.getpgrp()}
        own = {self._guard.pid, *self._groups}
        members = [pid for pid, group in group_of.items() if group in own or group in self._condemned]
        found = {group_of[pid] for pid in _list_family(members, parents) if pid in group_of}
        return found - own

    def _has_mark(self, pid: int) -> bool:
        return self._marks.issubset(Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"))

    def _is_in_groups(self, pid: int, *more: int) -> bool:
        if sys.platform != "win32":
            with suppress(OSError):
                return os.getpgid(pid) in (self._guard.pid, *self._groups, *more)
        return False


def _start_guard() -> subprocess.Popen[bytes]:
    """Start the guard in a new group, and wait until no signal for that group can end it."""
    pipe = subprocess.PIPE
    guard = subprocess.Popen((sys.executable, "-ISc", _GUARD), stdin=pipe, stdout=pipe, bufsize=0, process_group=0)
    if guard.stdout is not None:
        with guard.stdout as output:
            output.read()
        guard.stdout = None  # `communicate` would read it
    return guard


def _is_protected(pid: int) -> bool:
    """Whether a process exists, and this one may not signal it."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def _list_family(ancestors: list[int], parents: dict[int, int]) -> list[int]:
    """Return some processes and their descendants."""
    by_parent = defaultdict(list)
    for pid, parent in parents.items():
        by_parent[parent].append(pid)
    family = list(ancestors)
    for pid in family:
        family += by_parent.pop(pid, [])
    return family


def _read_parents() -> dict[int, int]:
    """Return the parent of each process. Zombies are left out, because a container may never reap them."""
    parents = {}
    if sys.platform == "linux":
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError, ValueError):
                state, parent, *_ = (path / "stat").read_bytes().rpartition(b")")[2].split()
                if state != b"Z":
                    parents[int(path.name)] = int(parent)
    else:
        import psutil

        for process in psutil.process_iter(["ppid", "status"]):
            if process.info["status"] != psutil.STATUS_ZOMBIE:
                parents[process.pid] = process.info["ppid"]
    return parents
