"""The thread that sends a limiter's reports. It runs only while the limiter is busy or has unreported hits."""

import threading
import time
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue

from gossip_grpc.client.limiter.backend import BackendOptions
from gossip_grpc.client.limiter.node.calls import NodeCalls
from gossip_grpc.client.limiter.node.ledger import Ledger
from gossip_grpc.client.limiter.outage import limiter_log
from gossip_grpc.errors import DeadlineError, GossipError, InvalidArgumentError, PermissionDeniedError
from gossip_grpc.gen.gossip.v1 import counter_pb2 as pb
from gossip_grpc.process.runtime.green_threads import create_queue
from gossip_grpc.process.runtime.process import call_at_exit, current_process

REPORT_INTERVAL = 0.1
"""The most seconds between two reports."""

UNSUPPORTED_RETRY_INTERVAL = 60.0
"""Seconds without batching after a node has rejected a report."""

MAX_FLUSH_REPORTS = 100
"""The most requests in one flush. Other threads may keep adding hits."""

LAST_RETRY_PERIOD = 1.5
"""Seconds for which the last report is retried. A client needs that long to notice that its node is back."""

CLOCK_RESOLUTION = 0.002
"""Seconds by which a node's reported time may be off, because it counts whole milliseconds."""


class Reporter:
    """The state of a limiter that belongs to one process.

    Attributes:
        lock: guards the ledger. It is re-entrant, because a signal handler may use the limiter.
        clock_offset: seconds by which the node's clock, which switches the windows, is ahead of the local one.
        unsupported_until: the monotonic time before which the limiter must not ask for allowances.
        calls: the hits on which a node has decided.
    """

    def __init__(self, node: NodeCalls, options: BackendOptions, *, is_daemon: bool) -> None:
        self.ledger = Ledger(options.prefix)
        self.lock = threading.RLock()
        self.process = current_process()
        self.clock_offset = 0.0
        self.calls = 0
        self.unsupported_until = -inf if is_daemon else inf
        self.is_deciding = False
        self._node, self._is_daemon = node, is_daemon
        self._timeout, self._outage = options.timeout, options.outage
        self._report_lock = threading.RLock()  # one report at a time
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        self._is_running = self._is_finished = False
        self._deadline = inf  # of the last report
        self._outage.clear()

    def node_time(self) -> int:
        """The node's clock, in Unix milliseconds."""
        return int((time.time() + self.clock_offset) * 1000)

    def adopt_node_time(self, unix: int, sent_at: float) -> None:
        """Change the offset as little as explains a node's response, so that equal clocks keep exactly 0."""
        if unix:
            least = unix / 1000 - time.time()
            most = least + time.monotonic() - sent_at
            self.clock_offset = min(max(self.clock_offset, least - CLOCK_RESOLUTION), most + CLOCK_RESOLUTION)

    def schedule_report(self) -> None:
        """Start the thread if needed, and wake it if a report is due. Call this with the lock held."""
        if not self._is_running:
            self._is_running = True
            self._wakeups = create_queue()  # only now, because a server may have made threads green since the fork
            call_at_exit(self.finish)
            try:
                threading.Thread(target=self._report_loop, name="gossip-grpc limiter", daemon=True).start()
            except RuntimeError:  # the interpreter is exiting, or has too many threads for now
                self._is_running = False
        elif self.ledger.is_report_due:
            self._wake_thread()

    def flush(self, *, release: bool = False) -> None:
        """Report all hits so far in the calling thread and, with `release`, return the allowances."""
        for _ in range(MAX_FLUSH_REPORTS):
            with self.lock:
                if release:
                    self.ledger.release_allowances()
            if not self._send_report() or not (release or self.ledger.is_report_due):
                return

    def finish(self, seconds: float) -> None:
        """Stop batching, report the last hits within `seconds`, and log those that are lost. Works only once."""
        if self._is_finished:
            return
        self._is_finished = True
        self.unsupported_until, self._deadline = inf, time.monotonic() + min(seconds, self._timeout)
        retry_until = min(self._deadline, time.monotonic() + LAST_RETRY_PERIOD) - REPORT_INTERVAL
        while True:
            with suppress(GossipError):  # already logged
                self.flush(release=True)
            with self.lock:
                lost = self.ledger.count_unconfirmed(self.node_time())
            if not lost or not self._is_daemon or time.monotonic() >= retry_until:
                break
            time.sleep(REPORT_INTERVAL)
        self._deadline = inf
        _log_lost_hits(lost, self._outage.problem or "the node did not respond in time")

    def _time_left(self) -> float:
        if (left := self._deadline - time.monotonic()) <= 0:
            raise DeadlineError("the node did not respond in time")
        return min(left, self._timeout)

    def _wake_thread(self) -> None:
        if self._wakeups.empty():
            self._wakeups.put(None)

    def _report_loop(self) -> None:
        try:
            while not self._is_finished:
                try:
                    if not self._send_report(may_stop=True):
                        return
                    if self.ledger.has_allowance:
                        self._node.watch_recalls(self.ledger.limiter_id, self._wake_thread)
                except GossipError:
                    time.sleep(REPORT_INTERVAL)
                    continue
                with suppress(Empty):
                    self._wakeups.get(timeout=0 if self.ledger.is_report_due else REPORT_INTERVAL)
        finally:
            self._node.stop_recalls()

    def _send_report(self, *, may_stop: bool = False) -> bool:
        """Send one report. Returns False if there was nothing to report."""
        while not self._report_lock.acquire(timeout=min(self._time_left(), REPORT_INTERVAL)):
            pass
        try:
            with self.lock:
                request = self.ledger.next_request(sent_at := time.monotonic(), self.node_time())
                if request is None:
                    if may_stop:
                        self._is_running = False
                    return False
            try:
                response = self._call_node(request)
            except GossipError as error:
                with self.lock:
                    self.ledger.release_allowances()
                self._outage.on_failure(error)
                raise
            self.adopt_node_time(response.unix_milliseconds, sent_at)
            with self.lock:
                self.ledger.on_response(response, sent_at)
            if any(one.hits or min(one.totals, default=-1) >= 0 for one in response.allowances):  # the node is not full
                self._outage.on_success()
            return True
        finally:
            self._report_lock.release()

    def _call_node(self, request: pb.CounterServiceReportHitsRequest) -> pb.CounterServiceReportHitsResponse:
        try:
            return self._node.report_hits(request, self._time_left())
        except GossipError as error:
            if not isinstance(error, PermissionDeniedError | InvalidArgumentError):
                raise
            limiter_log.info(
                "the limiter calls the node for every hit, because the node rejects its reports: %s", error
            )
        self.unsupported_until = max(self.unsupported_until, time.monotonic() + UNSUPPORTED_RETRY_INTERVAL)
        with self.lock:
            self.ledger.release_allowances()
        for report in request.reports:
            self._add_separately(report)
        return pb.CounterServiceReportHitsResponse()

    def _add_separately(self, report: pb.HitReport) -> None:
        length = report.window_milliseconds
        keep = length if report.sliding else 0
        lost, problem = 0, ""
        for key, hits in zip(report.keys, report.hits, strict=True):
            if report.window_number == self.node_time() // report.window_milliseconds:
                try:
                    self._node.add_hits(key, hits, length, keep, self._time_left())
                except GossipError as error:  # a retry of the report would count the other keys again
                    lost, problem = lost + hits, str(error)
        _log_lost_hits(lost, problem)


def _log_lost_hits(count: int, cause: str) -> None:
    if count:
        limiter_log.warning("%d rate limit hits may be lost, because no node has confirmed them: %s", count, cause)
