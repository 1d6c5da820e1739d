"""Fills the buffer of a blocking stream from a thread, which runs only while the stream is being read."""

import threading
import time
from collections.abc import Callable, Generator, Iterable
from contextvars import copy_context
from functools import partial
from queue import Empty, SimpleQueue

from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.streaming.read_buffer import Buffering, ReadBuffer, timeout_error
from gossip_grpc.common.platforms.waits import wait_for_item
from gossip_grpc.errors import GossipError
from gossip_grpc.process.runtime.fork_safety import use_threads
from gossip_grpc.process.runtime.green_threads import create_queue
from gossip_grpc.process.runtime.process import current_process

WORKER_IDLE_TIMEOUT = 1.0
"""Seconds without a read after which a worker thread exits. The next read starts another one."""

CLOSE_TIMEOUT = 0.5
"""Seconds that `close` waits for a worker thread, which may be in a backoff or in a call with its own deadline."""


class ThreadBuffer[T](ReadBuffer[T]):
    """Advances a blocking source in a thread."""

    def __init__(self, source: Generator[Iterable[T]], ending: CancelToken, buffering: Buffering) -> None:
        super().__init__(buffering)
        self._source = source
        self._ending = ending
        self._is_fetching = False
        self._reset_worker()

    def _reset_worker(self) -> None:
        self._running = threading.Lock()  # held by the worker; never acquired with blocking
        self._requests: SimpleQueue[None] = create_queue()
        self._released = CancelToken()
        self._process = current_process()

    def wait(self, condition: Callable[[], bool], deadline: float | None) -> None:
        """Request items until a condition holds. Raises TimeoutError at the deadline, which is a monotonic time."""
        woken: SimpleQueue[None] = create_queue()
        wake = partial(woken.put, None)
        try:
            self.waiters.add(wake)
            while not condition():
                self._request_items()
                if not condition():
                    wait_for_item(woken, None if deadline is None else max(deadline - time.monotonic(), 0))
        except Empty:
            raise timeout_error() from None
        finally:
            self.waiters.discard(wake)

    def close(self, *, wait: bool) -> None:
        """Close the stream, from any thread. With `wait`, give a watch's worker time to end its call."""
        self.is_closed = True
        self.wake_readers()
        self._ending.cancel()
        self._requests.put(None)
        self._run_worker()  # releases the source here, unless a worker is running
        if wait and self.buffering is not Buffering.PAGES and self._process.is_current():
            self._released.wait(CLOSE_TIMEOUT)

    def _request_items(self) -> None:
        if not self._process.is_current():  # a fork copies the stream, but not its worker
            self._reset_worker()
            if self._is_fetching:
                self.finish(GossipError("this stream belongs to the parent process; open a new one after the fork"))
        self.is_requested = True
        if self._requests.empty():
            self._requests.put(None)
        if self._running.locked():
            return
        try:
            use_threads("a stream")
            threading.Thread(
                target=copy_context().run, args=[self._run_worker], name="gossip-grpc stream", daemon=True
            ).start()
        except GossipError, RuntimeError:
            # Threads are green, or the interpreter is shutting down. Listings work without a thread.
            self._fetch_batch()

    def _has_work(self) -> bool:
        return self.needs_items() or (self.is_closed and not self.is_finished)

    def _run_worker(self) -> None:
        # The outer loop catches a request that arrives while the worker is exiting.
        while self._has_work() and self._running.acquire(blocking=False):
            try:
                while not self.is_finished:
                    if self.is_closed:
                        self._source.close()
                        self._finish_and_release()
                    elif self.needs_items():
                        self._fetch_batch()
                    else:
                        self._requests.get(timeout=WORKER_IDLE_TIMEOUT)
            except Empty:
                pass
            finally:
                self._running.release()

    def _fetch_batch(self) -> None:
        self._is_fetching = True
        try:
            batch = next(self._source)
        except StopIteration:
            self._finish_and_release()
        except Exception as error:  # noqa: BLE001  the reader raises it
            self._finish_and_release(error)
        except BaseException:
            self._finish_and_release(GossipError("the stream was interrupted; open a new one"))
            raise
        else:
            self._is_fetching = False
            self.add(batch)

    def _finish_and_release(self, error: Exception | None = None) -> None:
        self.finish(error)
        self._released.cancel()
