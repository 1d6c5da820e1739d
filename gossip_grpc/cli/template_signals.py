"""The signals of `gossip-grpc template`. A handler only sets a flag, which the main thread reads wherever it waits.

An exception from a handler could arrive while a lock is held, or in a finalizer, where Python would discard it.
"""

import signal
import time
from queue import SimpleQueue

from gossip_grpc.common.platforms.signals import HANGUP_SIGNALS, TERMINATE_SIGNALS, has_terminal
from gossip_grpc.process.runtime.commands import STOP_POLL_INTERVAL


class TemplateSignals:
    """Requests to stop or to reload.

    Attributes:
        must_reload: whether SIGHUP has arrived. The caller resets this.
        wakeups: gets an item for each request.
    """

    def __init__(self) -> None:
        self.must_reload = False
        self.wakeups: SimpleQueue[None] = SimpleQueue()
        self._must_stop = False
        self._had_terminal = has_terminal()

    def install_handlers(self) -> None:
        """Handle the signals from now on. Under nohup or in a background job, SIGHUP and SIGINT stay ignored."""
        for number in TERMINATE_SIGNALS:
            signal.signal(number, self._on_stop)
        for number in (signal.SIGINT, *HANGUP_SIGNALS):
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._on_stop if number == signal.SIGINT else self._on_hangup)

    def raise_if_stopped(self) -> None:
        """Raise KeyboardInterrupt if a stop was requested."""
        if self._must_stop:
            raise KeyboardInterrupt

    def sleep(self, seconds: float) -> None:
        """Sleep, and raise KeyboardInterrupt as soon as a stop is requested."""
        deadline = time.monotonic() + seconds
        while not self._must_stop and (remaining := deadline - time.monotonic()) > 0:
            time.sleep(min(remaining, STOP_POLL_INTERVAL))
        self.raise_if_stopped()

    def _on_stop(self, *_: object) -> None:
        self.raise_if_stopped()  # a second signal does not wait for a slow template or command
        self._must_stop = True
        self.wakeups.put(None)

    def _on_hangup(self, number: int, _: object) -> None:
        if self._had_terminal and not has_terminal():
            signal.signal(number, signal.SIG_IGN)  # the shell and the kernel each send one
            self._must_stop = True
        else:
            self.must_reload = True
        self.wakeups.put(None)
