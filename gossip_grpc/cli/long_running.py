"""Sets up the process of a command that runs until it is stopped, as `node/daemon/process.py` does for a node."""

import gc
import io
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr
from typing import TextIO, cast

from gossip_grpc.cli.exits import warn
from gossip_grpc.common.platforms.file_limit import is_short_of_files, raise_file_limit
from gossip_grpc.common.platforms.signals import HANGUP_SIGNALS, USER_SIGNALS, has_terminal
from gossip_grpc.node.daemon.supervisor import Supervisor
from gossip_grpc.process.runtime.log_writer import LogWriter

MONITOR_INTERVAL = 5.0
"""Seconds between counts of the open files, unless the supervisor's watchdog needs a shorter interval."""

GC_THRESHOLD = 2_000
"""Allocations between garbage collections. The threshold of short commands would keep old garbage for days."""


@contextmanager
def long_running() -> Iterator[int]:
    """Set up any long-running command, and yield its limit on open files. Also a decorator."""
    with ExitStack() as stack:
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(GC_THRESHOLD)
        for number in USER_SIGNALS:  # logrotate sends these
            handle_signal(stack, number, lambda _: None)  # child processes would inherit SIG_IGN
        yield raise_file_limit()


@contextmanager
def system_service(*, notifies: bool = True) -> Iterator[Callable[[], None]]:
    """Set up a command that others depend on, and yield a function that reports its readiness to systemd.

    In addition to `long_running`, the command survives SIGHUP unless its terminal was closed, and a stalled reader of
    stderr cannot block it.

    Args:
        notifies: False if the supervisor's socket belongs to another process, such as a child.
    """
    had_terminal = has_terminal()

    def on_hangup(number: int) -> None:
        if had_terminal and not has_terminal():
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    # A command in another service's start script must not report that service as ready.
    is_main_process = os.environ.get("SYSTEMD_EXEC_PID", str(os.getpid())) == str(os.getpid())
    environ = os.environ if notifies and is_main_process else {}
    supervisor, stopped, is_ready = Supervisor(environ), threading.Event(), False

    def report_ready() -> None:
        nonlocal is_ready
        if not is_ready:
            is_ready = True
            supervisor.notify(READY=1)

    with long_running() as file_limit, ExitStack() as stack:
        stack.callback(supervisor.close)
        for number in HANGUP_SIGNALS:
            handle_signal(stack, number, on_hangup)
        if sys.stderr is sys.__stderr__ and sys.stderr is not None:
            stack.enter_context(redirect_stderr(cast("TextIO", stack.enter_context(_QueuedStream(sys.stderr)))))
        threading.Thread(target=_monitor_process, args=(Supervisor(environ), file_limit, stopped), daemon=True).start()
        stack.callback(stopped.set)
        yield report_ready


def handle_signal(stack: ExitStack, number: int, handle: Callable[[int], None]) -> None:
    """Replace a signal's default action until the stack is closed. An ignored signal stays ignored."""
    if threading.current_thread() is threading.main_thread() and signal.getsignal(number) is signal.SIG_DFL:

        def handler(*_: object) -> None:
            handle(number)

        def restore() -> None:
            if signal.getsignal(number) is handler:  # the command may have installed its own
                signal.signal(number, signal.SIG_DFL)

        signal.signal(number, handler)
        stack.callback(restore)


def _monitor_process(supervisor: Supervisor, file_limit: int, stopped: threading.Event) -> None:
    """Feed the watchdog, and warn when files run out, because gRPC then closes new connections silently."""
    was_short = False
    while not stopped.is_set():
        if supervisor.watchdog:
            supervisor.notify(WATCHDOG=1)
        is_short = is_short_of_files(file_limit)
        if is_short and not was_short:
            warn(f"all {file_limit:,} file descriptors are in use, so new connections fail; raise `ulimit -n`")
        was_short = is_short
        stopped.wait(min(MONITOR_INTERVAL, (supervisor.watchdog or 3 * MONITOR_INTERVAL) / 3))
    supervisor.close()


class _QueuedStream(io.TextIOBase):
    """A text stream that never blocks. It passes complete lines to a `LogWriter`."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._writer = LogWriter(lambda count: f"Warning: {count:,} lines were dropped because stderr was blocked")
        self._partial_line = ""

    def write(self, text: str) -> int:
        *lines, self._partial_line = (self._partial_line + text).split("\n")
        for line in lines:
            self._writer.put(self._stream, line)
        return len(text)

    def close(self) -> None:
        if not self.closed:
            self._writer.flush()
        super().close()
