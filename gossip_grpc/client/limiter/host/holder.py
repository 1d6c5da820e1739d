"""Elects the *holder*: the worker that has the lock of a host's table directory, and so runs the node's process.

Each worker has a thread that waits for that lock. All workers learn the node's state from its report in the table.
"""

import logging
import os
import random
import sys
import threading
import time
from _thread import RLock
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from gossip_grpc.client.limiter.host import table
from gossip_grpc.client.limiter.host.directory import HostDirectory
from gossip_grpc.client.limiter.host.node_process import run_node_process
from gossip_grpc.client.limiter.host.other_hosts import find_other_host
from gossip_grpc.client.limiter.host.settings import identify_cluster, is_single_host
from gossip_grpc.client.limiter.outage import PROBLEM_RETENTION
from gossip_grpc.errors import GossipError
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.directories import DirectoryLock
from gossip_grpc.process.runtime.process import ProcessLocal, call_at_exit, call_at_normal_exit, current_process

SUPERVISION_INTERVAL = 1.0
"""Mean seconds between a worker's attempts to become the holder."""

START_DELAY = 0.05
"""Seconds before the first attempt, so that the node's start does not compete with the first request."""

STOP_TIMEOUT = 10.0
"""Seconds that `close` or a normal exit waits for the node to send the last hits and leave."""

NODE_POLL_INTERVAL = 0.02
"""Seconds between two reads of the node's report."""

SWEEP_PAUSE = 0.002
"""Seconds for which the holder leaves the table to the hits between two batches of expired rows."""

_log = logging.getLogger("gossip_grpc.integrations.limits")

_holders: ProcessLocal[dict[tuple[str, str], NodeHolder]] = ProcessLocal(dict)


def get_holder(config: Config) -> NodeHolder:
    """Return this process's only candidate for a table, with the latest settings. It may not be started yet."""
    name = config.data_dir and os.path.realpath(config.data_dir), identify_cluster(config)
    holder = _holders.get().setdefault(name, NodeHolder(config))
    holder.config = config
    return holder


def _stop_holders() -> None:
    for holder in list(_holders.get().values()):
        holder.stop()


# A short job may have to start its node first, which can take longer than the flushes of an exit may.
call_at_normal_exit(_stop_holders)


class NodeHolder:
    """One process's connection to a table, and its candidacy for the node.

    Attributes:
        users: the open backends, each with the method that flushes it before the last hits are sent.
    """

    def __init__(self, config: Config) -> None:
        self.config = config
        self._directory = HostDirectory(config)
        self.table = table.HitTable(self._directory.prepare, config.max_records)
        self.users: WeakKeyDictionary[Any, Callable[[Any], None]] = WeakKeyDictionary()
        self._process = current_process()
        self._candidacy: tuple[threading.Thread, threading.Event] | None = None
        self._start_lock = RLock()
        self._started_at = 0.0
        self._last_error = ""

    # The election

    def start(self) -> None:
        """Begin to wait for the lock, unless this process already does."""
        if self._process.is_exiting:  # a daemon thread's hits must not restart the node
            return
        stopping = threading.Event()
        # unsupervised: it logs its errors and retries
        thread = threading.Thread(target=self._stand_by, args=(stopping,), name="gossip-grpc host node", daemon=True)
        with self._start_lock:
            if self._candidacy is not None:
                return
            self._candidacy, self._started_at = (thread, stopping), time.monotonic()
        call_at_exit(self.stop)  # for `os._exit`, and for a start in an exit handler
        try:
            thread.start()
        except RuntimeError as error:  # the table works without this process's candidacy
            self._log_failure(error)

    def stop(self, timeout: float = STOP_TIMEOUT) -> None:
        """Send the last hits unless another process will, and release the lock and the table."""
        candidacy, self._candidacy = self._candidacy, None
        if candidacy is None:
            return
        thread, stopping = candidacy
        for user, flush in list(self.users.items()):
            flush(user)
        stopping.set()
        if self.table.database.is_used_by_this_thread():  # in a signal handler; the node would wait for the table
            return
        if thread.is_alive():
            thread.join(timeout)
        if thread.is_alive():
            _log.warning("the node of this host did not stop in time; its last hits stay in the table")
            return
        with self.table.database.lock:
            self.table.database.close()
            self._directory.release()

    def _stand_by(self, stopping: threading.Event) -> None:
        delay, rng = START_DELAY, random.Random()  # noqa: S311  jitter
        lock = None
        while True:
            stopping.wait(delay)
            delay = SUPERVISION_INTERVAL * rng.uniform(0.5, 1.5)
            if not self._process.is_current():  # a greenlet survives a fork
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
                problem = f"the node of this host cannot start, so other hosts' hits do not count: {error}"
                with suppress(GossipError):
                    changes = {"port": 0, "problem": problem}
                    self.table.database.run(NODE_POLL_INTERVAL, self.table.update_report, changes)
            if stopping.is_set():
                return

    def _hold_node(self, stopping: threading.Event) -> None:
        # This also creates the table before the node's database, which alone would look like a stored worker slot.
        if self.table.database.run(SUPERVISION_INTERVAL, table.has_unsent_changes) or not stopping.is_set():
            run_node_process(self.config, self._directory.prepare(), stopping, partial(self._drop_expired, stopping))

    def _drop_expired(self, stopping: threading.Event) -> None:
        with suppress(GossipError):  # the node asks again
            while self.table.database.run(NODE_POLL_INTERVAL, self.table.drop_expired):
                if stopping.wait(SWEEP_PAUSE) or not self._process.is_current():
                    return

    def _log_failure(self, error: Exception) -> None:
        if str(error) != self._last_error:
            self._last_error = str(error)
            _log.error("cannot start the node of this host: %s; retrying", error)

    # The node's state

    def wait_for_totals(self, timeout: float) -> None:
        """At a first call, wait for the node if it is about to bring hits that the table lacks."""
        report = self.table.database.run(timeout, table.read_report)
        left = self._started_at + timeout - time.monotonic()
        if left <= 0 or _is_uwsgi_master():
            return
        if report.is_importing or (
            not (report.is_current() or report.has_recent_totals())
            and find_other_host(self.config, self.table.database.directory.parent, left)
        ):
            self.wait_for_node(timeout)

    def wait_for_node(self, timeout: float) -> None:
        """Wait until the node has filled the table or has failed, but at most until `timeout` after `start`."""
        while (left := self._started_at + timeout - time.monotonic()) > 0:
            if self.table.database.run(max(left, NODE_POLL_INTERVAL), table.read_report).is_current():
                return
            time.sleep(min(left, NODE_POLL_INTERVAL))

    def describe_problem(self, timeout: float) -> str | None:
        """Say why the table lacks hits, with the remedy."""
        try:
            report = self.table.database.run(timeout, table.read_report)
        except GossipError as error:
            return str(error)
        lost_at, loss = self.table.database.loss
        if time.monotonic() < lost_at + PROBLEM_RETENTION:
            return loss
        if report.is_current():
            return report.problem or None
        if min(time.monotonic() - self._started_at, report.read_age()) < table.NODE_SILENCE_TIMEOUT:
            starting = "the node of this host is starting, so the hits of other hosts do not count yet"
            return None if is_single_host(self.config) else starting
        return (
            "the node of this host does not run, so the hits of other hosts do not count; resume or kill a stopped "
            "worker, and with uWSGI set enable-threads"
        )


def _is_uwsgi_master() -> bool:
    """That process forks without Python's hooks, so its idle workers would keep the holder's lock and pipes."""
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "worker_id") and not (uwsgi.worker_id() or uwsgi.mule_id())
