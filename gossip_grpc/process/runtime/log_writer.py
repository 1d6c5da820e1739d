"""Writes log lines to stderr in a dedicated thread, so that a slow reader never blocks the node.

A full pipe, a terminal stopped with Ctrl-S or a hung disk blocks only this thread. Lines that do not fit into the queue
or cannot be written are dropped and counted. Once writing works again, one line reports the size of the gap.
"""

import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable
from typing import TextIO

from gossip_grpc.common.platforms.terminal import wait_until_writable
from gossip_grpc.process.runtime.process import call_at_normal_exit

MAX_PENDING_LINES = 10_000
"""Maximum number of queued lines. Further lines are dropped."""

RETRY_INTERVAL = 1.0
"""Seconds between attempts while writes to stderr fail, as on a full disk."""

FLUSH_TIMEOUT = 1.0
"""Seconds for which the exiting process waits for queued lines."""


class LogWriter:
    """A bounded queue of log lines, and the thread that writes them in order.

    Args:
        format_gap: builds the line that reports a number of dropped lines.
    """

    def __init__(self, format_gap: Callable[[int], str]) -> None:
        self._format_gap = format_gap
        self._changed = threading.Condition()  # a reentrant lock, since a signal handler may log
        self._lines: deque[tuple[TextIO, str]] = deque()
        self._lost = 0
        self._stream: TextIO | None = None
        self._writing = self._failing = False
        self._torn = False
        self._thread: threading.Thread | None = None
        call_at_normal_exit(self.flush)

    def put(self, stream: TextIO | None, line: str) -> None:
        """Queue a line without blocking. If stderr is closed, the line is discarded."""
        if stream is None:
            return
        with self._changed:
            if stream is not self._stream:  # lines dropped from a previous stream are not a gap in this one
                self._stream, self._lost, self._failing = stream, 0, False
            # After one dropped line, drop all lines until the thread has reported it, so that the gap is contiguous.
            if self._lost or len(self._lines) >= MAX_PENDING_LINES:
                self._lost += 1
                return
            self._lines.append((stream, line))
            if self._thread is None or not self._thread.is_alive():  # on the first line, and again after a fork
                self._writing = False
                # unsupervised: the next line starts a new thread
                self._thread = threading.Thread(target=self._run, name="log", daemon=True)
                with contextlib.suppress(RuntimeError):  # no thread can be started now; the next line retries
                    self._thread.start()
            self._changed.notify_all()

    def flush(self, timeout: float = FLUSH_TIMEOUT) -> bool:
        """Wait up to `timeout` seconds for all lines to be written, and return whether they were."""
        with self._changed:
            self._changed.wait_for(lambda: self._failing or self._is_idle(), timeout)
            return self._is_idle()

    def _is_idle(self) -> bool:
        return not (self._lines or self._lost or self._writing)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._lines or self._lost)
                self._writing = True
                count = 1
                if self._lines:
                    stream, line = self._lines.popleft()
                else:
                    assert self._stream is not None  # noqa: S101 - a line was dropped from this stream
                    count, self._lost = self._lost, 0
                    stream, line = self._stream, self._format_gap(count)
            written = self._write_line(stream, line)
            with self._changed:
                self._failing = not written
                if not written and stream is self._stream:
                    # Drop the queued lines too, or they would precede the report of the gap.
                    self._lost += count + len(self._lines)
                    self._lines.clear()
                    self._changed.notify_all()
                    self._changed.wait_for(lambda: self._lines, RETRY_INTERVAL)

    def _write_line(self, stream: TextIO, line: str) -> bool:
        try:
            number = stream.fileno()
        except Exception:  # noqa: BLE001  closed, or not a file: applications may replace stderr with any object
            return _write_text(stream, line)
        data = f"{chr(10) if self._torn else ''}{line}\n".encode(errors="backslashreplace")
        whole = len(data)
        while data:
            try:
                data = data[os.write(number, data) :]
            except BlockingIOError:  # another process that shares the descriptor has made it non-blocking
                wait_until_writable(number)
            except OSError:  # the reader has gone, or the disk is full
                self._torn = self._torn or len(data) < whole
                return False
        self._torn = False
        return True


def _write_text(stream: TextIO, line: str) -> bool:
    try:
        stream.write(f"{line}\n")
        stream.flush()
    except Exception:  # noqa: BLE001  as above
        return False
    return True
