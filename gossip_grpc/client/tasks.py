"""Finds the tasks on whose behalf the current one works, as under `gather`, `shield` or a `TaskGroup`."""

import asyncio
from typing import Any


def list_awaiting_tasks() -> list[asyncio.Task[Any]]:
    """Return the tasks that await the current one, directly or through other tasks. The nearest comes first."""
    try:
        graph = asyncio.capture_call_graph(limit=0)
    except TypeError, RecursionError:  # a library has replaced asyncio's tasks, or some tasks await each other
        return []
    waiters = list(graph.awaited_by if graph else ())
    for waiter in waiters:
        waiters += waiter.awaited_by
    return [waiter.future for waiter in waiters if isinstance(waiter.future, asyncio.Task)]
