"""The signals of each system, by purpose. The command line imports this first, so it imports almost nothing."""

import os
import signal
import sys
from contextlib import contextmanager, suppress
lazy import asyncio
lazy from collections.abc import Callable, Iterator

TERMINATE_SIGNALS: tuple[signal.Signals, ...]
"""Requests to stop, other than Ctrl-C. On Windows, another process can send only Ctrl-Break."""

HANGUP_SIGNALS: tuple[signal.Signals, ...]
"""A request to reload, or a closed terminal."""

USER_SIGNALS: tuple[signal.Signals, ...]
"""Signals without a fixed meaning, such as those from logrotate."""

CONTROL_SIGNALS: tuple[signal.Signals, ...]
"""All reload and control signals that servers commonly handle."""

if sys.platform == "win32":
    TERMINATE_SIGNALS = (signal.SIGTERM, signal.SIGBREAK)
    HANGUP_SIGNALS = USER_SIGNALS = CONTROL_SIGNALS = ()
else:
    TERMINATE_SIGNALS = (signal.SIGTERM,)
    HANGUP_SIGNALS = tuple(one for one in signal.Signals if one.name == "SIGHUP")
    USER_SIGNALS = tuple(one for one in signal.Signals if one.name in ("SIGUSR1", "SIGUSR2"))
    CONTROL_SIGNALS = (*HANGUP_SIGNALS, *USER_SIGNALS, signal.SIGQUIT, signal.SIGWINCH)

STOP_SIGNALS = (signal.SIGINT, *TERMINATE_SIGNALS)


def add_loop_handler(
    loop: asyncio.AbstractEventLoop, number: signal.Signals, handler: Callable[[signal.Signals], object]
) -> None:
    """Call `handler` with the signal in the main thread's event loop."""
    if sys.platform == "win32":

        def forward(*_: object) -> None:
            with suppress(RuntimeError):  # the loop is closed
                # unsupervised: a signal handler
                loop.call_soon_threadsafe(handler, number)

        signal.signal(number, forward)
        # The socket only wakes the loop, and if it would block, then a wakeup is pending already.
        signal.set_wakeup_fd(signal.set_wakeup_fd(-1), warn_on_full_buffer=False)
    else:
        loop.add_signal_handler(number, handler, number)


def remove_loop_handler(loop: asyncio.AbstractEventLoop, number: signal.Signals) -> None:
    """Restore a signal's default action."""
    if sys.platform == "win32":
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    else:
        loop.remove_signal_handler(number)


def reset_child_signal() -> None:
    """Stop ignoring SIGCHLD. Some parents ignore it, which discards the exit codes of children."""
    if sys.platform != "win32" and hasattr(signal, "SIGCHLD"):
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)


@contextmanager
def block_interrupts() -> Iterator[None]:
    """Block SIGINT, so that Ctrl-C never reaches the processes that are started meanwhile. Windows has no such mask."""
    if sys.platform == "win32":
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def has_terminal() -> bool:
    """Whether the process has a controlling terminal. It has none once the terminal is closed, or on Windows."""
    if sys.platform == "win32":
        return False
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


def variables_for(pid: int) -> list[str]:
    """Return the names of the systemd variables that tie sockets and the watchdog to this PID."""
    return [name for name in ("LISTEN_PID", "WATCHDOG_PID") if os.environ.get(name) == str(pid)]


def run_as_init() -> None:
    """If this is PID 1, fork and return only in the child. PID 1 acts as init, and exits with the child's code.

    In a container, PID 1 inherits orphaned processes, such as those of a health check. They remain zombies until it
    waits for them. So PID 1 only reaps children and forwards signals.
    """
    if sys.platform != "linux" or os.getpid() != 1:
        return
    every = signal.valid_signals()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, every)
    child = os.fork()
    if child == 0:
        os.environ.update(dict.fromkeys(variables_for(1), str(os.getpid())))
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return
    while True:
        received = signal.sigwaitinfo(every)
        if received.si_signo == signal.SIGCHLD:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == child:
                    code = os.waitstatus_to_exitcode(ended[1])
                    os._exit(code if code >= 0 else 128 - code)
        # The kernel sends a terminal's Ctrl-C to the child too, but its hangup only to PID 1.
        elif received.si_code <= 0 or received.si_signo == signal.SIGHUP:
            os.kill(child, received.si_signo)
