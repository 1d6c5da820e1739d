"""Forks and exits of the application's process. No other module registers a hook for them, or compares process IDs.

**Forks.** A child has its parent's objects, but not the threads behind them. In order of preference:

- `ProcessLocal` holds a value that each process creates for itself, such as a connection, a lock or a buffer.
- `current_process()` marks the owner of an object that a child must not use: `self._process.is_current()`.
- `on_fork` is for work that cannot wait until the object is used, such as closing an inherited socket.

All three notice a fork that ran none of Python's hooks, as under uWSGI.

**Exits.** `call_at_exit` flushes a buffer after the last non-daemon thread has ended. Forked jobs of multiprocessing,
socketserver and RQ end normally by `os._exit`, for which Python has no hook, so that function is wrapped.

This module must not import gRPC. docs/processes.md lists all changes that the package makes to its process.
"""

import atexit
import logging
import operator
import os
import sys
import threading
import time
from _thread import RLock
from collections.abc import Callable
from functools import cache, wraps
from importlib import import_module
from typing import Any, NoReturn
from weakref import WeakMethod, WeakSet

from gossip_grpc.common.platforms.forks import register_fork_hooks

EXIT_TIMEOUT = 5.0
"""Seconds for all flushes of one exit together, and the most that closing a buffer waits."""

LOSS_REPORT_PERIOD = 0.25
"""The last seconds of that timeout, in which a flush that has timed out logs its loss."""

_log = logging.getLogger("gossip_grpc")


# Forks


class Process:
    """The identity of a process. Unlike a process ID, it is never reused.

    Attributes:
        started_at: the monotonic time of the fork, or of the package's import.
        is_ancestor: whether the running process is a fork of this one. Reading it saves the system call of
            `is_current`, but after a fork without hooks it stays False until some code calls `current_process`.
        is_exiting: whether the buffers are being flushed for the exit, or have been.
        is_exiting_immediately: whether that exit is by `os._exit`, so that no task may be cancelled.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.started_at = time.monotonic()
        self.is_ancestor = False
        self.is_exiting = False
        self.is_exiting_immediately = False

    def is_current(self) -> bool:
        """Whether this is the running process, and not one from which it was forked."""
        return self is current_process()


_current = Process()
_successors: dict[tuple[Process, int], tuple[Process, RLock]] = {}
_child_hooks: list[Callable[[], object]] = []
_locals: WeakSet[ProcessLocal[Any]] = WeakSet()
_inherited: list[object] = []


def current_process() -> Process:
    """Return the running process. The first call after a fork runs the `after_in_child` hooks."""
    process = _current
    return process if process.pid == os.getpid() else _enter_child(process)


def _enter_child(parent: Process) -> Process:
    global _current  # noqa: PLW0603  every hit reads it
    # After a fork without hooks, several threads may arrive here. One runs the hooks, and the others wait for it.
    child, lock = _successors.setdefault((parent, os.getpid()), (Process(), RLock()))
    with lock:
        if not parent.is_ancestor:
            parent.is_ancestor = True
            try:
                _inherited.extend(_locals)
                _run_child_hooks()
            finally:
                _current = child
    return child


def _run_child_hooks() -> None:
    for hook in _child_hooks:
        try:
            hook()
        except Exception:  # noqa: BLE001  the others must still run
            _log.exception("cannot reset the state that this process has inherited")


def on_fork(
    *,
    before: Callable[[], object] | None = None,
    after_in_parent: Callable[[], object] | None = None,
    after_in_child: Callable[[], object] | None = None,
) -> None:
    """Register a module's fork hooks, for the life of the process.

    `before` hooks run in reverse order of registration, and the others in order. So a module's hooks can rely on the
    modules that it imports. A fork that bypasses Python runs only `after_in_child`, at the next `current_process`.
    """
    current_process()  # an earlier fork must not run the new hook
    if before is not None:
        register_fork_hooks(before=before)
    if after_in_parent is not None:
        register_fork_hooks(after_in_parent=after_in_parent)
    if after_in_child is not None:
        _child_hooks.append(after_in_child)


def keep_inherited(resource: object) -> None:
    """Keep an object of the parent process alive, because gRPC or SQLite might hang or crash if it were freed here."""
    _inherited.append(resource)


class ProcessLocal[T]:
    """A value that each process creates at its first use. A child neither sees nor frees its parent's value.

    It takes no lock, so a signal handler may use it. Racing threads may each call `create`, but get the same value.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[Process, T] = {}
        current_process()  # an earlier fork must not count this object as inherited
        _locals.add(self)

    def get(self) -> T:
        """Return this process's value, and create it if necessary."""
        process = _current if _current.pid == os.getpid() else current_process()  # spares each hit a call
        value = self._values.get(process)
        return self._values.setdefault(process, self._create()) if value is None else value

    def peek(self) -> T | None:
        """Return this process's value, or None if it has none."""
        return self._values.get(current_process())

    def pop(self) -> T | None:
        """Remove and return this process's value, so that the next `get` creates another."""
        return self._values.pop(current_process(), None)


# Exits

_flushes: ProcessLocal[dict[WeakMethod[Callable[[float], object]], None]] = ProcessLocal(dict)


def call_at_exit(flush: Callable[[float], object]) -> None:
    """Call a bound method when this process exits, unless its object is gone. Later registrations run first.

    Args:
        flush: takes the seconds for which it may block, and logs what it could not save. It must not start a thread,
            which Python forbids at exit. It must leave its object usable, because exit handlers of the
            application may run later.
    """
    flushes = _flushes.get()
    flushes[WeakMethod(flush, lambda dead: flushes.pop(dead, None))] = None
    _wrap_immediate_exit()


def call_at_normal_exit(function: Callable[[], object]) -> None:
    """Call a function that `os._exit` may skip."""
    atexit.register(function)


def _flush_buffers() -> None:
    current_process().is_exiting = True
    flushes = _flushes.get()
    deadline = time.monotonic() + EXIT_TIMEOUT - LOSS_REPORT_PERIOD
    while flushes:
        method, _ = flushes.popitem()
        if (flush := method()) is not None:
            left = max(deadline - time.monotonic(), 0.001)
            try:
                flush(left / 2 if flushes else left)  # a hung node must leave time for the other buffers
            except Exception:  # noqa: BLE001  the others must still run
                _log.exception("cannot flush a buffer at exit")


@cache
def _wrap_immediate_exit() -> None:
    exit_now = os._exit

    @wraps(exit_now)
    def flush_and_exit(status: int) -> NoReturn:
        status = operator.index(status)
        try:
            # Python starts no thread once the main thread has ended, but that exit would flush in any case.
            if _flushes.peek() and (_start_watchdog(exit_now, status) or not threading.main_thread().is_alive()):
                current_process().is_exiting_immediately = True
                _flush_buffers()
        finally:
            exit_now(status)

    flush_and_exit.__module__, flush_and_exit.__qualname__ = "os", "_exit"  # pickle finds a function by its name
    vars(os)["_exit"] = flush_and_exit


def _start_watchdog(exit_now: Callable[[int], object], status: int) -> bool:
    """End the process after the timeout, because a flush may wait forever for a lock, such as a log handler's."""
    sleep = find_unpatched("time", "sleep")

    def exit_later() -> None:
        sleep(EXIT_TIMEOUT)
        exit_now(status)

    try:
        find_unpatched("_thread", "start_new_thread")(exit_later, ())
    except RuntimeError:
        return False
    return True


def find_unpatched(module: str, name: str) -> Any:
    """Return a function of the standard library as it was before gevent or eventlet replaced it."""
    if (gevent := sys.modules.get("gevent.monkey")) is not None and gevent.is_object_patched(module, name):
        return gevent.get_original(module, name)
    if (eventlet := sys.modules.get("eventlet.patcher")) is not None:
        return getattr(eventlet.original(module), name)
    return getattr(import_module(module), name)


register_fork_hooks(before=current_process, after_in_child=current_process)
# In `os._exit(run_job())`, Python looks the function up before the job has a buffer.
on_fork(after_in_child=_wrap_immediate_exit)
atexit.register(_flush_buffers)
