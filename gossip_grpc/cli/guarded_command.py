"""The command of `gossip-grpc lock`: which signals it gets, and when its work is over."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress

from gossip_grpc.common.platforms import children
from gossip_grpc.common.platforms.process_tree import ProcessTree


class GuardedCommand:
    """A running command that this process can stop at any time. It takes over this process's signals."""

    def __init__(self, command: Sequence[str], mark: str = "") -> None:
        self._received: list[int] = []
        self._is_interrupted = False
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda number, _: self._received.append(number))
        self.tree = ProcessTree(command, mark)
        self.process = self.tree.process

    def poll(self) -> int | None:
        """Return the exit code once the work is over.

        A command can succeed while its background processes are still writing, as with `tee >(gzip)`. Killing those
        would lose their output, so they count as its work unless it has failed or was asked to stop.
        """
        if (code := self.process.poll()) != 0 or self._is_interrupted:
            return code
        if not self.tree.has_background():
            return 0
        return -self._received[0] if self._received else None

    def wait(self, seconds: float) -> None:
        """Wait briefly for the command's exit. Call this in a loop, so that it gets signals and the terminal."""
        if self.process.poll() is None:
            self._wait_for_process(seconds)
        else:
            self.tree.take_terminal_back()
            time.sleep(seconds)
        self.tree.scan_if_due()

    def _wait_for_process(self, seconds: float) -> None:
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(seconds)
        while self._received:
            self._is_interrupted = True
            self.tree.condemn_detached()
            if self._received.pop(0) == signal.SIGINT:
                self.tree.signal_all(signal.SIGINT)  # as a terminal does
            else:
                children.forward_signal(self.process, signal.SIGTERM)
        with suppress(OSError):  # the terminal has hung up, or the guard was killed
            self.tree.share_terminal()
