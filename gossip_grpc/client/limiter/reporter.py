"""The threads that send a limiter's reports. They run only while it is busy or has unreported hits."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue

from gossip_grpc.client.calls import CancelToken, StreamHealth
from gossip_grpc.client.limiter.calls import LimiterTransport, recalls_stream, report_call
from gossip_grpc.client.limiter.ledger import Ledger
from gossip_grpc.client.operations.counters import add_to_counter
from gossip_grpc.errors import DeadlineError, GossipError, InvalidArgumentError, PermissionDeniedError, Reason
from gossip_grpc.gen.gossip.v1 import counter_pb2 as pb
from gossip_grpc.runtime.fork_safety import has_green_threads
from gossip_grpc.runtime.green_threads import create_queue
from gossip_grpc.runtime.process import call_at_exit

REPORT_INTERVAL = 0.1
"""The most seconds between two reports."""

UNSUPPORTED_RETRY_INTERVAL = 60.0
"""Seconds without batching after a node has rejected a report, for example because it runs release 0.3.0."""

MAX_FLUSH_REPORTS = 100
"""The most requests in one flush. Other threads may keep adding hits."""

LAST_RETRY_PERIOD = 1.5
"""Seconds for which the last report is retried. A client needs that long to notice that its node is back."""

FULL_NODE_PERIOD = 10.0
"""Seconds for which a node counts as full after it has rejected a key. Hits of known keys succeed all the while."""

CLOCK_RESOLUTION = 0.002
"""Seconds by which a node's reported time may be off, because it counts whole milliseconds."""

# Not the client's logger, which is silent until logging is configured: an outage policy must not hide an outage.
_log = logging.getLogger("gossip_grpc.limiter")


class Reporter:
    """The state of a limiter that belongs to one process.

    Attributes:
        lock: guards the ledger. It is re-entrant, because a signal handler may use the limiter.
        clock_offset: seconds by which the node's clock, which switches the windows, is ahead of the local one.
        unsupported_until: the monotonic time before which the limiter must not ask for allowances.
        calls: the hits on which a node has decided.
    """

    def __init__(self, transport: LimiterTransport, prefix: str, timeout: float) -> None:
        self.ledger = Ledger(prefix)
        self.lock = threading.RLock()
        self.health = StreamHealth("the shared rate limit", _log.log)
        self.process = os.getpid()
        self.clock_offset = 0.0
        self.calls = 0
        self.unsupported_until = -inf if transport.stream else inf
        self.is_closed = self.is_deciding = False
        self._transport = transport
        self._timeout = timeout
        self._report_lock = threading.RLock()  # one report at a time
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        self._is_running = self._is_finished = False
        self._deadline = inf  # of the last report
        self._full_until = -inf
        self._recalls: CancelToken | None = None

    def node_time(self) -> int:
        """The node's clock, in Unix milliseconds."""
        return int((time.time() + self.clock_offset) * 1000)

    def adopt_node_time(self, unix: int, sent_at: float) -> None:
        """Change the offset as little as explains a node's response, so that equal clocks keep exactly 0."""
        if unix:
            least = unix / 1000 - time.time()
            most = least + time.monotonic() - sent_at
            self.clock_offset = min(max(self.clock_offset, least - CLOCK_RESOLUTION), most + CLOCK_RESOLUTION)

    def on_failure(self, error: GossipError) -> None:
        """Record that no node has counted a hit."""
        if error.reason == Reason.RECORD_LIMIT:
            self._full_until = time.monotonic() + FULL_NODE_PERIOD
        self.health.on_failure(error)

    def on_success(self) -> None:
        """Record that a node has counted a hit."""
        if time.monotonic() >= self._full_until:
            self.health.on_recovery()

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
            if not lost or self._transport.stream is None or time.monotonic() >= retry_until:
                break
            time.sleep(REPORT_INTERVAL)
        self._deadline = inf
        _log_lost_hits(lost, self.health.problem or "the node did not respond in time")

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
                    self._open_recalls()
                except GossipError:
                    time.sleep(REPORT_INTERVAL)
                    continue
                with suppress(Empty):
                    self._wakeups.get(timeout=0 if self.ledger.is_report_due else REPORT_INTERVAL)
        finally:
            if self._recalls is not None:
                self._recalls.cancel()

    def _send_report(self, *, may_stop: bool = False) -> bool:
        """Send one report. Returns False if there was nothing to report."""
        while not self._report_lock.acquire(timeout=min(self._time_left(), REPORT_INTERVAL)):
            pass
        try:
            with self.lock:
                request = self.ledger.next_request(sent_at := time.monotonic(), self.node_time())
                if request is None:
                    self._is_running &= not may_stop
                    return False
            try:
                response = self._call_node(request)
            except GossipError as error:
                with self.lock:
                    self.ledger.release_allowances()
                self.on_failure(error)
                raise
            self.adopt_node_time(response.unix_milliseconds, sent_at)
            with self.lock:
                self.ledger.on_response(response, sent_at)
            if any(one.hits or min(one.totals, default=-1) >= 0 for one in response.allowances):  # the node is not full
                self.on_success()
            return True
        finally:
            self._report_lock.release()

    def _call_node(self, request: pb.CounterServiceReportHitsRequest) -> pb.CounterServiceReportHitsResponse:
        try:
            response: pb.CounterServiceReportHitsResponse = self._transport.run(report_call(request, self._time_left()))
        except GossipError as error:
            if error.reason != Reason.NOT_IMPLEMENTED and not isinstance(
                error, PermissionDeniedError | InvalidArgumentError
            ):
                raise
            _log.info("the limiter calls the node for every hit, because the node rejects its reports: %s", error)
        else:
            return response
        self.unsupported_until = max(self.unsupported_until, time.monotonic() + UNSUPPORTED_RETRY_INTERVAL)
        with self.lock:
            self.ledger.release_allowances()
        for report in request.reports:
            self._add_separately(report)
        return pb.CounterServiceReportHitsResponse()

    def _add_separately(self, report: pb.HitReport) -> None:
        window = report.window_milliseconds / 1000
        keep, lost, problem = window * report.sliding, 0, ""
        for key, hits in zip(report.keys, report.hits, strict=True):
            if report.window_number == self.node_time() // report.window_milliseconds:
                try:
                    left = self._time_left()
                    self._transport.run(
                        add_to_counter(key, hits, window=window, keep=keep, durability="memory", timeout=left)
                    )
                except GossipError as error:  # a retry of the report would count the other keys again
                    lost, problem = lost + hits, str(error)
        _log_lost_hits(lost, problem)

    def _open_recalls(self) -> None:
        stream, is_open = self._transport.stream, self._recalls is not None and not self._recalls.is_set
        # A stream would block green threads. The node then waits for the regular reports.
        if stream is None or is_open or has_green_threads() or not self.ledger.has_allowance:
            return
        self._recalls = ending = CancelToken()
        with suppress(RuntimeError):  # the interpreter is exiting
            threading.Thread(
                target=self._read_recalls, args=(stream, ending), name="gossip-grpc recalls", daemon=True
            ).start()

    def _read_recalls(self, stream: Callable[..., Iterator[bool]], ending: CancelToken) -> None:
        with suppress(GossipError):  # the reports notice an outage
            for _ in stream(recalls_stream(self.ledger.prefix, self.ledger.limiter_id), ending=ending):
                self._wake_thread()
        ending.cancel()


def _log_lost_hits(count: int, cause: str) -> None:
    if count:
        _log.warning("%d rate limit hits may be lost, because no node has confirmed them: %s", count, cause)
