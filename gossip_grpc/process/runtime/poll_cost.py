"""Warns once if the application's gRPC servers have so many connections that `poll` is expensive.

`fork_safety.py` selects `poll`, whose cost for each call grows with the number of connections. gRPC cannot change that
choice later, and may serve long after the last client was closed. So a thread checks for the life of the process.
"""

import json
import logging
from _thread import allocate_lock, start_new_thread
from contextlib import suppress
from importlib import import_module

WARNING_CONNECTIONS = 200
"""With this many idle connections, a call costs a Python server about half as much CPU time again as with epoll."""

CHECK_INTERVAL = 2.0
"""Seconds between two counts of the connections."""

_log = logging.getLogger("gossip_grpc")


class PollWarning:
    """The checks of one process."""

    def __init__(self) -> None:
        self._started = allocate_lock()

    def start(self) -> None:
        """Start the thread once. It is no `threading.Thread`, which an application's tests would report as a leak."""
        if self._started.acquire(blocking=False):
            with suppress(RuntimeError):  # the interpreter is exiting
                start_new_thread(_warn_when_expensive, ())


def _warn_when_expensive() -> None:
    never = allocate_lock()  # a test may have replaced `time.sleep`
    never.acquire()
    never.acquire(timeout=CHECK_INTERVAL)
    try:
        while count_served_connections() < WARNING_CONNECTIONS:
            never.acquire(timeout=CHECK_INTERVAL)
    except ImportError, AttributeError, TypeError, LookupError:  # grpcio has changed its private functions
        return
    _log.warning(
        "this process serves %d or more gRPC connections with poll instead of epoll, which costs several times the CPU "
        "at 1,000 connections. gossip-grpc has selected poll, because epoll can crash forked children. If this process "
        "does not fork after it has used gRPC, set GRPC_POLL_STRATEGY=epoll1. To keep poll without this warning, set "
        "GRPC_POLL_STRATEGY=poll",
        WARNING_CONNECTIONS,
    )


def count_served_connections() -> int:
    """Return the connections of the process's gRPC servers according to channelz, up to the threshold for each."""
    core, count = import_module("grpc._cython.cygrpc"), 0
    with suppress(ValueError):  # a server has just stopped
        for server in json.loads(core.channelz_get_servers(0)).get("server", ()):
            sockets = core.channelz_get_server_sockets(int(server["ref"]["serverId"]), 0, WARNING_CONNECTIONS)
            count += len(json.loads(sockets).get("socketRef", ()))
    return count
