"""Reports the process's state to systemd with sd_notify(3): datagrams of NAME=VALUE lines.

Sending never blocks. A message that the socket does not accept immediately is sent with the next one.
"""

import os
import socket
import time
from collections.abc import Mapping

from gossip_grpc.common.platforms.unix_sockets import HAS_UNIX_SOCKETS, open_unix_socket

_MAX_PENDING_MESSAGES = 100


class Supervisor:
    """The service manager that started this process, if NOTIFY_SOCKET names one.

    Attributes:
        is_present: whether there is a supervisor.
        watchdog: the watchdog timeout in seconds; None if the watchdog is off.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        path = environ.get("NOTIFY_SOCKET", "")
        self.is_present = HAS_UNIX_SOCKETS and path.startswith(("/", "@"))
        self._address = f"\0{path[1:]}" if path.startswith("@") else path
        self._socket = open_unix_socket(socket.SOCK_DGRAM) if self.is_present else None
        if self._socket is not None:
            self._socket.setblocking(False)
        self._pending: list[bytes] = []
        microseconds = environ.get("WATCHDOG_USEC", "")
        mine = environ.get("WATCHDOG_PID", "") in ("", str(os.getpid()))
        self.watchdog = int(microseconds) / 1e6 if self.is_present and mine and microseconds.isdecimal() else None

    def notify(self, **variables: object) -> None:
        """Send state variables, such as READY=1 or STATUS="ready"."""
        if self._socket is None:
            return
        text = "\n".join(f"{name}={' '.join(str(value).splitlines())}" for name, value in variables.items())
        self._pending = [*self._pending[-_MAX_PENDING_MESSAGES:], text.encode(errors="replace")]
        while self._pending:
            try:
                self._socket.sendto(self._pending[0], self._address)
            except BlockingIOError:
                return
            except OSError:  # the supervisor has stopped listening
                self._pending.clear()
                return
            del self._pending[0]

    def notify_reloading(self) -> None:
        """Report that the configuration is being reloaded. A later READY=1 marks the end."""
        self.notify(RELOADING=1, MONOTONIC_USEC=time.monotonic_ns() // 1000)

    def extend_timeout(self, seconds: float) -> None:
        """Extend the start or stop timeout to this many seconds from now."""
        self.notify(EXTEND_TIMEOUT_USEC=round(seconds * 1e6))

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
