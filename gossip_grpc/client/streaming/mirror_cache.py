"""The cache file of a mirror: its last contents, for an application that starts while no node is reachable.

The file is JSON. It is replaced atomically, so several processes may share it, and a crash leaves the previous version.
Its modification time is when its contents were last known to be current, so confirming them needs no rewrite.
A problem with the file is logged, and never stops the mirror.
"""

import base64
import json
import logging
import os
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from gossip_grpc.client.arguments import invalid_argument
from gossip_grpc.client.calls import CancelToken
from gossip_grpc.client.logs import log_visibly
from gossip_grpc.client.results import Value
from gossip_grpc.common.platforms.files import sync_descriptor
from gossip_grpc.process.runtime.process import call_at_exit, current_process

SAVE_INTERVAL = 1.0
"""Minimum seconds between two writes of the file, because each one writes all keys."""

CONFIRM_INTERVAL = 10.0
"""Seconds between checks that the file still has the contents, each of which updates its time."""

FLUSH_TIMEOUT = 5.0
"""Seconds for which closing a mirror waits for the last write."""

CACHE_FORMAT = 1

type Contents = tuple[dict[str, Value], dict[str, float]]
"""The values, and the Unix times at which some of them expire."""


class MirrorCache:
    """Loads a cache file, and saves it in a thread, so that a slow disk delays neither the mirror nor an event loop.

    Args:
        read_values: returns a copy of the contents to save.
        read_age: returns the seconds for which the contents may have been stale.
    """

    def __init__(
        self, path: object, prefix: str, read_values: Callable[[], Contents], read_age: Callable[[], float]
    ) -> None:
        if not isinstance(path, str | os.PathLike) or not os.fspath(path):
            raise invalid_argument("cache_file", f"must be the path of a file, not {path!r}")
        self._path = Path(path).absolute()  # a daemon may change its directory later
        self._prefix = prefix
        self._read_values = read_values
        self._is_dirty = self._has_failed = False
        self._read_age = read_age
        self._digest = b""  # of the last saved contents
        self._writer: threading.Thread | None = None
        self._closing = CancelToken()
        self._process = current_process()

    def load(self) -> tuple[Contents, float] | None:
        """Return the saved contents and their age in seconds; None if the file is missing or unusable."""
        try:
            with self._path.open("rb") as file:
                return self._parse(json.load(file)), max(0.0, time.time() - os.fstat(file.fileno()).st_mtime)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, TypeError, KeyError, AttributeError, RecursionError, OverflowError) as error:
            log_visibly(
                logging.WARNING, "ignoring the cache file %s, which is damaged or unreadable: %r", self._path, error
            )
            return None

    def schedule_save(self) -> None:
        """Save the contents soon, and keep the file current until `stop`."""
        self._is_dirty = True
        if self._writer is None or self._closing.is_set or not self._process.is_current():
            closing = CancelToken()
            writer = threading.Thread(target=self._keep_saved, args=[closing], name="gossip-grpc cache", daemon=True)
            with suppress(RuntimeError):  # the interpreter is shutting down
                writer.start()
                self._writer, self._closing, self._process = writer, closing, current_process()
                call_at_exit(self.flush)

    def stop(self) -> None:
        """End the thread after a last update of the file."""
        self._closing.cancel()

    def flush(self, seconds: float = FLUSH_TIMEOUT) -> None:
        """Like `stop`, but wait for that update."""
        self.stop()
        if self._writer and self._writer is not threading.current_thread() and self._process.is_current():
            self._writer.join(seconds)

    def _parse(self, saved: dict[str, object]) -> Contents:
        text, binary, expiries = saved["text"], saved["bytes"], saved.get("expiries", {})
        if (saved["format"], saved["prefix"]) != (CACHE_FORMAT, self._prefix):
            raise ValueError("it has another format, or belongs to a mirror of another prefix")
        if not (isinstance(text, dict) and isinstance(binary, dict) and isinstance(expiries, dict)):
            raise TypeError("a field has the wrong type")
        if not all(isinstance(value, str) for value in text.values()):
            raise TypeError("a value has the wrong type")
        values = text | {key: base64.b64decode(value, validate=True) for key, value in binary.items()}
        return values, {key: float(expires_at) for key, expires_at in expiries.items()}

    def _keep_saved(self, closing: CancelToken) -> None:
        confirm_at = 0.0
        while not closing.is_set:
            if self._is_dirty or time.monotonic() >= confirm_at:
                self._update_file()
                confirm_at = time.monotonic() + CONFIRM_INTERVAL
            closing.wait(SAVE_INTERVAL)
        self._update_file()

    def _update_file(self) -> None:
        age = self._read_age()
        current_at = time.time() - age
        try:
            # A stale mirror does not restore its contents, because another process may have saved newer ones.
            if self._is_dirty or not (self._confirm_contents(current_at) or age):
                self._save_contents(current_at)
        except OSError as error:
            if not self._has_failed:
                log_visibly(logging.WARNING, "cannot write the cache file %s, retrying: %s", self._path, error)
            self._is_dirty = self._has_failed = True
        else:
            self._has_failed = False

    def _confirm_contents(self, current_at: float) -> bool:
        """Advance the file's time if it still has the saved contents, and return whether it has."""
        with suppress(FileNotFoundError):
            if sha256(self._path.read_bytes()).digest() == self._digest:
                if self._path.stat().st_mtime < current_at:
                    os.utime(self._path, (current_at, current_at))
                return True
        return False

    def _save_contents(self, current_at: float) -> None:
        self._is_dirty = False
        values, expiries = self._read_values()
        saved = {
            "format": CACHE_FORMAT,
            "prefix": self._prefix,
            "text": {key: value for key, value in values.items() if isinstance(value, str)},
            "bytes": {key: base64.b64encode(one).decode() for key, one in values.items() if isinstance(one, bytes)},
            "expiries": expiries,
        }
        content = json.dumps(saved, sort_keys=True).encode()  # sorted, so that all processes write the same bytes
        _replace_file(self._path, content, current_at)
        self._digest = sha256(content).digest()


def _replace_file(path: Path, content: bytes, modified_at: float) -> None:
    """Write a file atomically. Only its owner can read it, because values may be secrets."""
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.utime(name, (modified_at, modified_at))
            sync_descriptor(file.fileno())
        Path(name).replace(path)
    finally:
        Path(name).unlink(missing_ok=True)
