"""Elects the *holder*: the process that has the lock of a host's table directory, and runs its node.

Each worker has a thread that waits for that lock. The holder runs the node in that thread or, where gRPC cannot work
(green threads, or a fork from a process with a node), in a child process that ends with it.
"""

from __future__ import annotations

import atexit
import logging
import os
import pickle
import random
import subprocess
import sys
import threading
import time
from _thread import RLock
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from gossip_grpc import Config, GossipError
from gossip_grpc.embedding.worker_slots import DirectoryLock, close_inherited_locks
from gossip_grpc.integrations.host import table
from gossip_grpc.integrations.host.settings import identify_cluster, prepare_host_directory
from gossip_grpc.platforms.children import start_in_group
from gossip_grpc.platforms.forks import register_fork_hooks
from gossip_grpc.runtime.process import call_at_exit

SUPERVISION_INTERVAL = 1.0
"""Mean seconds between a worker's attempts to become the holder."""

START_DELAY = 0.05
"""Seconds before the first attempt, so that the node's imports do not compete with the first request."""

STOP_TIMEOUT = 10.0
"""Seconds that the process waits at exit for its node to send the last hits and leave."""

_log = logging.getLogger("gossip_grpc.integrations.limits")


class _ProcessState:
    """What all holders of a process share."""

    def __init__(self) -> None:
        self.holders: dict[tuple[str, str], NodeHolder] = {}
        self.import_lock = RLock()
        self.is_exiting = False
        self._process = os.getpid()
        self._locked_for_fork: list[Any] = []
        register_fork_hooks(before=self._before_fork, after_in_parent=self._after_fork, after_in_child=self.check_fork)
        # A node needs thread pools to stop, and these are already shut down when ordinary exit handlers run.
        try:
            import_module("concurrent.futures.thread")  # registers its exit hook before ours, so that ours runs first
            getattr(threading, "_register_atexit", atexit.register)(self._stop_holders)
        except RuntimeError:  # imported by a thread that has outlived the main thread
            self.is_exiting = True

    def check_fork(self) -> None:
        """Drop what a child has inherited. Some servers fork without Python's hooks."""
        if self._process != (process := os.getpid()):
            self._process, self.import_lock, self._locked_for_fork = process, RLock(), []
            close_inherited_locks()
            for holder in self.holders.values():
                holder.reset_after_fork()

    def _before_fork(self) -> None:
        """Neither an SQLite connection nor a half-imported module may cross a fork."""
        self.check_fork()
        self.import_lock.acquire()
        self._locked_for_fork.append(self.import_lock)
        for holder in list(self.holders.values()):
            database = holder.table.database
            if database.lock.acquire(timeout=STOP_TIMEOUT):
                self._locked_for_fork.append(database.lock)
                database.close()

    def _after_fork(self) -> None:
        locks, self._locked_for_fork = self._locked_for_fork, []
        for lock in reversed(locks):
            lock.release()

    def _stop_holders(self) -> None:
        for holder in list(self.holders.values()):
            holder.stop()
        self.is_exiting = True


_state = _ProcessState()


def get_holder(config: Config) -> NodeHolder:
    """Return this process's only candidate for a table. It is not started yet, and has the latest settings."""
    name = config.data_dir and os.path.realpath(config.data_dir), identify_cluster(config)
    holder = _state.holders.setdefault(name, NodeHolder(config))
    holder.config = config
    return holder


def _is_uwsgi_master() -> bool:
    """That process forks without Python's hooks, so its workers would wait at exit for the threads of its node."""
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "worker_id") and not (uwsgi.worker_id() or uwsgi.mule_id())


class NodeHolder:
    """A process's connection to one table, and its candidacy for the node.

    Attributes:
        process: the ID of the process in which it was started; 0 while it is stopped.
        users: the open limits, each with the method that flushes it before the last hits are sent.
    """

    def __init__(self, config: Config) -> None:
        self.config = config
        self.table = table.HitTable(partial(prepare_host_directory, config), config.max_records)
        self.process, self.started_at = 0, 0.0
        self.users: WeakKeyDictionary[Any, Callable[[Any], None]] = WeakKeyDictionary()
        self._threads: dict[int, tuple[threading.Thread, threading.Event]] = {}  # `setdefault` decides a race
        self._interrupt_node: Callable[[], object] | None = None
        self._last_error = ""
        self._exited_process = 0

    def start(self) -> None:
        """Begin to wait for the lock, unless this process already does."""
        _state.check_fork()
        if self._exited_process == os.getpid():  # a daemon thread's hits must not restart the node during the exit
            return
        stopping = threading.Event()
        # unsupervised: it logs its errors and retries
        thread = threading.Thread(target=self._stand_by, args=(stopping,), name="gossip-grpc host node", daemon=True)
        if self._threads.setdefault(os.getpid(), (thread, stopping))[0] is thread:
            self.process, self.started_at = os.getpid(), time.monotonic()
            call_at_exit(self._stop_at_exit)  # for forked jobs, and threads that outlive the main thread
            try:
                thread.start()
            except RuntimeError as error:  # the table works without this process's candidacy
                self._log_failure(error)

    def stop(self, timeout: float | None = None) -> None:
        """Send the last hits unless another process will, and release the lock and the table."""
        if (running := self._threads.pop(os.getpid(), None)) is None:
            return
        (thread, stopping), self.process = running, 0
        for owner, callback in list(self.users.items()):
            callback(owner)
        stopping.set()
        if (interrupt := self._interrupt_node) is not None:
            interrupt()
        if self.table.database.is_used_by_this_thread():  # in a signal handler; the node would wait for the table
            return
        if thread.is_alive():
            thread.join(timeout or STOP_TIMEOUT)
        if thread.is_alive():
            _log.warning("the node of this host did not stop in time; its last hits stay in the table")
            return
        with self.table.database.lock:
            self.table.database.close()

    def _stop_at_exit(self, timeout: float) -> None:
        self._exited_process = os.getpid()
        self.stop(timeout)

    def reset_after_fork(self) -> None:
        self.process, self._threads, self._interrupt_node = 0, {}, None
        self.table.database.reset_after_fork()

    def _stand_by(self, stopping: threading.Event) -> None:
        delay, process, rng = START_DELAY, os.getpid(), random.Random()  # noqa: S311  jitter
        lock = None
        while True:
            stopping.wait(delay)
            delay = SUPERVISION_INTERVAL * rng.uniform(0.5, 1.5)
            if os.getpid() != process:  # a greenlet survives a fork
                return
            try:
                lock = lock or DirectoryLock(self.table.prepare_directory())
                if not _is_uwsgi_master() and lock.try_acquire():
                    try:
                        self._hold_node(stopping)
                    finally:
                        lock.release()
                    delay = START_DELAY
            except Exception as error:  # noqa: BLE001  the next attempt may succeed
                lock = None  # its directory may have been deleted
                self._log_failure(error)
                with suppress(GossipError):
                    problem = f"the node of this host cannot start, so other hosts' hits do not count: {error}"
                    self.table.database.run(0, self.table.update_report, {"port": 0, "problem": problem})
            if stopping.is_set():
                return

    def _hold_node(self, stopping: threading.Event) -> None:
        # This also creates the table before the node's database, which would look like an earlier release's.
        if not self.table.database.run(SUPERVISION_INTERVAL, table.has_unsent_changes) and stopping.is_set():
            return
        if threading.get_ident.__module__ != "_thread" or _state.is_exiting:
            self._run_in_child(stopping)
            return
        with _state.import_lock:
            from gossip_grpc.integrations.host import node  # noqa: PLC0415  only the holder loads gRPC
        if node.can_run_here():
            runner = node.HostNode(self.config, self.table, stopping.is_set)
            self._interrupt_node = runner.interrupt
            runner.run()
        else:
            self._run_in_child(stopping)

    def _run_in_child(self, stopping: threading.Event) -> None:
        process, python = os.getpid(), Path(sys.executable)
        if not python.name.lower().startswith("py"):  # uWSGI and mod_wsgi name their own program
            python = Path(sys.exec_prefix, "bin", f"python3.{sys.version_info.minor}")
        command = [str(python), "-P", "-m", "gossip_grpc.integrations.host.node"]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))}
        child: Any = start_in_group(command, stdin=subprocess.PIPE, env=environment, bufsize=0)
        with child.stdin, suppress(BrokenPipeError):
            child.stdin.write(pickle.dumps(self.config))
            while child.poll() is None and not stopping.wait(SUPERVISION_INTERVAL):
                if os.getpid() != process:
                    return
            child.stdin.write(b"\n")  # a forked process may keep the pipe open
        if code := child.wait():
            raise ChildProcessError(f"its process ended with code {code}; see the standard error output")

    def _log_failure(self, error: Exception) -> None:
        if str(error) != self._last_error:
            self._last_error = str(error)
            _log.error("cannot start the node of this host: %s; retrying", error)
