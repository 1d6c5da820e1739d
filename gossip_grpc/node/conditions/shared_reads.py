"""Sends the calls that concurrent linearizable reads share. core/conditions/shared_reads.py has the rules."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial, reduce
from math import inf
from typing import NamedTuple

from gossip_grpc.core.conditions.shared_reads import SharedCall, SharedReads
from gossip_grpc.core.model.atomic_batches import MAX_ATOMIC_KEYS
from gossip_grpc.errors import ProtocolError
from gossip_grpc.gen.gossip.v1.peer_pb2 import DecideRequest, DecideResponse
from gossip_grpc.node.wire import common
from gossip_grpc.process.runtime.tasks import TaskSupervisor

MAX_EXACT_DOTS = 2 * MAX_ATOMIC_KEYS
"""The writes that the session of a forwarded call names one by one."""

type Send = Callable[[DecideRequest, float], Awaitable[DecideResponse]]
"""Serves a call by a deadline, or raises `ProtocolError`."""


class _Read(NamedTuple):
    request: DecideRequest
    response: asyncio.Future[DecideResponse | None]  # None: the read needs a call of its own


class ReadSender:
    """The linearizable reads of one node's clients."""

    def __init__(self, send: Send, background: TaskSupervisor) -> None:
        self._send = send
        self._background = background
        self._reads = SharedReads[_Read]()
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    async def read(self, request: DecideRequest, deadline: float, alone: Send) -> DecideResponse:
        """Serve a request with `reads`, through `alone` if it shares no call."""
        read, now = _Read(request, self._loop.create_future()), self._loop.time()
        self._reads.add_read(read, request.reads, deadline, now)
        due = self._reads.take_due(now)
        if len(due) == 1 and len(due[0].reads) == 1:  # a lone read needs no task
            try:
                return await alone(request, deadline)
            finally:
                self._end_call(due[0])
        self._start_calls(due)
        return await read.response or await alone(request, deadline)

    def _start_calls(self, due: list[SharedCall[_Read]]) -> None:
        for call in due:
            self._background.run("calling peers", partial(self._run_call, [call]), ends=True)
        if due and self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._timer is None and (deadline := self._reads.deadline) < inf:
            # unsupervised: it only starts supervised tasks
            self._timer = self._loop.call_at(deadline, lambda: self._start_calls(self._reads.take_due(inf)))

    def _end_call(self, call: SharedCall[_Read]) -> None:
        self._reads.on_call_end(call)
        self._start_calls(self._reads.take_due(self._loop.time()))

    async def _run_call(self, calls: list[SharedCall[_Read]]) -> None:
        while calls:  # a task that the supervisor restarts has none
            call, shared = calls.pop(), None
            try:
                with suppress(ProtocolError):
                    shared = await self._send(_merge_requests(call), call.deadline)
            finally:
                self._end_call(call)
                entries = {entry.key: entry for entry in shared.entries} if shared else {}
                for read in call.reads:
                    if not read.response.done():
                        found = [entries[key] for key in dict.fromkeys(read.request.reads) if key in entries]
                        read.response.set_result(shared and DecideResponse(response=shared.response, entries=found))


def _merge_requests(call: SharedCall[_Read]) -> DecideRequest:
    request = DecideRequest(reads=sorted(call.keys))
    if sessions := [read.request.request.session for read in call.reads if read.request.request.session.ByteSize()]:
        session = reduce(
            lambda one, other: one.merge(other, exact=MAX_EXACT_DOTS), map(common.decode_session, sessions)
        )
        request.request.session.CopyFrom(common.encode_whole_session(session))
    return request
