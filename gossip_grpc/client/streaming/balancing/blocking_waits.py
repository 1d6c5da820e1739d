"""Lets the calls and observers of a blocking service channel wait for its state to change.

A blocking gRPC channel reports a change only to a thread that waits inside it. So while anybody waits here, a thread
watches each subchannel. One more thread resumes all futures and streams, whose callers must not block. A channel whose
calls find a connected instance has none of these threads.
"""

import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from grpc import ChannelConnectivity

from gossip_grpc.client.streaming.balancing.attempts import Wait
from gossip_grpc.client.streaming.balancing.balancer import Balancer
from gossip_grpc.client.streaming.balancing.subchannels import WATCH_PERIOD, BlockingSubchannel

MAX_WATCH_THREADS = 16
"""The subchannels of a larger service are watched only in part, and the others are read once per `WATCH_PERIOD`."""

CLOSE_TIMEOUT = 1.0
"""Seconds that closing waits for a watched subchannel."""

_REWATCH_PAUSE = 0.005
"""gRPC's wait ends at a time of day, and so at once if a test has turned the clock back. This pause prevents a spin."""


@dataclass(eq=False, slots=True)
class QueuedCall:
    """A future or stream that waits. `resume` is None once the call has left the queue."""

    state: ChannelConnectivity
    resume: Callable[[], None] | None


class BlockingWaits:
    """The waiting calls and observers of one channel in one process.

    Attributes:
        lock: the balancer's lock. The calls use it too, so that a finalizer can cancel a call in any thread.
    """

    def __init__(self, balancer: Balancer[BlockingSubchannel]) -> None:
        self.lock = balancer.lock.get()
        self._balancer = balancer
        self._changed = threading.Condition(self.lock)
        self._waiting_threads = 0
        self._watched: set[BlockingSubchannel] = set()
        self._queued: defaultdict[ChannelConnectivity, dict[QueuedCall, None]] = defaultdict(dict)
        self._has_dispatcher = False

    def notify(self) -> None:
        """Make all waiting threads read the state again."""
        with self.lock:
            self._changed.notify_all()

    def wait(self, wait: Wait) -> None:
        """Block until the wait is over. It may end early, so the caller must check its condition again."""
        with self.lock:
            if not wait.is_over(self._balancer.read_state()):
                self._sleep(wait.until)

    def enqueue(self, wait: Wait, resume: Callable[[], None]) -> QueuedCall:
        """Call `resume` in the dispatcher's thread when the state changes. The call's placeholder has the deadline."""
        call = QueuedCall(wait.state, resume)
        with self.lock:
            if not self._has_dispatcher:
                self._start_thread("calls", self._dispatch)
                self._has_dispatcher = True
            self._queued[call.state][call] = None
            self._changed.notify_all()
        return call

    def dequeue(self, call: QueuedCall) -> Callable[[], None] | None:
        """Remove a call from the queue. Return its `resume`, unless it has left the queue before."""
        with self.lock:
            resume, call.resume = call.resume, None
            self._queued[call.state].pop(call, None)
            self._changed.notify_all()
            return resume

    def close(self) -> None:
        """End all waits, and cancel the calls in progress."""
        with self.lock:
            subchannels, watched = self._balancer.close(), set(self._watched)
        # gRPC cancels the calls and then waits for the watch, which lasts long if a test has set the clock ahead.
        closing = [self._start_thread("close", subchannel.channel.close) for subchannel in watched]
        for subchannel in subchannels:
            if subchannel not in watched:
                subchannel.channel.close()
        for thread in closing:
            thread.join(CLOSE_TIMEOUT)

    def _sleep(self, until: float) -> None:
        timeout = min(until - time.monotonic(), self._balancer.seconds_until_expiry(), threading.TIMEOUT_MAX)
        if not self._watch_subchannels():
            timeout = min(timeout, WATCH_PERIOD)
        self._waiting_threads += 1
        try:
            self._changed.wait(max(timeout, 0))
        finally:
            self._waiting_threads -= 1

    def _watch_subchannels(self) -> bool:
        """Start the missing watches, and return whether all subchannels have one."""
        for subchannel in self._balancer.list_subchannels():
            if subchannel not in self._watched:
                if len(self._watched) >= MAX_WATCH_THREADS:
                    return False
                self._start_thread("connectivity", self._watch, subchannel)
                self._watched.add(subchannel)
        return True

    def _watch(self, subchannel: BlockingSubchannel) -> None:
        reported = None
        while True:
            with self.lock:
                if not self._waiting_threads or subchannel not in self._balancer.list_subchannels():
                    self._watched.remove(subchannel)
                    self._changed.notify_all()  # a thread that has not slept again yet may rely on this watch
                    return
                state = subchannel.read_state()
                if state is not reported:
                    self._changed.notify_all()
            if state is reported:
                time.sleep(_REWATCH_PAUSE)
            subchannel.wait_for_change(reported := state)

    def _dispatch(self) -> None:
        while (due := self._wait_for_due_calls()) is not None:
            while due:
                if resume := self.dequeue(due.pop()):
                    resume()

    def _wait_for_due_calls(self) -> list[QueuedCall] | None:
        """Return the calls whose wait is over, with the first one last. None ends the dispatcher."""
        with self.lock:
            while any(self._queued.values()):
                current = self._balancer.read_state()
                states = [state for state in self._queued if Wait(state).is_over(current)]
                if due := [call for state in states for call in self._queued[state].copy()]:
                    return due[::-1]
                self._sleep(math.inf)
            self._has_dispatcher = False
            return None

    def _start_thread(self, role: str, target: Callable[..., None], *args: object) -> threading.Thread:
        name = f"gossip-grpc: {role} of {self._balancer.service}"
        thread = threading.Thread(target=target, args=args, name=name, daemon=True)
        thread.start()
        return thread
