"""The cache file of a mirror: its last contents, for an application that starts while no node is reachable.

The file is JSON. It is replaced atomically, so several processes may share it, and a crash leaves the previous version.
A problem with the file is logged, and never stops the mirror.
"""

from __future__ import annotations

import base64
import json
import logging
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Lock, Thread

from gossip_grpc.client.arguments import invalid_argument
from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.results import Value

SAVE_INTERVAL = 1.0
"""Minimum seconds between two writes of the file, because each one writes all keys."""

FLUSH_TIMEOUT = 5.0
"""Seconds for which closing a mirror waits for the last write."""

CACHE_FORMAT = 1

_log = logging.getLogger("gossip_grpc.client")


class MirrorCache:
    """Loads a cache file, and saves it in a thread, so that a slow disk delays neither the mirror nor an event loop.

    Args:
        read_values: returns a copy of the contents to save.
    """

    def __init__(self, path: object, prefix: str, read_values: Callable[[], dict[str, Value]]) -> None:
        if not isinstance(path, str | os.PathLike) or not os.fspath(path):
            raise invalid_argument("cache_file", f"must be the path of a file, not {path!r}")
        self._path = Path(path).absolute()  # a daemon may change its directory later
        self._prefix = prefix
        self._read_values = read_values
        self._is_dirty = self._has_failed = False
        self._reset_writer()

    def _reset_writer(self) -> None:
        self._writing = Lock()
        self._closing = CancelToken()
        self._process = os.getpid()

    def load(self) -> tuple[dict[str, Value], float] | None:
        """Return the saved contents and their age in seconds; None if the file is missing or unusable."""
        try:
            return self._parse(json.loads(self._path.read_bytes()))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, TypeError, KeyError, AttributeError, RecursionError, OverflowError) as error:
            _log.warning("ignoring the cache file %s, which is damaged or unreadable: %r", self._path, error)
            return None

    def schedule_save(self) -> None:
        """Save the contents soon."""
        if self._process != os.getpid():
            self._reset_writer()
        self._is_dirty = True
        if not self._writing.locked():
            with suppress(RuntimeError):  # the interpreter is shutting down
                Thread(target=self._save_while_dirty, name="gossip-grpc cache", daemon=True).start()

    def flush(self) -> None:
        """Write pending changes now."""
        self._closing.cancel()
        if self._process == os.getpid() and self._writing.acquire(timeout=FLUSH_TIMEOUT):
            try:
                self._save()
            finally:
                self._writing.release()

    def _parse(self, saved: dict[str, object]) -> tuple[dict[str, Value], float]:
        text, binary, saved_at = saved["text"], saved["bytes"], saved["saved_at"]
        if (saved["format"], saved["prefix"]) != (CACHE_FORMAT, self._prefix):
            raise ValueError("it has another format, or belongs to a mirror of another prefix")
        if not (isinstance(text, dict) and isinstance(binary, dict) and isinstance(saved_at, int | float)):
            raise TypeError("a field has the wrong type")
        if not all(isinstance(value, str) for value in text.values()):
            raise TypeError("a value has the wrong type")
        values = text | {key: base64.b64decode(value, validate=True) for key, value in binary.items()}
        return values, max(0.0, time.time() - saved_at)

    def _save_while_dirty(self) -> None:
        while self._is_dirty and self._writing.acquire(blocking=False):
            try:
                self._save()
                self._closing.wait(SAVE_INTERVAL)
            finally:
                self._writing.release()

    def _save(self) -> None:
        if not self._is_dirty:
            return
        self._is_dirty = False
        values = self._read_values()
        saved = {
            "format": CACHE_FORMAT,
            "prefix": self._prefix,
            "saved_at": time.time(),
            "text": {key: value for key, value in values.items() if isinstance(value, str)},
            "bytes": {key: base64.b64encode(one).decode() for key, one in values.items() if isinstance(one, bytes)},
        }
        try:
            _replace_file(self._path, json.dumps(saved).encode())
        except OSError as error:
            if not self._has_failed:
                _log.warning("cannot write the cache file %s: %s", self._path, error)
            self._has_failed = True
        else:
            self._has_failed = False


def _replace_file(path: Path, content: bytes) -> None:
    """Write a file atomically. Only its owner can read it, because values may be secrets."""
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        Path(name).replace(path)
    finally:
        Path(name).unlink(missing_ok=True)
