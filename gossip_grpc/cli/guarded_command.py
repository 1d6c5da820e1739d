"""The command of `gossip-grpc lock`: which signals it gets, and when its work is over."""

import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf

from gossip_grpc.cli.exits import warn
from gossip_grpc.common.platforms import children
from gossip_grpc.common.platforms.file_limit import inherited_file_limit
from gossip_grpc.common.platforms.process_tree import ProcessTree
from gossip_grpc.common.platforms.signals import CONTROL_SIGNALS

QUIET_SECONDS = 3.0
"""For how long the wait for the background processes of a finished command goes unmentioned."""


class GuardedCommand:
    """A running command that this process can stop at any time. It takes over this process's signals.

    Attributes:
        was_stopped: whether `terminate` has reached all of the command's processes.
    """

    def __init__(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        self.was_stopped = False
        self._name = command[0]
        self._stop_signals: list[int] = []
        self._control_signals: list[int] = []
        self._is_interrupted = False
        self._exited_at = inf
        self._warnings: set[str] = set()
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda number, _: self._stop_signals.append(number))
        for number in CONTROL_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # under nohup the command ignores SIGHUP
                signal.signal(number, lambda number, _: self._control_signals.append(number))
        with inherited_file_limit():
            self._tree = ProcessTree(command, variables)
        self._process = self._tree.process

    def poll(self) -> int | None:
        """Return the exit code once the work is over.

        A command can succeed while its background processes are still writing, as with `tee >(gzip)`. Killing those
        would lose their output, so they count as its work unless it has failed or was asked to stop. Processes that
        cannot be killed always count.
        """
        if (code := self._process.poll()) is None:
            return None
        if code or self._is_interrupted:
            if not self._tree.protected:
                self._tree.scan()
            if not self._tree.protected:
                return code
        elif not self._tree.has_background():
            return 0
        return -self._stop_signals[0] if self._stop_signals else None

    def wait(self, seconds: float) -> None:
        """Wait briefly for the command's exit. Call this in a loop, so that it gets signals and the terminal."""
        if self._process.poll() is None:
            self._wait_for_process(seconds)
        else:
            self._wait_for_background(seconds)
        self._tree.scan_if_due()
        if self._tree.protected:
            self._warn_once(
                f"{self._name} runs a process of another user, which cannot be signalled, or stopped if the lock is "
                "lost; run `sudo gossip-grpc lock ...` instead"
            )

    def _wait_for_process(self, seconds: float) -> None:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(seconds)
        while self._control_signals:
            self._forward_signal(self._control_signals.pop(0))
        while self._stop_signals:
            self._is_interrupted = True
            self._tree.condemn_detached()
            if self._stop_signals.pop(0) == signal.SIGINT:
                self._tree.signal_all(signal.SIGINT)  # as a terminal does
            else:
                self._forward_signal(signal.SIGTERM)
        with suppress(OSError):  # the terminal has hung up, or the guard was killed
            self._tree.share_terminal()

    def _forward_signal(self, number: int) -> None:
        with suppress(PermissionError):  # `wait` warns of that
            children.forward_signal(self._process, number)

    def _wait_for_background(self, seconds: float) -> None:
        self._control_signals.clear()  # they were meant for the command
        self._tree.take_terminal_back()
        self._exited_at = min(self._exited_at, time.monotonic())
        if time.monotonic() > self._exited_at + QUIET_SECONDS:
            self._warn_once(f"{self._name} has exited, and the lock stays held until its background processes end")
        time.sleep(seconds)

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            with suppress(OSError):  # a full or closed log must not end the work
                warn(message)

    def terminate(self) -> None:
        """Ask all of the command's processes to stop."""
        self._tree.terminate()
        self.was_stopped = not self._tree.protected

    def close(self) -> list[int]:
        """Kill all of the command's processes, and return those that survive because this one may not signal them."""
        self._tree.close()
        return self._tree.protected
