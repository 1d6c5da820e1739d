"""Supervises background tasks: logs a crash, and restarts the task with exponential backoff.

Every task that is not awaited belongs here, because it would otherwise fail silently: asyncio reports a task's
exception only when the task is collected, and a periodic timer that has failed never fires again.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from gossip_grpc.common.backoff import Backoff
from gossip_grpc.process.runtime.logs import LogRateLimiter, get_logger
from gossip_grpc.process.runtime.process import current_process

RESTART_BACKOFF = Backoff(0.25, 10.0)
"""The delay before a failed task restarts. A task that has run for longer than the maximum starts over."""

FAILURE_LOG_PERIOD = 600.0
"""Seconds before the same failure is logged again."""

MAX_LOGGED_FAILURES = 100
"""Maximum number of distinct failures logged in that period."""


class TaskFailures:
    """The failures of one kind of task.

    Attributes:
        count: the number of failures since the node was created.
        error: the type and location of the last one, such as "KeyError in checks.py, line 188". Clients see it, so it
            omits the exception's message, which may quote data.
    """

    def __init__(self) -> None:
        self.count = 0
        self.error = ""
        self._last_failed_at = 0.0

    def add(self, error: BaseException) -> None:
        """Record a failure."""
        self.count += 1
        self.error = f"{type(error).__name__}{_error_location(error)}"
        self._last_failed_at = time.monotonic()

    def age(self) -> float:
        """Return the seconds since the last failure."""
        return time.monotonic() - self._last_failed_at


class TaskSupervisor:
    """Runs and restarts the background tasks of one node.

    Args:
        node_id: the node's id, for the log.
        failures: the table in which to record failures; a new one by default.

    Attributes:
        node_id: the node's id.
        failures: the failures by kind of task, including kinds that have had none.
        rejected_files: the error for each changed file that could not be loaded. Its previous contents still apply.
    """

    def __init__(self, node_id: str, failures: dict[str, TaskFailures] | None = None) -> None:
        self.node_id = node_id
        self.failures = {} if failures is None else failures
        self.rejected_files: dict[str, str] = {}
        self._log = get_logger(node_id=node_id)
        self._log_limiter = LogRateLimiter(again=FAILURE_LOG_PERIOD, most=MAX_LOGGED_FAILURES)
        self._tasks: set[asyncio.Task[None]] = set()

    def run(
        self, task_name: str, work: Callable[[], Coroutine[Any, Any, None]], *, ends: bool = False, **log_fields: object
    ) -> asyncio.Task[None]:
        """Start a task, and restart it after each failure until it is cancelled.

        Args:
            task_name: the kind of task, such as "checking services". It is a metric label, so keep the cardinality low.
            work: creates the task's coroutine.
            ends: whether the task may finish. Otherwise returning counts as a failure.
            log_fields: extra fields for the log, such as the service name.
        """
        self.failures.setdefault(task_name, TaskFailures())  # so that the metric exists at 0 before the first failure
        task = asyncio.get_running_loop().create_task(
            self._run_with_restarts(task_name, work, ends=ends, facts=log_fields)
        )
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def report_failure(self, task_name: str, error: BaseException, **log_fields: object) -> None:
        """Record and log an unexpected error. For code that recovers without the help of `run`."""
        failures = self.failures.setdefault(task_name, TaskFailures())
        failures.add(error)
        if self._log_limiter.should_log((task_name, failures.error)):
            self._log.error(
                "background task failed and will continue",
                work=task_name,
                **log_fields,
                error=repr(error),
                exc_info=error,
            )

    async def stop(self) -> None:
        """Cancel all tasks, and wait for them to finish."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run_with_restarts(
        self, task_name: str, work: Callable[[], Coroutine[Any, Any, None]], *, ends: bool, facts: dict[str, object]
    ) -> None:
        retries = 0
        while True:
            started_at = time.monotonic()
            try:
                await work()
                if ends:
                    return
                raise RuntimeError("the task returned, but should run forever")
            except (Exception, asyncio.CancelledError) as error:
                if isinstance(error, asyncio.CancelledError) and is_cancelled():
                    raise
                self.report_failure(task_name, error, **facts)
            if time.monotonic() - started_at > RESTART_BACKOFF.maximum:
                retries = 0
            await asyncio.sleep(RESTART_BACKOFF.delay(retries))
            retries += 1


def run_in_daemon_thread[T](name: str, work: Callable[[], T]) -> asyncio.Future[T]:
    """Run a blocking function that may hang in a daemon thread, and return a future for its result.

    A hung thread of `asyncio.to_thread` would prevent the process from exiting.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def resolve(set_outcome: Callable[[], None]) -> None:
        if not future.done():
            set_outcome()

    def run() -> None:
        try:
            set_outcome = partial(future.set_result, work())
        except (Exception, SystemExit) as error:  # noqa: BLE001  raised where the future is awaited
            set_outcome = partial(future.set_exception, error)
        with suppress(RuntimeError):  # the loop has been closed in the meantime
            # unsupervised: only delivers the result
            loop.call_soon_threadsafe(resolve, set_outcome)

    # unsupervised: the caller awaits the result
    threading.Thread(target=run, name=name, daemon=True).start()
    return future


def run_at_exit[T](loop: asyncio.AbstractEventLoop, flush: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a flush in a stopped loop that is not closed, whatever the application's tasks do meanwhile.

    A normal exit first cancels those tasks, as `asyncio.run` does. `os._exit` must not, because a cancelled task runs
    its cleanup. So there a task that is due takes its next steps.
    """
    if not current_process().is_exiting_immediately:
        for abandoned in asyncio.all_tasks(loop):
            if not abandoned.cancelling():
                abandoned.cancel()
    task = loop.create_task(flush())
    ended: list[object] = []  # unlike `task.done()`, it leaves no `stop` pending for a later run of the loop
    task.add_done_callback(ended.append)
    task.add_done_callback(lambda _: loop.stop())
    while not ended:
        with suppress(SystemExit):  # from one of those tasks, which may also stop the loop
            loop.run_forever()
    return task.result()


def is_cancelled() -> bool:
    """Whether the current task is being cancelled. gRPC also raises CancelledError when a call's channel is closed."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _error_location(error: BaseException) -> str:
    """Return the file and line at which an exception was raised, as a suffix for its type."""
    traceback = error.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    return (
        ""
        if traceback is None
        else f" in {Path(traceback.tb_frame.f_code.co_filename).name}, line {traceback.tb_lineno}"
    )
