"""Selects the entries of a file for `kv load`, and remembers where each came from."""

from array import array
from bisect import bisect_right
from collections.abc import Iterator

from gossip_grpc.cli import show
from gossip_grpc.cli.entry_fields import parse_item
from gossip_grpc.cli.entry_files import EntryFile
from gossip_grpc.cli.progress import ProgressLine
lazy from gossip_grpc.client import Item

_MAX_REMEMBERED_KEYS = 200_000
"""The first keys of a file, whose repetition gets a warning. They take about 15 MB."""


class EntryReader:
    """Reads the entries of a file, and stops at the first invalid one.

    Args:
        skip: the number of entries with the prefix to pass over.

    Attributes:
        error: the problem that stopped the reader, if any.
    """

    def __init__(self, file: EntryFile, progress: ProgressLine, skip: int, prefix: str) -> None:
        self.error: str | None = None
        self._file = file
        self._progress = progress
        self._skip = skip
        self._prefix = prefix
        self._positions = array("L")  # in the file, for each item
        self._key_hashes: set[int] = set()
        self._first_repeat = ""
        self._expired_positions = array("L")  # for each expired entry, the number of items before it
        self._node_bound_count = 0

    def __len__(self) -> int:
        return len(self._positions)

    def locate(self, index: int) -> str:
        """Name an entry for an error message."""
        return f"{self._file.unit} {self._positions[index]}"

    def count_entries_through(self, items: int) -> int:
        """Return how many entries are done once this many items are written. `--skip` counts expired entries too."""
        return items + bisect_right(self._expired_positions, items)

    @property
    def warnings(self) -> list[str]:
        found = []
        if self._first_repeat:
            found.append(f"{self._first_repeat}. Of several entries for a key, the last one counts")
        if self._expired_positions:
            found.append(f"skipped {show.format_count(len(self._expired_positions), 'key')} whose TTL has ended")
        if count := self._file.held_count:
            names = ", ".join(repr(key[:80]) for key in self._file.held_keys)
            found.append(f"skipped {show.format_count(count, 'key')} of Consul's sessions and locks, such as {names}")
        if self._node_bound_count:
            found.append(
                f"the file has {show.format_count(self._node_bound_count, 'node-bound key')}. A load binds such a key "
                "to the connected node instead of its original one, so it disappears when the connected node stops"
            )
        return found

    def items(self) -> Iterator[Item]:
        try:
            yield from self._iter_items()
        except (ValueError, RecursionError) as error:
            problem = "it is nested too deeply" if isinstance(error, RecursionError) else error
            self.error = f"{self._file.unit} {self._file.position}: {problem}"

    def _iter_items(self) -> Iterator[Item]:
        for found in self._file:
            key = found.get("key") if isinstance(found, dict) else None
            if isinstance(key, str) and not key.startswith(self._prefix):
                continue
            if self._skip:
                self._skip -= 1
            elif (item := parse_item(found, self._file.warn_once)) is None:
                self._expired_positions.append(len(self))
            else:
                self._positions.append(self._file.position)
                self._check_repeat(item.key)
                self._node_bound_count += item.node_bound
                self._progress.show(self._file.bytes_read, format_entry_count(len(self)))
                yield item

    def _check_repeat(self, key: str) -> None:
        if hash(key) in self._key_hashes:
            self._first_repeat = self._first_repeat or f"{self.locate(-1)}: key {key[:80]!r} is repeated"
        elif len(self._key_hashes) < _MAX_REMEMBERED_KEYS:
            self._key_hashes.add(hash(key))


def format_entry_count(number: int) -> str:
    return show.format_count(number, "entry", "entries")
