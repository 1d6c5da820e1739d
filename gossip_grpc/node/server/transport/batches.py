"""Handles many unary calls in one task, for the pipeline and for the nghttp2 engine.

A single task handles a batch's calls in order, in one turn of the fair queue, so their writes share one commit and one
push. Their responses wait for that commit together. If a call blocks for another reason, the remaining calls get their
own tasks, so it delays none of them. This module does not depend on gRPC.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from gossip_grpc.errors import ProtocolError
from gossip_grpc.node.calls.caller import BatchedCaller
from gossip_grpc.node.memory_budget import Use
from gossip_grpc.node.response_budget import Reservation
from gossip_grpc.node.server.fairness.clients import REQUEST_COPIES, WAIT_BYTES, Call
from gossip_grpc.node.server.fairness.fair_queue import FairQueue
from gossip_grpc.node.server.methods import MethodTable
from gossip_grpc.node.server.transport.stalls import CATCH_UP_PAUSE, StallDetector

MAX_NEW_WORKERS = 100
"""Number of blocking calls that get their own tasks before a batch yields to other tasks."""


class BatchedCall(BatchedCaller):
    """A unary call that can be part of a batch.

    Attributes:
        deadline: in the loop's time; infinite for none.
        size: the bytes for which its batch is charged.
        task: the task that runs its handler, if any.
        commit: set after its handler, while its response waits for the disk.
        reservation: the room of its response, once it has started. The transport closes it.
    """

    method: str
    request: bytes
    deadline: float
    size = 0
    task: asyncio.Task[None] | None = None
    commit: _Commit | None = None
    reservation: Reservation | None = None


class _Commit(NamedTuple):
    """The task that waits for one commit, and the responses that it then passes to their batches."""

    task: asyncio.Task[None]
    responses: dict[BatchedCall, tuple[Batch[Any], bytes]]


class CommitWaits:
    """Holds back the responses of any number of batches until their writes are on disk."""

    def __init__(self) -> None:
        self._next: _Commit | None = None  # until its task starts

    def join_commit(self, wait_durable: Callable[[int], Awaitable[None]]) -> _Commit:
        """Return the commit that covers all writes so far. The caller must add its response immediately."""
        if self._next is None or not self._next.responses:  # the task of an abandoned commit is cancelled
            responses: dict[BatchedCall, tuple[Batch[Any], bytes]] = {}
            # unsupervised: it turns every failure into responses
            self._next = _Commit(asyncio.create_task(self._finish_calls(wait_durable, responses)), responses)
        return self._next

    async def _finish_calls(
        self, wait_durable: Callable[[int], Awaitable[None]], responses: dict[BatchedCall, tuple[Batch[Any], bytes]]
    ) -> None:
        self._next = None  # a later write needs a later commit
        try:
            await wait_durable(len(responses))
        except Exception as error:  # noqa: BLE001  each caller gets it as a status, and a bug is also logged
            for call, (batch, _) in responses.items():
                batch.fail_call(call, batch.methods.record_failure(error, call))
        else:
            for call, (batch, response) in responses.items():
                batch.finish_call(call, response)
        responses.clear()  # the calls refer to their commit


class Batch[C: BatchedCall](ABC):
    """The open unary calls of one lane of the fair queue. A transport's subclass sends their responses.

    Each call ends in exactly one of `finish_call`, `fail_call` and `cancel_call`.

    Attributes:
        turn: the calls' place in the fair queue.
        queued: the calls that have not started. Call `start_workers` after appending to it.
    """

    def __init__(
        self, methods: MethodTable, queue: FairQueue, turn: Call, commits: CommitWaits, stalls: StallDetector
    ) -> None:
        self.methods = methods
        self.turn = turn
        self.queued: deque[C] = deque()
        self._queue = queue
        self._commits = commits
        self._stalls = stalls
        self._loop = asyncio.get_running_loop()
        self._unstarted_workers = 0
        self._calls_block = False  # whether recent calls blocked, so that the next ones start together

    def find_backpressure(self, call: C) -> Awaitable[None] | None:
        """Return what a call must wait for, if the client has too many unread responses."""
        del call
        return None

    @abstractmethod
    def finish_call(self, call: C, response: bytes) -> None:
        """Send a call's response. This must not raise, or end other calls."""

    @abstractmethod
    def fail_call(self, call: C, error: ProtocolError) -> None:
        """Send a call's error. This must not raise, or end other calls."""

    @abstractmethod
    def expire_call(self, call: C) -> None:
        """End a queued call whose deadline has passed, through `cancel_call`."""

    @abstractmethod
    def release_call(self, call: C) -> None:
        """Release the memory that was charged when a call arrived. A second release does nothing."""

    def cancel_call(self, call: C) -> None:
        """Drop an open call without a response."""
        if (commit := call.commit) is not None:  # a hung disk must not keep what the caller has given up
            del commit.responses[call]
            if not commit.responses:
                commit.task.cancel()
        elif (task := call.task) is not None:
            call.task = None
            task.cancel()
        else:
            self.queued.remove(call)

    def start_workers(self) -> None:
        """Start tasks for the queued calls, unless earlier tasks have yet to get their turn."""
        if self.queued and not self._unstarted_workers:
            self._unstarted_workers = min(len(self.queued), MAX_NEW_WORKERS) if self._calls_block else 1
            for _ in range(self._unstarted_workers):
                # unsupervised: it turns every failure into a response
                self._loop.create_task(self._run_worker())

    def _check_blocked(self) -> None:
        """Start more tasks if the earlier ones have left calls behind."""
        if self.queued and not self._unstarted_workers:
            self._calls_block = True
            self.start_workers()

    def _count_started_worker(self) -> None:
        self._unstarted_workers -= 1
        if not self.queued:
            self._calls_block = False  # an earlier worker has handled this one's call without blocking
        elif not self._unstarted_workers and len(self.queued) > 1:
            # unsupervised: it only starts tasks
            self._loop.call_soon(self._check_blocked)

    async def _run_worker(self) -> None:
        try:
            await self.turn.run(self._handle_queued_calls())
        except asyncio.CancelledError:
            return  # a cancelled task keeps its traceback, whose frames refer to the task

    async def _build_after_wait(self, call: C, reservation: Reservation) -> bytes:
        """Handle a call that may wait for long, in which case it is charged like a watch."""
        charge = self.turn.open_charge(Use.WAITS)
        if (method := self.methods.find(call.method)).has_wait(call.request):
            self.release_call(call)
            self.methods.admit(method, call, partial(charge.reserve, WAIT_BYTES + REQUEST_COPIES * len(call.request)))
        try:
            return await self.methods.build_response(call.method, call.request, reservation)
        finally:
            charge.add_bytes(-charge.size)

    async def _handle_queued_calls(self) -> None:
        queued, task = self.queued, asyncio.current_task()
        self._count_started_worker()
        while queued:
            now = self._loop.time()
            if queued[0].deadline <= now:  # its timer has yet to run
                self.expire_call(queued[0])
                continue
            call = queued.popleft()
            call.task, call.can_hold_response = task, True
            if (pause := self._stalls.find_last_end(now) + CATCH_UP_PAUSE - now) > 0:
                await asyncio.sleep(pause)
            if (backpressure := self.find_backpressure(call)) is not None:
                await backpressure
            call.reservation = Reservation(self.turn.responses, self.turn.client, call, call.method)
            try:
                response = await (
                    self._build_after_wait(call, call.reservation)
                    if call.method in self.methods.waiting_names
                    else self.methods.build_response(call.method, call.request, call.reservation)
                )
            except ProtocolError as error:
                if call.task is None:  # the handler has caught its cancellation
                    return
                call.task = None
                self.fail_call(call, error)
                error.__traceback__ = error.__cause__ = None  # only a garbage collection would free the request
            else:
                if call.task is None:
                    return
                call.task = None
                if call.wait_durable is None:
                    self.finish_call(call, response)
                else:
                    call.commit = self._commits.join_commit(call.wait_durable)
                    call.commit.responses[call] = self, response
                del response  # the next call may wait for room
            if queued and self._queue.should_yield:
                self.start_workers()
                return
