"""Captures signals from the very start of the process, which is why this module imports almost nothing."""

import signal
from functools import cache
lazy import asyncio
lazy from collections.abc import Callable
lazy from types import FrameType

from gossip_grpc.common.platforms.signals import (
    HANGUP_SIGNALS,
    STOP_SIGNALS,
    USER_SIGNALS,
    add_loop_handler,
    remove_loop_handler,
)


class Signals:
    """Buffers SIGTERM, SIGINT, SIGHUP, SIGUSR1 and SIGUSR2 until an event loop handles them.

    The kernel discards signals for PID 1 of a container unless it has a handler. Ignored signals stay ignored: SIGHUP
    under nohup, and SIGINT in a script's background jobs.
    """

    def __init__(self) -> None:
        numbers = (*STOP_SIGNALS, *HANGUP_SIGNALS, *USER_SIGNALS)
        self._numbers = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]
        self._early: list[int] = []
        for number in self._numbers:
            signal.signal(number, self._buffer_signal)

    def _buffer_signal(self, number: int, _: FrameType | None) -> None:
        self._early.append(number)

    def hand_over(self, loop: asyncio.AbstractEventLoop, handler: Callable[[signal.Signals], None]) -> None:
        """Install `handler` in the event loop, and call it for the buffered signals."""
        for number in self._numbers:
            add_loop_handler(loop, number, handler)
        for early in self._early:
            handler(signal.Signals(early))

    def ignore_all_but_stops(self, loop: asyncio.AbstractEventLoop) -> None:
        """Ignore the other signals until the process ends. A loop that closes would let them kill it."""
        for number in (*HANGUP_SIGNALS, *USER_SIGNALS):
            if signal.getsignal(number) is not signal.SIG_IGN:
                remove_loop_handler(loop, number)
                signal.signal(number, signal.SIG_IGN)


@cache
def capture_signals() -> Signals:
    """Start buffering signals on the first call, and return the process's single `Signals`."""
    return Signals()
