"""Connects a node's store to its journal, and reads that journal as versions.

A write gets its row when it leaves its slot, or arrives after its successor. So a key's history is its current record
and its rows. The author is known only while the write is made, and is added to the journal then, which costs no memory
for a live key.
"""

import asyncio
import sys
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from gossip_grpc.common import paths
from gossip_grpc.core.engine import Engine
from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Kind, Record, value_of, version_rank
from gossip_grpc.gen.gossip.v1 import history_pb2
from gossip_grpc.gen.gossip.v1.history_pb2 import Author, Version
from gossip_grpc.gen.gossip.v1.peer_history_pb2 import PeerHistoryServiceReadRequest, PeerHistoryServiceReadResponse
from gossip_grpc.node.calls.caller import Caller
from gossip_grpc.node.calls.pages import PAGE_BYTES
from gossip_grpc.node.history.versions import (
    encode_version,
    has_expired,
    is_displaced,
    rank_of_record,
    state_after,
    trim_page,
)
from gossip_grpc.node.storage.journal import JOURNAL_FILE, Journal, JournalError, Page, Row, Selection
from gossip_grpc.node.wire.common import encode_timestamp, encode_value
from gossip_grpc.process.config import Config
from gossip_grpc.process.runtime.logs import get_logger

READ_TIMEOUT = 3.0
"""Seconds after which a read gives up on a hung journal. It is below the clients' default timeout."""

CLOSE_TIMEOUT = 2.0
"""Seconds for which a stopping node waits for its journal."""

MAX_SCANNED_KEYS = 5_000
"""The current keys that a listing of changes checks in one turn of the event loop."""

MAX_NAMED_PREFIXES = 10
"""The parts of a prefix that a source lists."""

_LAST_RANK = b"\xff" * 1024
"""Sorts after the rank of every write."""


class RecordedNode(Protocol):
    """What the history needs of `RunningNode`."""

    config: Config
    engine: Engine
    journal: Journal | None
    author: Caller | Author | None

    def identify_author(self, caller: Caller) -> Author:
        """Describe a client for the history."""


class HistoryRecorder:
    """The history of one node. Without `history_prefixes`, it has no journal and no hook in the store."""

    def __init__(self, node: RecordedNode) -> None:
        self._node = node
        self._store = node.engine.store
        self._node_id = node.config.node_id
        self._prefixes = tuple("" if prefix == "*" else prefix for prefix in node.config.history_prefixes)
        self._author: tuple[object, bytes] = None, b""

    def start(self, stored_sequence: int, least_generation: int) -> None:
        """Start recording.

        Args:
            stored_sequence: that of the node's last write in the data that it has loaded.
            least_generation: the time of this start in Unix milliseconds, which a new node takes as its generation.
        """
        config = self._node.config
        path = Path(config.data_dir, JOURNAL_FILE) if config.data_dir else None
        if not self._prefixes:
            if path is not None and paths.exists(path):
                get_logger(node_id=self._node_id).warning(
                    "history is off, but its file still has old values; delete the file", path=str(path)
                )
            return
        self._node.journal = Journal(
            path,
            max_bytes=config.history_max_bytes,
            retention=config.history_retention,
            position=self._describe_position(stored_sequence),
            node_id=self._node_id,
            founded_at=None if stored_sequence else least_generation / 1000,
            prefixes=self._prefixes,
        )
        self._store.registers.on_replaced = self._record_change

    async def close(self) -> None:
        """Stop recording, and save what is queued unless the journal hangs."""
        if (journal := self._node.journal) is None:
            return
        self._node.journal = self._store.registers.on_replaced = None
        closed = journal.close(self._describe_position(self._store.coverage.sequence(self._store.origin)))
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.wrap_future(closed), CLOSE_TIMEOUT)

    def _describe_position(self, sequence: int) -> str:
        """Every run of a node makes a write, so a run without the journal changes the position."""
        return repr((sequence, sorted(self._prefixes)))

    # Recording

    def _encode_author(self) -> bytes:
        """Return the author of the write in progress; empty if it has none. The keys of a batch share the work."""
        if (client := self._node.author) is None:
            return b""
        if client is not self._author[0]:
            author = client if isinstance(client, Author) else self._node.identify_author(client)
            self._author = client, author.SerializeToString()
        return self._author[1]

    def _record_change(self, old: Record | None, new: Record | None) -> None:
        record, journal = new or old, self._node.journal
        if journal is None or record is None or not self._is_kept(record.slot):
            return
        if old and new and new.is_touch and new.dot != old.dot and version_rank(old) == version_rank(new):
            return  # a touch makes no version
        now = time.time()
        if old is not None and not old.is_released:
            unix_time = self._store.unix_time
            state = state_after(old, new, unix_time)
            successor = None if state == history_pb2.VERSION_STATE_EXPIRED else new
            version = encode_version(old, state, successor).SerializeToString()
            value = None if (content := value_of(old)) is None else encode_value(content).SerializeToString()
            displaced = is_displaced(old, new, self._node.engine)
            journal.append(Row(old.slot, rank_of_record(old), now, displaced, None, version, value))
        if (
            new is not None
            and new.origin == self._store.origin
            and not new.is_touch
            and (author := self._encode_author())
        ):
            journal.append(Row(new.slot, rank_of_record(new), now, author=author))
        elif old is None and record.content is None and record.clock > journal.start * 1e6:
            journal.append(Row(record.slot, rank_of_record(record), now))  # so that an undo can report the lack

    def record_author(self, records: Iterable[Record], author: Author) -> None:
        """Name the author of conditional writes, which enter the store only later, if at all."""
        if (journal := self._node.journal) is not None and (encoded := author.SerializeToString()):
            for record in records:
                if self._is_kept(record.slot):
                    journal.append(Row(record.slot, rank_of_record(record), time.time(), author=encoded))

    def _is_kept(self, key: str) -> bool:
        return key.startswith(self._prefixes) and not key.startswith(RESERVED_PREFIX)

    # Reading

    async def read_page(self, request: PeerHistoryServiceReadRequest) -> PeerHistoryServiceReadResponse:
        """Read one page of this node's history. A problem is reported in the response's source."""
        response = PeerHistoryServiceReadResponse(lists_changes=request.lists_changes)
        key, source = request.key, response.source
        source.node_id = self._node_id
        is_prefix = request.only_displaced or request.lists_changes
        kept_parts = sorted(prefix for prefix in self._prefixes if is_prefix and prefix.startswith(key))
        if not (self._is_kept(key) or kept_parts):
            source.is_off = True
            source.problem = f"keeps no history of {key!r}" if self._prefixes else "keeps no history"
            return response
        after = request.after_key, request.after_rank
        filters = request.only_displaced, request.with_values, request.since_seconds
        selection = Selection(key, *filters, after, b"", request.limit, PAGE_BYTES)
        try:
            versions, page = await (self._read_changes if request.lists_changes else self._read_versions)(selection)
        except JournalError as error:
            source.problem = f"cannot read its journal: {error}"
            return response
        response.versions.extend(versions)
        response.has_more = page.has_more
        trim_page(response, request.limit)
        source.start_time.CopyFrom(encode_timestamp(int(page.start * 1000)))
        source.read_time.CopyFrom(encode_timestamp(int(time.time() * 1000)))
        source.starts_with_data = page.founded_at is not None and self._precedes_all_writes(page.founded_at)
        source.max_bytes = self._node.config.history_max_bytes
        if is_prefix:
            source.prefixes.extend([key] if self._is_kept(key) else kept_parts[:MAX_NAMED_PREFIXES])
        for gap in page.gaps:
            start_time, end_time = encode_timestamp(int(gap.start * 1000)), encode_timestamp(int(gap.end * 1000) + 1)
            source.gaps.add(start_time=start_time, end_time=end_time, cause=gap.cause)
        return response

    def _precedes_all_writes(self, unix_time: float) -> bool:
        """Whether the cluster is younger than a time. A generation is the time of a node's start, in milliseconds."""
        coverage = self._store.coverage
        return not coverage.archive.batches and all(each.generation / 1000 >= unix_time for each in coverage.origins())

    async def _read_versions(self, selection: Selection) -> tuple[list[Version], Page]:
        """Read the versions of a key, or the displaced writes of a prefix."""
        # Read before the journal, so that a version which ends in between is in one of the two.
        current = None if selection.only_displaced else self._store.get(Kind.REGISTER, selection.key)
        page = await self._read_journal(
            selection._replace(live_rank=b"" if current is None else rank_of_record(current))
        )
        authors = {} if current is None else {_position(current): page.live_author}
        return self._join_versions(selection, page, [current], authors), page

    async def _read_changes(self, selection: Selection) -> tuple[list[Version], Page]:
        """Read the changes of a prefix. A new key has no row, so this walks the store and the journal side by side.

        Each step covers a bounded range of keys, so that no page scans the rest of either, or blocks the event loop.
        """
        while True:
            written, last_key = self._find_written(selection)
            page = await self._read_journal(selection._replace(last_key=last_key))
            # A deleted key is not among the visible ones, and a write from a partition may be older than its arrival.
            others = {row.key for row in page.rows} - {record.slot for record in written}
            records = [*written, *(self._store.get(Kind.REGISTER, key) for key in others)]
            authors = {(row.key, row.rank): row.author for row in page.rows}
            versions = self._join_versions(selection, page, records, authors)
            versions = [each for each in versions if not _is_purge(each, selection.since)]
            if versions or not (page.has_more or last_key):
                return versions, page._replace(has_more=page.has_more or bool(last_key))
            after = (page.rows[-1].key, page.rows[-1].rank) if page.has_more else (last_key, _LAST_RANK)
            selection = selection._replace(after=after)

    def _find_written(self, selection: Selection) -> tuple[list[Record], str]:
        """Return the next visible records that were written in the period, and the last key checked if more follow."""
        first_key, min_clock = selection.after[0], selection.since * 1e6
        scanned = self._store.registers.read_range(selection.key, first_key, MAX_SCANNED_KEYS, sys.maxsize)
        written: list[Record] = []
        size = 0
        for record in scanned:
            if record.clock >= min_clock and self._is_kept(record.slot):
                written.append(record)
                size += len(value_of(record) or "") if selection.with_values else 0
                if len(written) == selection.limit or size > selection.max_bytes:
                    return written, record.slot
        return written, scanned[-1].slot if len(scanned) == MAX_SCANNED_KEYS else ""

    def _join_versions(
        self,
        selection: Selection,
        page: Page,
        records: Iterable[Record | None],
        authors: Mapping[tuple[str, bytes], bytes | None],
    ) -> list[Version]:
        """Sort the rows of a page and the current records of their keys into one list."""
        versions = {(row.key, row.rank): _decode_row(row) for row in page.rows if row.version is not None}
        # A version that sorts after the journal's page belongs to a later one.
        end = (page.rows[-1].key, page.rows[-1].rank) if page.has_more else None
        for record in records:
            if record is None or record.is_released or (position := _position(record)) in versions:
                continue
            if selection.after < position and (end is None or position <= end):
                versions[position] = _encode_current(record, authors.get(position), with_value=selection.with_values)
        return [versions[position] for position in sorted(versions)]

    async def _read_journal(self, selection: Selection) -> Page:
        if self._node.journal is None:
            raise JournalError("the node has stopped")
        try:
            return await asyncio.wait_for(asyncio.wrap_future(self._node.journal.read(selection)), READ_TIMEOUT)
        except TimeoutError:
            raise JournalError(f"it has not responded within {READ_TIMEOUT:g} s") from None


def _encode_current(record: Record, author: bytes | None, *, with_value: bool) -> Version:
    is_over = has_expired(record, time.time())
    version = encode_version(
        record, history_pb2.VERSION_STATE_EXPIRED if is_over else history_pb2.VERSION_STATE_CURRENT
    )
    if with_value and (value := value_of(record)) is not None:
        version.value.CopyFrom(encode_value(value))
    if author:
        version.author.ParseFromString(author)
    return version


def _is_purge(version: Version, since: float) -> bool:
    """Whether a version is an earlier delete, of which only the tombstone has gone since a Unix time."""
    return version.is_delete and version.state == history_pb2.VERSION_STATE_EXPIRED and version.clock < since * 1e6


def _position(record: Record) -> tuple[str, bytes]:
    return record.slot, rank_of_record(record)


def _decode_row(row: Row) -> Version:
    version = Version.FromString(row.version or b"")
    version.end_time.CopyFrom(encode_timestamp(int(row.recorded_at * 1000)))
    if row.value is not None:
        version.value.ParseFromString(row.value)
    if row.author:
        version.author.ParseFromString(row.author)
    return version
