"""Fork hooks of the clients: pauses blocking calls during a fork.

gRPC records a waiting thread by an address on its stack. A forked child lacks that thread, and reuses its stack for
another one. When gRPC then cancels the parent's calls, it writes to that address, which may crash the child (grpcio
1.86). So no thread may be waiting inside gRPC at the moment of the fork.

Two kinds of thread wait there: one that is making a call, and gRPC's own thread for each channel with open streams.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from threading import Thread, get_ident
from typing import Protocol
from weakref import WeakSet

import grpc

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.process.runtime.fork_safety import has_green_threads, is_fork_support_on
from gossip_grpc.process.runtime.green_threads import create_queue
from gossip_grpc.process.runtime.process import Process, current_process, on_fork

FORK_WAIT_TIMEOUT = 0.25
"""Seconds for which a fork waits for each kind of thread. It then proceeds, since most children survive.

The wait is short because Python discards exceptions that signal handlers raise during a fork hook.
"""

_callers: list[tuple[Process, int]] = []
"""The process and thread of each open call. A list can be changed without a lock."""

_forks: dict[CancelToken, int] = {}
"""For each fork in progress, a token that is set when it completes, and the forking thread."""

_pools: WeakSet[_ChannelOwner] = WeakSet()


class _ChannelOwner(Protocol):
    def list_channels(self) -> Sequence[grpc.Channel]: ...


def track(pool: _ChannelOwner) -> None:
    """Include a pool in the fork hooks for as long as it exists."""
    _pools.add(pool)


@contextmanager
def guard_call() -> Iterator[None]:
    """Wrap a gRPC call, so that it waits for forks in other threads, and they wait for it."""
    caller = (current_process(), get_ident())
    try:
        begin_call(caller)
        yield
    finally:
        end_call(caller)


def begin_call(caller: tuple[Process, int]) -> None:
    """Enter `guard_call` without the cost of a generator. Call it inside the `try` block that ends the call."""
    _callers.append(caller)  # first, so that either the fork sees the call or the call sees the fork
    if _forks:
        _wait_for_forks(caller)


def end_call(caller: tuple[Process, int]) -> None:
    """Leave `guard_call`."""
    try:  # noqa: SIM105  `suppress` costs three calls
        _callers.remove(caller)
    except ValueError:  # a signal handler raised during the wait
        pass


def _wait_for_forks(caller: tuple[Process, int]) -> None:
    deadline = time.monotonic() + 4 * FORK_WAIT_TIMEOUT  # bounded, since other threads may fork continuously
    while (left := deadline - time.monotonic()) > 0:
        forks = [fork for fork, forker in _forks.copy().items() if forker != caller[1] and not fork.is_set]
        if not forks:
            return
        _callers.remove(caller)
        forks[0].wait(left)
        _callers.append(caller)


def _pause_calls() -> None:
    """Before a fork, wait for open calls, hold back new ones, and park the threads of all blocking channels."""
    channels = [channel for pool in list(_pools) for channel in pool.list_channels()]
    # With fork support, gRPC parks its threads itself, but skips that during any call, such as the monitor's health
    # check. With fork support off, it allows no calls in the child.
    if channels and not has_green_threads() and (is_fork_support_on() or "GRPC_ENABLE_FORK_SUPPORT" not in os.environ):
        ready, parked = CancelToken(), () if is_fork_support_on() else channels
        # Use another thread: a signal handler may raise at any line in this one, and would leave gRPC's locks held.
        Thread(target=_hold_calls, args=(get_ident(), parked, ready), name="gossip-grpc fork", daemon=True).start()
        ready.wait(2 * FORK_WAIT_TIMEOUT)


def _hold_calls(forker: int, channels: Sequence[grpc.Channel], ready: CancelToken) -> None:
    process, fork = current_process(), CancelToken()
    _forks[fork] = forker
    try:
        deadline = time.monotonic() + FORK_WAIT_TIMEOUT
        while any(one[0] is process and one[1] != forker for one in _callers.copy()) and time.monotonic() < deadline:
            time.sleep(0.001)  # poll, because an event's lock is not safe in a signal handler
        for channel in channels:
            with suppress(ValueError, Empty):  # the channel is closed, or its thread did not arrive in time
                _park_channel_thread(channel, fork, deadline + FORK_WAIT_TIMEOUT)
        ready.cancel()
        fork.wait(2 * FORK_WAIT_TIMEOUT)
    finally:
        fork.cancel()
        del _forks[fork]


def _park_channel_thread(channel: grpc.Channel, fork: CancelToken, deadline: float) -> None:
    """Park a channel's thread outside gRPC until the fork is done.

    That thread runs the callbacks of the channel's calls. So start a call, cancel it, and block in its callback.
    """
    holder = get_ident()
    arrived: SimpleQueue[bool] = create_queue()
    check: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/grpc.health.v1.Health/Check")

    def stay(_: object) -> None:
        is_its_thread = get_ident() != holder  # if the call has already ended, the callback runs in this thread
        arrived.put(is_its_thread)
        if is_its_thread:
            fork.wait(None)

    while not fork.is_set and (left := deadline - time.monotonic()) > 0:
        call = check.future(b"", wait_for_ready=True)
        call.add_done_callback(stay)
        call.cancel()
        if arrived.get(timeout=left):
            return


def _resume_calls() -> None:
    for fork, forker in _forks.copy().items():
        if forker == get_ident():
            fork.cancel()


on_fork(before=_pause_calls, after_in_parent=_resume_calls, after_in_child=_forks.clear)
