"""Reads the keys of a backup, for `kv load`."""

import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO

from gossip_grpc.cli import show
from gossip_grpc.cli.exits import warn
from gossip_grpc.cli.termination import on_termination
from gossip_grpc.client import Item
from gossip_grpc.client.arguments import MIN_TTL
from gossip_grpc.common import paths
from gossip_grpc.core.model.changes import Area
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Kind, Lease, Record, flags_of
from gossip_grpc.errors import ConfigError
from gossip_grpc.node.storage import backups
from gossip_grpc.node.storage.backup_files import check_backup, check_log, describe_held_writes
from gossip_grpc.node.storage.owned_keys import read_owned_keys


class BackupReader:
    """Yields the keys with a prefix that a backup would show now, each with the rest of its TTL.

    Attributes:
        error: the problem that stopped the reader, if any.
    """

    def __init__(self, path: Path, prefix: str) -> None:
        self.error: str | None = None
        self._path = path
        self._prefix = prefix
        self._keys: list[str] = []
        self._held: set[str] = set()
        self._has_other_data = False
        self._skipped: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._keys)

    def locate(self, index: int) -> str:
        """Name an entry for an error message."""
        return f"key {self._keys[index]!r}"

    @property
    def warnings(self) -> list[str]:
        found = [f"skipped {show.format_count(count, 'key')} {why}" for why, count in self._skipped.items()]
        if self._has_other_data:
            found.append("skipped the counters and sets with this prefix, which only `gossip-grpc restore` restores")
        return found

    def items(self) -> Iterator[Item]:
        try:
            self._held = read_owned_keys(self._path)
            for stored in backups.read_stored_records(self._path, self._prefix):
                is_key = stored.record.kind is Kind.REGISTER and stored.area is Area.SLOT
                if is_key and (item := self._convert(stored.record)) is not None:
                    self._keys.append(item.key)
                    yield item
                elif stored.record.kind in (Kind.COUNTER_SHARE, Kind.SET_ELEMENT):
                    self._has_other_data = True
        except ConfigError as error:
            self.error = str(error)

    def _convert(self, record: Record) -> Item | None:
        key, content = str(record.slot), record.content
        if content is None or key.startswith(RESERVED_PREFIX):  # deleted, or a service instance
            return None
        if key in self._held:  # a copy would outlive the session, and name a leader forever
            self._skipped["held by a Consul session, which only its client can acquire again"] += 1
            return None
        if not isinstance(content, Lease):
            return Item(key, content, flags=flags_of(record))
        ttl = content.expires_at / 1000 - time.time() if content.expires_at else None
        if ttl is not None and ttl < MIN_TTL:
            self._skipped["whose TTL has ended"] += 1
        elif content.node_bound:  # a write would bind it to the wrong node
            self._skipped["bound to a node, which only its application can write again"] += 1
        else:
            return Item(key, content.value, ttl, flags=flags_of(record))
        return None


@contextmanager
def open_backup(file: IO[bytes], prefix: str, *, allow_missing_log: bool) -> Iterator[BackupReader]:
    """Check a backup, and return its reader. SQLite needs a file, so a pipe is copied to a temporary one.

    Raises:
        ConfigError: the backup is damaged, or there is no room for the copy.
    """

    def check_complete(path: Path, label: str) -> None:
        if doubt := check_log(path, label, check_backup(path, "SOURCE"), allow_missing=allow_missing_log):
            warn(doubt)
        if doubt := describe_held_writes(path, label, prefix):
            warn(doubt)

    path = Path(str(getattr(file, "name", "")))
    if paths.is_file(path):
        check_complete(path, str(path))
        yield BackupReader(path, prefix)
        return
    with tempfile.TemporaryDirectory() as folder, on_termination(partial(shutil.rmtree, folder)):
        path = Path(folder, "standard input")
        try:
            with path.open("wb") as copy:
                shutil.copyfileobj(file, copy)
        except OSError as error:
            raise ConfigError(f"the backup cannot be copied to {folder}: {error.strerror}; pass it as a file") from None
        check_complete(path, path.name)
        yield BackupReader(path, prefix)
