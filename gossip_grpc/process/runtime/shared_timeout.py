"""A timeout that many tasks share, because `asyncio.timeout` costs a tenth of a small call or of a stream's write."""

import asyncio
from typing import Any


class SharedTimeout:
    """Cancels each task that takes longer than `seconds` from `start` to `finish`. One timer serves all of them."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._deadlines: dict[asyncio.Task[Any], float] = {}  # in order of the deadlines
        self._has_timer = False

    def start(self) -> asyncio.Task[Any]:
        """Start the timeout of the current task. Pass the result to `finish`, in a `finally` block."""
        task = asyncio.current_task()
        assert task is not None  # noqa: S101
        self._deadlines[task] = task.get_loop().time() + self.seconds
        if not self._has_timer:
            self._cancel_overdue()
        return task

    def finish(self, task: asyncio.Task[Any]) -> bool:
        """End a task's timeout. Returns True if it has expired, and the caller must raise its own error.

        A task that was also cancelled for another reason stays cancelled.
        """
        return self._deadlines.pop(task, None) is None and not task.uncancel()

    def _cancel_overdue(self) -> None:
        loop, self._has_timer = asyncio.get_running_loop(), False
        for task, deadline in list(self._deadlines.items()):
            if deadline > loop.time():
                self._has_timer = True
                # unsupervised: it only cancels tasks
                loop.call_at(deadline, self._cancel_overdue)
                return
            del self._deadlines[task]
            task.cancel()
