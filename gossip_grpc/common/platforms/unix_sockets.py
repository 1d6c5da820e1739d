"""Unix sockets, which Python does not have on Windows."""

import socket
import sys

HAS_UNIX_SOCKETS = sys.platform != "win32"

NO_UNIX_SOCKETS = "Unix sockets are not supported on Windows; use HOST:PORT"

MAX_SOCKET_PATH = 103 if sys.platform == "darwin" else 107
"""Maximum length of a socket's path in bytes: `sun_path` without its final null."""


def open_unix_socket(kind: socket.SocketKind) -> socket.socket:
    """Return a new Unix socket. Raises OSError unless `HAS_UNIX_SOCKETS`."""
    if sys.platform == "win32":
        raise OSError(NO_UNIX_SOCKETS)
    return socket.socket(socket.AF_UNIX, kind)
