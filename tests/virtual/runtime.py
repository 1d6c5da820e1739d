"""Puts the clocks, threads, locks, queues, event loops and commits of the standard library on the scheduler.

Outside a test, each replacement acts like the original, so that pytest and its plugins keep working.
"""

import asyncio
import queue
import selectors
import sqlite3
import sys
import threading
import time
from collections import deque
from functools import partial
from types import GenericAlias, ModuleType

from tests.virtual.randomness import hash_by_first_use
from tests.virtual.scheduler import NativeLock, scheduler

EPOCH = 1_798_000_000
"""The Unix time at which the monotonic clock reads 0."""

ITERATION_SECONDS = 2e-5
"""What an iteration of an event loop takes, so that timers fire in a loop that is always busy."""

CPU_SHARE = 0.01
"""The share of the time that counts as CPU time, so that no node finds itself overloaded."""


class Lock:
    def __init__(self):
        self._native = NativeLock()

    def acquire(self, blocking=True, timeout=-1):
        if blocking and self._native.locked() and scheduler.has_turn():
            scheduler.wait(lambda: not self._native.locked(), None if timeout < 0 else timeout)
            return self._native.acquire(False)
        return self._native.acquire(blocking, timeout)

    def release(self, *_):
        self._native.release()

    def __getattr__(self, name):
        return getattr(self._native, name)

    __enter__, __exit__ = acquire, release


class SimpleQueue:
    __class_getitem__ = classmethod(GenericAlias)

    def __init__(self):
        self._items, self._count = deque(), threading.Semaphore(0)

    def put(self, item, block=True, timeout=None):
        self._items.append(item)
        self._count.release()

    def get(self, block=True, timeout=None):
        if not self._count.acquire(block, timeout if block else None):
            raise queue.Empty
        return self._items.popleft()

    def get_nowait(self):
        return self.get(block=False)

    def qsize(self):
        return len(self._items)

    def empty(self):
        return not self._items

    put_nowait = put


class Selector(selectors.DefaultSelector):
    is_woken = False

    def select(self, timeout=None):
        # Most loops have only their own wakeup socket, which `is_woken` replaces without a system call.
        poll = partial(super().select, 0) if len(self.get_map()) > 1 else list
        scheduler.now += ITERATION_SECONDS
        scheduler.wait(lambda: self.is_woken or poll(), timeout)
        self.is_woken = False
        return poll()


class Task(asyncio.Task):
    __hash__ = hash_by_first_use


class Future(asyncio.Future):
    __hash__ = hash_by_first_use


class EventLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self.selector = Selector()
        super().__init__(self.selector)
        self.set_task_factory(lambda loop, coroutine, **options: Task(coroutine, loop=loop, **options))

    def create_future(self):
        return Future(loop=self)

    def call_soon_threadsafe(self, callback, *args, context=None):
        self.selector.is_woken = True
        return self.call_soon(callback, *args, context=context)

    def add_signal_handler(self, *_):
        scheduler.reject("signals")


class Database(sqlite3.Connection):
    def execute(self, statement, *parameters):
        if statement == "COMMIT" and scheduler.host.commit_seconds:
            scheduler.sleep(scheduler.host.commit_seconds)
        return super().execute(statement, *parameters)


def replace(owner, name, virtual):
    """Replace a function for the threads that run on virtual time."""
    real = getattr(owner, name)

    def call(*args, **options):
        return (virtual if scheduler.has_turn() else real)(*args, **options)

    # A built-in function does not become a method when a class stores it.
    setattr(owner, name, call if isinstance(owner, type) else staticmethod(call))


def _reject_processes(event, _):
    if event in ("subprocess.Popen", "os.fork", "os.posix_spawn") and scheduler.has_turn():
        scheduler.reject("other processes")


def install():
    """Call this before the package is imported, because some modules keep what they import."""
    read = scheduler.read_clock
    clocks = {
        "monotonic": read,
        "perf_counter": read,
        "clock_gettime": lambda _: read(),
        "time": lambda: EPOCH + read(),
        "thread_time": lambda: CPU_SHARE * read(),
        "process_time": lambda: CPU_SHARE * read(),
    }
    for name, clock in clocks.items():
        replace(time, name, clock)
        replace(time, f"{name}_ns", lambda *args, clock=clock: int(clock(*args) * 1e9))
    replace(time, "sleep", scheduler.sleep)
    replace(threading.Thread, "start", scheduler.start_thread)
    replace(threading.Thread, "join", scheduler.join_thread)
    replace(sqlite3, "connect", partial(sqlite3.connect, factory=Database))
    for module in (asyncio, asyncio.events):
        replace(module, "new_event_loop", EventLoop)
    # These modules keep their own references, which gevent replaces in the same way. Conditions, events, semaphores and
    # re-entrant locks are then built from our lock.
    references = {
        "threading": {"Lock": Lock, "_allocate_lock": Lock, "_CRLock": None, "_time": time.monotonic},
        "queue": {"SimpleQueue": SimpleQueue, "time": time.monotonic},
        "_queue": {"SimpleQueue": SimpleQueue},
    }
    for module, names in references.items():
        assert names.keys() <= vars(sys.modules[module]).keys(), f"{module} has changed in this version of Python"
        vars(sys.modules[module]).update(names)
    sys.modules["uvloop"] = uvloop = ModuleType("uvloop")  # the real one has a native clock
    uvloop.run = asyncio.run
    sys.addaudithook(_reject_processes)
