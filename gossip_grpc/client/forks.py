"""Keeps the threads of blocking clients from waiting inside of gRPC while the process forks.

gRPC notes a waiting thread by an address on its stack. A child lacks the thread, and gives its stack to another one.
When gRPC then ends the calls of the parent, it writes to that address, and may crash the child (grpcio 1.86).

Two kinds of thread wait so: one that makes a call, and one of gRPC for each channel with open streams.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from threading import get_ident

import grpc

from gossip_grpc.client.calls import Ending
from gossip_grpc.hosting import has_green_threads

PATIENCE = 1.0
"""Seconds for which a fork waits for the threads. Then it goes on, since most children survive."""

_callers: list[tuple[int, int]] = []
"""Process and thread of each open call. Threads change a list without a lock."""

_forks: dict[int, Ending] = {}
"""Thread that forks now -> ends when it has."""


@contextmanager
def calling() -> Iterator[None]:
    """Make a call in here. It waits for the forks of other threads, and they wait for it."""
    caller = (os.getpid(), get_ident())
    try:
        _callers.append(caller)  # first, so that a fork sees the call or the call sees the fork
        if _forks and caller[1] not in _forks:
            _let_forks_pass(caller)
        yield
    finally:
        with suppress(ValueError):  # a signal's handler has raised while it waited
            _callers.remove(caller)


def _let_forks_pass(caller: tuple[int, int]) -> None:
    deadline = time.monotonic() + 2 * PATIENCE
    while (forks := list(_forks.values())) and (left := deadline - time.monotonic()) > 0:
        _callers.remove(caller)
        forks[0].wait(left)
        _callers.append(caller)


def pause(channels: Iterable[grpc.Channel]) -> None:
    """Before a fork: let the open calls end, hold new ones back, and take the threads of these channels aside."""
    # With that variable gRPC stops its threads by itself, or lets children make no calls.
    if has_green_threads() or "GRPC_ENABLE_FORK_SUPPORT" in os.environ:
        return
    process, thread = os.getpid(), get_ident()
    fork = _forks[thread] = Ending()
    deadline = time.monotonic() + PATIENCE
    while any(one[0] == process and one[1] != thread for one in _callers.copy()) and time.monotonic() < deadline:
        time.sleep(0.001)
    deadline = max(deadline, time.monotonic() + PATIENCE / 2)  # a call that lasts must not cost the streams their turn
    for channel in channels:
        with suppress(ValueError, Empty):  # it is closed; its thread is late
            _take_aside(channel, fork, deadline)


def _take_aside(channel: grpc.Channel, fork: Ending, deadline: float) -> None:
    """A channel's thread runs the callbacks of its calls. So it stays in that of a call that is cancelled at once."""
    forker = get_ident()
    arrived: SimpleQueue[bool] = SimpleQueue()

    def stay(_: object) -> None:
        is_its_thread = get_ident() != forker  # the callback of a call that has ended already runs at once
        arrived.put(is_its_thread)
        if is_its_thread:
            fork.wait(2 * PATIENCE)

    while (left := deadline - time.monotonic()) > 0:
        call = channel.unary_unary("/grpc.health.v1.Health/Check").future(b"", wait_for_ready=True)
        call.add_done_callback(stay)
        call.cancel()
        if arrived.get(timeout=left):
            return


def _resume() -> None:
    if (fork := _forks.pop(get_ident(), None)) is not None:
        fork.end()


os.register_at_fork(after_in_parent=_resume, after_in_child=_forks.clear)
