"""Keeps the client's waits from blocking an application whose threads are green, under gevent or eventlet."""

import _queue
import queue
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any

from gossip_grpc.errors import GossipError
from gossip_grpc.process.runtime.fork_safety import has_gevent, has_green_threads, use_threads


def create_queue() -> queue.SimpleQueue[Any]:
    """Create a queue for the kind of thread that the process has now. Call this shortly before waiting.

    A server may patch threads after it has imported the application, or patch `queue` but not threads. Waiting for the
    wrong kind of queue blocks the whole process.
    """
    return queue.SimpleQueue() if has_green_threads() else _queue.SimpleQueue()


def enable_gevent() -> None:
    """Make gRPC yield to other greenlets, if gevent has patched threads and the application has not done so itself."""
    if has_gevent() and "grpc.experimental.gevent" not in sys.modules:
        import_module("grpc.experimental.gevent").init_gevent()


def is_grpc_blocking() -> bool:
    """Whether a wait inside gRPC would block all green threads."""
    try:
        use_threads("a health check")
    except GossipError:
        return True
    return False


def call_in_native_thread[T](function: Callable[[], T]) -> T:
    """Call a function that waits inside gRPC. If that would block all green threads, use their library's pool."""
    if not is_grpc_blocking():
        return function()
    if not (is_gevent := has_gevent()):
        _make_grpc_lock_native()
    return call_in_thread_pool(function, is_gevent=is_gevent)


@cache
def _make_grpc_lock_native() -> None:
    """Replace the global lock that every gRPC call takes briefly, because eventlet's locks deadlock across threads."""
    if (module := sys.modules.get("grpc._observability")) is not None:
        vars(module)["_plugin_lock"] = import_module("eventlet.patcher").original("threading").RLock()


def call_in_thread_pool[T](function: Callable[[], T], *, is_gevent: bool) -> T:
    """Call a function in a native thread of gevent or eventlet, while other green threads continue."""

    def capture() -> tuple[list[T], list[Exception]]:  # both pools would print the exception
        try:
            return [function()], []
        except Exception as error:  # noqa: BLE001  raised below
            return [], [error]

    run = import_module("gevent").get_hub().threadpool.apply if is_gevent else import_module("eventlet.tpool").execute
    outcome: tuple[list[T], list[Exception]] = run(capture)
    results, errors = outcome
    if errors:
        raise errors[0]
    return results[0]
