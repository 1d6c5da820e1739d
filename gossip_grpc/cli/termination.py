"""Cleans up after a command when a signal ends the process, which skips all `finally` blocks."""

import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from gossip_grpc.cli.long_running import handle_signal
from gossip_grpc.common.platforms.signals import HANGUP_SIGNALS, TERMINATE_SIGNALS


@contextmanager
def on_termination(clean_up: Callable[[], object]) -> Iterator[None]:
    """Call `clean_up` if SIGTERM or SIGHUP arrives within the block. The process still dies of that signal."""

    def terminate(number: int) -> None:
        with suppress(OSError):
            clean_up()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    with ExitStack() as stack:
        for number in (*TERMINATE_SIGNALS, *HANGUP_SIGNALS):
            handle_signal(stack, number, terminate)
        yield


@contextmanager
def unwind_on_termination() -> Iterator[None]:
    """Let SIGTERM or SIGHUP end the block with an exception, as Ctrl-C does. The process then dies of that signal."""
    with ExitStack() as deaths, ExitStack() as handlers:

        def unwind(number: int) -> None:
            deaths.callback(signal.raise_signal, number)
            raise SystemExit(128 + number)

        for number in (*TERMINATE_SIGNALS, *HANGUP_SIGNALS):
            handle_signal(handlers, number, unwind)
        yield
