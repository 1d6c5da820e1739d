"""Keeps a background gRPC call from blocking an application whose threads are green."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import TypeVar

from gossip_grpc.errors import GossipError
from gossip_grpc.runtime.fork_safety import use_threads

T = TypeVar("T")


def call_in_native_thread(function: Callable[[], T]) -> T:
    """Call a function that waits inside gRPC. If that would block all green threads, use their library's pool."""
    try:
        use_threads("a health check")
    except GossipError:
        pass
    else:
        return function()

    def capture() -> tuple[list[T], list[Exception]]:  # both pools would print the exception
        try:
            return [function()], []
        except Exception as error:  # noqa: BLE001  raised below
            return [], [error]

    monkey = sys.modules.get("gevent.monkey")
    has_gevent = monkey is not None and monkey.is_module_patched("threading")
    run = import_module("gevent").get_hub().threadpool.apply if has_gevent else import_module("eventlet.tpool").execute
    outcome: tuple[list[T], list[Exception]] = run(capture)
    results, errors = outcome
    if errors:
        raise errors[0]
    return results[0]
