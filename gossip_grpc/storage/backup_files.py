"""Checks a backup, and reads it from a file or a pipe, with or without gzip."""

from __future__ import annotations

import contextlib
import gzip
import io
import os
import shutil
import sqlite3
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from gossip_grpc.errors import ConfigError
from gossip_grpc.storage import files
from gossip_grpc.storage.schema import Head

_GZIP_MAGIC = b"\x1f\x8b"
_COMPRESSORS = {_GZIP_MAGIC: "gzip", b"\x28\xb5\x2f\xfd": "zstd", b"\xfd7zXZ": "xz", b"BZh": "bzip2"}

_DAMAGED_BACKUP_ADVICE = "copy the backup again, or use another one"

_COPY_BYTES = 1 << 20

_MIN_PAGE_BYTES = 512
"""SQLite's smallest page size. The size of every intact database is a multiple of it."""


def check_backup(backup: Path, name: str) -> Head:
    """Like `files.check_database`, but errors give advice for a backup instead of a node's own database."""
    try:
        head = files.check_database(backup, name)
        if backup.stat().st_size % _MIN_PAGE_BYTES:  # SQLite pads the last page with zeros
            raise files.unreadable_error(name, backup, "it is truncated")
    except ConfigError as error:
        if program := _detect_compression(backup):
            error.args = (f"{name}: {backup} is compressed; unpack it with `{program} -d` first",)
        elif isinstance(error, files.UnusableDatabaseError):
            error.args = (f"{error.problem}; {_DAMAGED_BACKUP_ADVICE}",)
        raise
    return head


def _detect_compression(path: Path) -> str | None:
    """Return the name of the program that has compressed a file, if any."""
    if not (path.is_file() and os.access(path, os.R_OK)):
        return None
    with path.open("rb") as file:
        start = file.read(max(map(len, _COMPRESSORS)))
    return next((program for magic, program in _COMPRESSORS.items() if start.startswith(magic)), None)


@contextlib.contextmanager
def open_backup(backup: Path | IO[bytes]) -> Iterator[Path | IO[bytes]]:
    """Yield the checked path of a database that SQLite can read in place, or else a stream."""
    if not isinstance(backup, Path):
        yield backup
        return
    try:
        file = backup.open("rb")
    except OSError as error:
        raise ConfigError(f"FILE: {backup} cannot be opened: {(error.strerror or str(error)).lower()}") from error
    with file:
        if not backup.is_file() or file.peek(len(_GZIP_MAGIC)).startswith(_GZIP_MAGIC):
            yield file
            return
    check_backup(backup, "FILE")
    yield backup


def copy_with_log(source: Path, target: Path) -> None:
    """Copy a database with its write-ahead log, because a backup may be a copy of a killed node's files."""
    with (
        contextlib.closing(files.connect_to_read(source)) as original,
        contextlib.closing(sqlite3.connect(target, isolation_level=None)) as copy,
    ):
        original.backup(copy)


def unpack_stream(stream: IO[bytes], target: Path, label: str) -> None:
    """Write a stream directly to the new database, so that a restore needs no space elsewhere, and check it."""
    start = stream.read(len(_GZIP_MAGIC))
    whole = io.BufferedReader(_RewoundStream(start, stream))
    unpacked = gzip.GzipFile(fileobj=whole) if start == _GZIP_MAGIC else whole
    try:
        with target.open("wb") as file:
            shutil.copyfileobj(unpacked, file, _COPY_BYTES)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise ConfigError(f"FILE: {label} is damaged (gzip: {error}); {_DAMAGED_BACKUP_ADVICE}") from error
    try:
        check_backup(target, "FILE")
    except ConfigError as error:
        error.args = (str(error).replace(str(target), label),)
        raise


class _RewoundStream(io.RawIOBase):
    """A pipe, preceded by the bytes that were already read from it. `peek` may return too few of them."""

    def __init__(self, start: bytes, rest: IO[bytes]) -> None:
        self._start = io.BytesIO(start)
        self._rest = rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]  # BufferedReader passes a memoryview
        data = self._start.read(len(buffer)) or self._rest.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)
