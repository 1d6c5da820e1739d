"""Shares the event loop between clients by measured time, and keeps each of its iterations short.

The unit of work is a *step*: what a handler does between two suspensions. A call needs several iterations of the loop,
and so do heartbeats, timers and commits. Each iteration therefore runs only a `SLICE` of steps, and the others wait.
The client that has used the least time goes first, and within a client the *lane* that has: a lane holds the calls of
one method on one connection. This is start-time fair queuing (Goyal, Vin and Cheng, 1996) on two levels.

Steps are timed in CPU time. Otherwise a node that is short of CPU would cut its batches small, and so need even more.
This module does not depend on gRPC.
"""

import asyncio
import types
from collections import defaultdict
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractContextManager, closing
from heapq import heappop, heappush
from itertools import count
from time import perf_counter
from typing import Any

from gossip_grpc.common.platforms.process_data import create_work_clock

SLICE = 0.003
"""Seconds of queued steps in one iteration. The steps of clients without a backlog get twice as much."""

LIGHT_SHARE, LIGHT_SLICE = 0.005, 4 * SLICE
"""A stream that uses less than this share of the time is *light*, and light streams get this many seconds besides.

They skip the queue even if their client has a backlog, because queueing would add a third to the cost of a fan-out.
"""

LONE_SLICE, LONE_AFTER = 0.015, 0.25
"""The slice of a lane if no other one has had a call in this many seconds of work. Its writes then share fewer,
larger commits. Streams do not count as calls, because each of their messages needs only one iteration.
"""

PAUSE_SHARE = 1 / 8
"""A slice that overruns is followed by a pause of this share of its length, in which other calls can complete."""

ACCEPT_PAUSE, MAX_PAUSES = 0.001, 16
"""Seconds by which a slice is put off after a new call, and again while several arrive in each pause, up to a limit.

gRPC delivers one call every few iterations, in order of arrival. Without some empty iterations, a call would wait for
several slices for each call that arrived before it.
"""

FREE_ITERATIONS = 8
"""Iterations without queued steps after each slice or pause. An empty iteration costs microseconds, and a small call
needs dozens, so it would otherwise wait for as many slices.
"""

MAX_DIRECT_WORK = 0.001
"""Seconds that a call may use, and by which a client may be ahead of the others, before its steps have to queue.

They queue even on an idle node. Otherwise gRPC would deliver a flood only as fast as the node serves it, and the flood
would wait in gRPC, where no other client can overtake it.
"""

STREAM_START_WORK = 0.01
"""Seconds of a new stream's work that `MAX_DIRECT_WORK` limits as for a call, so that a flood of snapshots queues."""

MIN_STEP = 0.000_03
"""The lowest estimate of a step in seconds, which bounds the steps that one iteration wakes."""

MAX_CHARGE = 0.1
"""The most seconds that a step is charged. A longer one was probably interrupted, as by a garbage collection."""


class Flow:
    """A node of the queue's tree: the root, a client or a lane.

    Attributes:
        seconds: the time that a client's steps have taken.
        is_closed: whether a lane's last call has ended.
    """

    __slots__ = ("backlog", "clock", "estimate", "is_closed", "parent", "seconds", "used", "waiting")

    def __init__(self, parent: Flow | None, *, is_closed: bool = False) -> None:
        self.parent = parent or self
        self.seconds = 0.0
        self.is_closed = is_closed
        self.used = 0.0  # its time on the parent's clock, without credit for having been idle
        self.clock = 0.0  # virtual time: the `used` of the child that was served last
        self.backlog: list[tuple[float, int, Any]] = []  # a heap of children, or of a lane's futures
        self.waiting = 0  # a client's queued steps, including woken ones that have not run yet
        self.estimate: float = parent.estimate if parent else MIN_STEP  # the seconds of a lane's next step


class FairQueue:
    """The queue of one node.

    Attributes:
        root: the parent of the clients' flows.
        new_calls: increment it when gRPC has delivered a call.
        accept_pause: set it to 0 if the transport delivers all waiting calls in each iteration.
    """

    def __init__(self) -> None:
        self.root = Flow(None)
        self.new_calls = 0
        self.accept_pause = ACCEPT_PAUSE
        self._loop = asyncio.get_running_loop()
        self._clock = create_work_clock()
        self._numbers = count()
        self._slice = SLICE
        self._last_caller = self.root
        self._step_begun = self._called_at = self._other_called_at = 0.0
        # Counted apart, so that no kind starves another.
        self._spent_lightly = self._spent_directly = self._spent_queued = 0.0
        self._is_scheduled = False
        self._pauses = 0

    @property
    def should_yield(self) -> bool:
        """Whether the running step has used a whole slice."""
        return self._clock() - self._step_begun >= self._slice

    @types.coroutine
    def run[T](
        self, lane: Flow, work: Coroutine[Any, Any, T], *, is_stream: bool = False, error: BaseException | None = None
    ) -> Generator[Any, None, T]:
        """Await `work`, with each of its steps in a turn of `lane`. A cancellation does not wait for a turn.

        A call keeps its place in the lane, so that old calls finish before their deadlines. A stream goes to the back
        after each step, because it could otherwise starve the later ones. `error` is raised in work that has begun.
        """
        client, number, loop = lane.parent, next(self._numbers), self._loop
        spent = MAX_DIRECT_WORK if is_stream else 0.0  # a stream's share of its idle time is taken off
        total, idle_since = 0.0, loop.time()
        while True:
            if is_stream:
                spent = max(min(spent, SLICE) - (loop.time() - idle_since) * LIGHT_SHARE, 0.0)
            is_light = is_stream and spent < MAX_DIRECT_WORK / 2 and self._spent_lightly < LIGHT_SLICE
            is_small = spent <= MAX_DIRECT_WORK or (is_stream and total > STREAM_START_WORK)
            if is_queued := error is None and not (is_light or (is_small and self._admit_directly(client))):
                try:
                    yield from self._wait_for_turn(lane, next(self._numbers) if is_stream else number)
                except BaseException as interruption:  # noqa: BLE001  `work` raises it
                    error = interruption
            self._step_begun = perf_counter() if is_light else self._clock()
            if is_queued or not is_stream:  # a lone client's own streams must not shorten its slice
                self._select_slice(lane, is_stream=is_stream)
            try:
                awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration as end:
                return end.value  # type: ignore[no-any-return]
            finally:
                error = None  # its traceback refers to this frame
                step = self._charge_light_step(client) if is_light else self._charge_step(lane, was_queued=is_queued)
            spent += step
            total += step
            idle_since = loop.time()
            try:
                yield awaited
            except GeneratorExit:
                work.close()
                raise
            except BaseException as interruption:  # noqa: BLE001  `work` raises it
                error = interruption
            awaited = None  # a future keeps its result, which may be a large request

    def can_start_now(self, client: Flow) -> bool:
        """Whether `start_now` may follow. Such steps leave half of the direct time to those of `run`."""
        return self._spent_directly < SLICE and self._admit_directly(client)

    @types.coroutine
    def start_now[T](
        self, closed_lane: Flow, work: Coroutine[Any, Any, T], open_lane: Callable[[], AbstractContextManager[Flow]]
    ) -> Generator[Any, None, T]:
        """Like `run`, for work that mostly ends in its first step. Only a further step needs an open lane."""
        self._step_begun = self._clock()
        self._select_slice(closed_lane, is_stream=False)
        try:
            awaited = work.send(None)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        finally:
            self._charge_step(closed_lane, was_queued=False)
        with open_lane() as lane, closing(work):
            try:
                yield awaited
            except GeneratorExit:
                raise
            except BaseException as interruption:  # noqa: BLE001  `work` raises it
                return (yield from self.run(lane, work, error=interruption))
            return (yield from self.run(lane, work))

    def _admit_directly(self, client: Flow) -> bool:
        """Let a step skip the queue if there is time for it, and its client is not ahead of the others."""
        root = self.root
        if client.waiting or self._spent_directly >= 2 * self._slice or client.used > root.clock + MAX_DIRECT_WORK:
            return False
        if client.used < root.clock:
            client.used = root.clock
        elif not root.backlog:
            root.clock = client.used  # time that no other client wanted is not held against this one
        return True

    def _select_slice(self, lane: Flow, *, is_stream: bool) -> None:
        last = self._last_caller  # a lane closes between two batches, and its client's next one is no competitor
        is_same = lane is last or (last.is_closed and last.parent is lane.parent)
        contended_at = self._other_called_at if is_same else self._called_at
        self._slice = LONE_SLICE if self._step_begun - contended_at > LONE_AFTER else SLICE
        if not is_stream:
            self._last_caller, self._called_at, self._other_called_at = lane, self._step_begun, contended_at

    def _charge_light_step(self, client: Flow) -> float:
        """Use the wall clock, because even a rare reading of the CPU time would add a tenth to a fan-out."""
        if not 0.0 <= (seconds := perf_counter() - self._step_begun) < SLICE:
            seconds = SLICE
        client.seconds += seconds
        self._spent_lightly += seconds
        if self._spent_lightly >= LIGHT_SLICE / 4:
            self._schedule_slice()
        return seconds

    def _charge_step(self, lane: Flow, *, was_queued: bool) -> float:
        client, seconds = lane.parent, min(max(self._clock() - self._step_begun, 0.0), MAX_CHARGE)
        client.seconds += seconds
        client.used += seconds
        if was_queued:
            lane.used += seconds
            lane.estimate += (max(seconds, MIN_STEP) - lane.estimate) / 4
            client.estimate = min(lane.estimate, MAX_DIRECT_WORK / 4)  # a lane often lives for only one call
            self._spent_queued += seconds
        else:
            self._spent_directly += seconds
        # A nearly idle node is spared the extra iteration after each step.
        if was_queued or self._spent_directly >= SLICE / 2:
            self._schedule_slice()
        return seconds

    def _wait_for_turn(self, lane: Flow, number: int) -> Generator[Any]:
        lane.parent.waiting += 1
        try:
            while True:
                turn = self._loop.create_future()
                self._enqueue(lane, number, turn)
                self._schedule_slice()
                yield from turn
                if self._spent_queued < self._slice:  # otherwise the steps before this one took longer than estimated
                    return
        finally:
            lane.parent.waiting -= 1

    def _enqueue(self, flow: Flow, rank: float, item: object) -> None:
        if not flow.backlog and flow is not self.root:
            flow.used = max(flow.used, flow.parent.clock)
            self._enqueue(flow.parent, flow.used, flow)
        heappush(flow.backlog, (rank, next(self._numbers), item))

    def _schedule_slice(self) -> None:
        if not self._is_scheduled and not self._loop.is_closed():
            self._is_scheduled = True
            # unsupervised: it only resolves futures
            self._loop.call_soon(self._start_slice)

    def _start_slice(self) -> None:
        spent = max(self._spent_directly / 2, self._spent_queued)
        pause = spent * PAUSE_SHARE if spent > 2 * self._slice else 0.0
        if self.root.backlog and self.new_calls >= (2 if self._pauses else 1):
            pause = max(pause, self.accept_pause)
        self._spent_lightly = self._spent_directly = self._spent_queued = 0.0
        self.new_calls = 0
        if pause and self._pauses < MAX_PAUSES:
            self._pauses += 1
            # unsupervised: it only resolves futures
            self._loop.call_later(pause, self._await_slice, FREE_ITERATIONS)
            return
        self._pauses, self._is_scheduled = 0, False
        planned: defaultdict[Flow, float] = defaultdict(float)
        while self.root.backlog and planned[self.root] < self._slice:
            self._wake_step(self.root, planned)
        if planned[self.root]:
            self._is_scheduled = True
            self._await_slice(FREE_ITERATIONS)

    def _await_slice(self, iterations: int) -> None:
        if iterations:
            # unsupervised: it only resolves futures
            self._loop.call_soon(self._await_slice, iterations - 1)
        else:
            self._start_slice()

    def _wake_step(self, flow: Flow, planned: defaultdict[Flow, float]) -> float:
        """Wake the next step below a flow. Returns its estimated seconds, and adds them to `planned` for each flow."""
        start, _, child = heappop(flow.backlog)
        if type(child) is not Flow:
            if child.done():  # the caller has given up
                return 0.0
            child.set_result(None)
            estimate = flow.estimate
        else:
            flow.clock = max(flow.clock, start)
            estimate = self._wake_step(child, planned)
            if child.backlog:
                heappush(flow.backlog, (child.used + planned[child], next(self._numbers), child))
        planned[flow] += estimate
        return estimate
