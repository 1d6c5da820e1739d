"""Makes gRPC's process-wide state safe under fork, gevent and eventlet, for clients and embedded nodes.

grpc.aio has one poller thread for all event loops. A forked child lacks that thread and cannot start another. So the
child rejects everything that needs the thread, and never frees inherited objects, because gRPC would then wait for the
thread.
"""

import gc
import logging
import math
import os
import sys
import threading
import time
from pathlib import Path

import grpc

from gossip_grpc.common.platforms.process_data import HAS_THREAD_NAMES, list_threads
from gossip_grpc.errors import GossipError
from gossip_grpc.process.runtime.poll_cost import PollWarning
from gossip_grpc.process.runtime.process import ProcessLocal, current_process, on_fork
from gossip_grpc.process.security import tls

SHUTDOWN_TIMEOUT = 2.0
"""Seconds after closing a client during which a fork waits for gRPC to shut down, if gRPC's fork support is off."""

_GRPC_THREADS = ("grpc_", "event_engine", "lifeguard")
"""Name prefixes of gRPC's native threads."""

_POLL_STRATEGY = "GRPC_POLL_STRATEGY"

_MAX_THREAD_LISTINGS = 10
"""Bounds the search for gRPC's threads in an application that starts and ends threads all the time."""


class _ForkState:
    """Tracks the state of gRPC and grpc.aio across the forks of a process."""

    def __init__(self) -> None:
        self.anchor: grpc.Channel | None = None
        self.has_selected_poll = False
        self.has_asyncio = False
        self.is_inherited = False
        self.is_grpc_running = False
        self.lacks_threads = False  # forked from a running gRPC whose fork support is off
        self.released_at = -math.inf
        self._pausing: set[int] = set()  # threads that are forking, and have paused the garbage collector
        on_fork(before=self._before_fork, after_in_parent=self._resume_gc, after_in_child=self._after_fork_in_child)

    def _before_fork(self) -> None:
        current_process()  # notices an earlier fork without hooks
        if _is_fork_support_off():
            while _has_grpc_threads() and time.monotonic() < self.released_at + SHUTDOWN_TIMEOUT:
                time.sleep(0.005)  # gRPC has no event for the end of its shutdown
            if HAS_THREAD_NAMES:
                self.is_grpc_running = _has_grpc_threads()
        # The application may have started grpc.aio for its own calls.
        self.has_asyncio |= any("_poll_wrapper" in thread.name for thread in threading.enumerate())
        if self.has_asyncio and (gc.isenabled() or self._pausing):
            self._pausing.add(threading.get_ident())
            gc.disable()

    def _after_fork_in_child(self) -> None:
        self.lacks_threads |= self.is_grpc_running and _is_fork_support_off()
        if self.has_asyncio:
            self.is_inherited = True
            gc.freeze()
        self._pausing &= {threading.get_ident()}
        self._resume_gc()

    def _resume_gc(self) -> None:
        if self._pausing == {threading.get_ident()}:
            gc.enable()
        self._pausing.discard(threading.get_ident())


_forks = _ForkState()
_poll_warning = ProcessLocal(PollWarning)


def use_asyncio(feature: str) -> None:
    """Check that grpc.aio can work in this process, before `feature` uses it.

    Raises:
        GossipError: it cannot. The message names `feature` and the fix.
    """
    current_process()  # notices a fork without hooks
    if _forks.is_inherited:
        raise GossipError(
            f"{feature} cannot work here: this process was forked "
            "after its parent had used gRPC with asyncio, as nodes "
            "and AsyncClient do; start it with `spawn`, fork before that use (uWSGI: `--lazy-apps`), or use `Client`"
        )
    if has_gevent():
        raise GossipError(f"{feature} cannot work with gevent, which has replaced the threads of gRPC; use `Client`")
    use_threads(feature)
    _forks.has_asyncio = True
    logging.getLogger("asyncio").addFilter(_is_no_stray_wakeup)


def use_threads(feature: str) -> None:
    """Check that gRPC can block in its own thread, as it does for each stream, before `feature` needs that.

    Raises:
        GossipError: threads are green, so the whole application would block. The message names `feature`.
    """
    if _has_eventlet():
        raise GossipError(
            f"{feature} cannot work with eventlet, which has replaced the threads of gRPC; call "
            "`eventlet.monkey_patch(thread=False)`, or use gevent"
        )
    if has_gevent() and "grpc.experimental.gevent" not in sys.modules:  # gRPC does not expose whether init_gevent ran
        raise GossipError(
            f"{feature} cannot work with gevent until gRPC is set "
            "up for it; call `grpc.experimental.gevent.init_gevent()`"
        )


def has_green_threads() -> bool:
    """Whether gevent or eventlet has monkey-patched threading."""
    return has_gevent() or _has_eventlet()


def can_wait_in_grpc() -> bool:
    """Whether a thread that the application did not ask for may wait for a stream.

    A stream may block green threads. uWSGI's master forks without hooks. With gRPC's own fork support, each fork waits
    for that thread.
    """
    uwsgi = sys.modules.get("uwsgi")
    return not (has_green_threads() or is_fork_support_on()) and (uwsgi is None or uwsgi.worker_id() != 0)


def _has_eventlet() -> bool:
    patcher = sys.modules.get("eventlet.patcher")
    return patcher is not None and patcher.is_monkey_patched("thread")


def has_gevent() -> bool:
    """Whether gevent has monkey-patched threading."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def _is_no_stray_wakeup(record: logging.LogRecord) -> bool:
    """Filter out two spurious gRPC errors in applications with several event loops.

    They occur when a loop is woken for work that another loop has taken, or for a cancelled call whose loop is closed.
    """
    error = record.exc_info[1] if record.exc_info else None
    is_stray = isinstance(error, BlockingIOError) or str(error) == "Event loop is closed"
    return not (is_stray and "PollerCompletionQueue._handle_events" in str(record.msg))


def use_grpc() -> None:
    """Initialize gRPC for safe forks. Call this before creating a channel or a server.

    gRPC's fork support restarts its poller in every child, even in one that only runs another program. With epoll,
    that crashes some children (grpc/grpc#43055, grpcio 1.86). Nobody knows yet whether the process will fork, so this
    selects poll, unless the fork support is off, GRPC_POLL_STRATEGY is set, or the application has started gRPC.

    Raises:
        GossipError: gRPC would hang in this process.
    """
    current_process()  # notices a fork without hooks
    if _forks.lacks_threads:
        raise GossipError(
            "gRPC cannot work here: this process was forked while its parent was using gRPC, and "
            "GRPC_ENABLE_FORK_SUPPORT is off; unset that variable, close all clients before the fork, or use `spawn`"
        )
    _forks.is_grpc_running = True
    if _forks.anchor is None:
        strategy = "all" if _is_fork_support_off() else "poll"
        is_free_choice = HAS_THREAD_NAMES and _POLL_STRATEGY not in os.environ and not _has_grpc_threads()
        threads = list_threads().keys()  # only Linux has epoll, and thread names
        _init_grpc(_POLL_STRATEGY, strategy)
        # If the application has only just started gRPC, its threads have no names yet, but this call starts no more.
        has_started_grpc = not list_threads().keys() <= threads
        _forks.has_selected_poll |= is_free_choice and has_started_grpc and strategy == "poll"
    if _forks.has_selected_poll and can_wait_in_grpc():
        _poll_warning.get().start()


def release_grpc() -> None:
    """Let gRPC shut down if its fork support is off. Call this after closing a client's channels.

    Without fork support, gRPC works in a child only if it had shut down in the parent.
    """
    if _is_fork_support_off() and _forks.anchor is not None and not _forks.lacks_threads:
        _forks.anchor.close()
        _forks.is_grpc_running, _forks.released_at = False, time.monotonic()


def is_fork_support_on() -> bool:
    """Whether the application has asked gRPC to stop its own threads at each fork."""
    return os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("1", "t", "true", "y", "yes")


def _is_fork_support_off() -> bool:
    return os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "f", "false", "n", "no")


def _has_grpc_threads() -> bool:
    """Whether gRPC's native threads are running. Always False except on Linux.

    A listing of /proc may omit a running thread while other threads exit, as they do during gRPC's shutdown. So a
    listing counts only if the next one is equal.
    """
    previous = None
    for _ in range(_MAX_THREAD_LISTINGS):
        threads = list_threads()
        if any(name.startswith(_GRPC_THREADS) for name in threads.values()):
            return True
        if threads == previous:
            break
        previous = threads
    return False


def use_system_resolver() -> None:
    """Make gRPC use the system resolver instead of DNS alone, so that mDNS names work too.

    This affects the whole process, so only this package's own commands call it, at startup.
    """
    _init_grpc("GRPC_DNS_RESOLVER", "native")


def _init_grpc(variable: str, default: str) -> None:
    """Initialize gRPC with a default for an environment variable, which it reads once.

    Subprocesses do not inherit it.

    After its last channel is closed, gRPC shuts down in a background thread. A child forked during that shutdown
    inherits the thread's lock and deadlocks. So one channel, which never connects, stays open (see `release_grpc`).
    """
    if _forks.anchor is not None:
        return
    is_ours = variable not in os.environ
    os.environ.setdefault(variable, default)
    try:
        _forks.anchor = tls.connect("unix:/", (), None)
    finally:
        if is_ours:
            os.environ.pop(variable, None)


def pyinstaller_hooks() -> list[str]:
    """Return the directories with PyInstaller hooks. PyInstaller finds this function through an entry point."""
    return [str(Path(__file__).parents[2] / "node" / folder) for folder in ("web", "host_node")]
