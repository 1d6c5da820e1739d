"""Detects damage within a write-ahead log, whose format is at https://sqlite.org/fileformat2.html#walformat.

SQLite takes the first frame with a wrong checksum for the end of the log, and silently drops all later commits. That is
right for a commit that a crash has cut short. But a node begins a commit only when the last one is on disk, so an
intact frame of a later commit proves that acknowledged writes would be lost.

The last commit has no successor. Its proof is in the log's index (https://sqlite.org/walformat.html), where SQLite
counts the frames only after it has synced them. After a power failure, that count may be too low, but never too high.
"""

import struct
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import IO

from gossip_grpc.common import paths

_HEADER = struct.Struct(">4x4xI4x8s2I")  # the page size, the salt and the checksum
_FRAME_HEADER = struct.Struct(">4xI8s2I")  # nonzero if the frame ends a commit, the salt and the checksum
_INDEX_HEADER = struct.Struct("=16xI12x8s8x")  # the number of committed frames, and the salt of their log
_MAGICS = (b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83")
_PAGE_SIZES = [1 << bits for bits in range(9, 17)]
_SECTOR_BYTES = 512


def verify_log(log: Path) -> None:
    """Raise ValueError if SQLite would drop completed commits from a log. A missing log passes.

    Safe while a node is running: its commits can overtake a scan, but the next scan finds their frames intact.
    """
    if (damage := _find_damage(log)) is not None and damage == _find_damage(log):
        raise ValueError(f"{'a commit in' if damage[1] else 'the header of'} {log.name} has a wrong checksum")


def _find_damage(log: Path) -> tuple[bytes, int] | None:
    """Return the header of a damaged log, and the number of its first wrong frame, which is 0 for the header."""
    if not paths.is_file(log):
        return None
    with log.open("rb") as file:
        header = file.read(_HEADER.size)
        if len(header) < _HEADER.size or not any(header):  # a crash came before the first commit
            return None
        page_bytes, _, *checksum = _HEADER.unpack(header)
        if page_bytes not in _PAGE_SIZES or _extend_checksum([0, 0], header[:24], header) != checksum:
            return header, 0
        first_wrong, has_dropped_commit = 0, False
        for number, (is_intact, ends_commit) in enumerate(_read_frames(file, header), start=1):
            if is_intact and has_dropped_commit:
                return header, first_wrong
            first_wrong = first_wrong or (0 if is_intact else number)
            has_dropped_commit = first_wrong > 0 and ends_commit
    return None


def lacks_commits(log: Path, index: Path) -> bool:
    """Whether a log has fewer intact frames than its index has counted. Safe while a node is running."""
    count, salt = _read_index(index)
    if not (count and paths.is_file(log)):
        return False
    with log.open("rb") as file:
        header = file.read(_HEADER.size).ljust(_HEADER.size, b"\0")
        page_bytes, log_salt, *_ = _HEADER.unpack(header)
        if any(header) and log_salt != salt:  # the index is from before a checkpoint
            return False
        frames = islice(_read_frames(file, header), count) if page_bytes in _PAGE_SIZES else ()
        intact = sum(is_intact for is_intact, _ in frames)
    return intact < count and _read_index(index)[1] == salt  # a running node may have begun the log again


def has_unusable_header(log: Path) -> bool:
    """Whether SQLite skips a log's header, because it is damaged, or a crash came before the first frame.

    Such a log adds nothing to its database. With a read-only index, SQLite retries it for 10 seconds and then fails.
    """
    try:
        with log.open("rb") as file:
            start = file.read(_HEADER.size + 1)
    except OSError:  # SQLite reports the cause, unless a node has just stopped
        return False
    if len(start) <= _HEADER.size:
        return len(start) == _HEADER.size
    return not start.startswith(_MAGICS) or _HEADER.unpack_from(start)[0] not in _PAGE_SIZES


def _read_index(index: Path) -> tuple[int, bytes]:
    """Return the fields of an index's header. It has two copies, and counts no frames unless they agree."""
    if paths.is_file(index):
        with index.open("rb") as file:
            first, second = file.read(_INDEX_HEADER.size), file.read(_INDEX_HEADER.size)
        if first == second and first:
            count, salt = _INDEX_HEADER.unpack(first)
            return count, salt
    return 0, b""


def _read_frames(file: IO[bytes], header: bytes) -> Iterator[tuple[bool, bool]]:
    """Yield for each frame whether it is an intact successor of the previous one, and whether it ends a commit."""
    page_bytes, salt, *previous = _HEADER.unpack(header)
    is_within_commit = False  # whether the previous frame is intact, and does not end its commit
    while len(frame := file.read(_FRAME_HEADER.size + page_bytes)) == _FRAME_HEADER.size + page_bytes:
        pages_after_commit, frame_salt, *checksum = _FRAME_HEADER.unpack_from(frame)
        content = frame[:8] + frame[_FRAME_HEADER.size :]
        # SQLite reuses the file, and frames with another salt are left from before a checkpoint.
        is_intact = frame_salt == salt and _extend_checksum(previous, content, header) == checksum
        # A power failure can tear a header that spans two sectors, so that it begins like the frame that it replaces.
        spans_sectors = 0 < (len(frame) - file.tell()) % _SECTOR_BYTES < _FRAME_HEADER.size
        may_be_torn = spans_sectors and not (is_intact or is_within_commit)
        yield is_intact, pages_after_commit > 0 and not may_be_torn
        previous, is_within_commit = checksum, is_intact and not pages_after_commit


def _extend_checksum(checksum: list[int], content: bytes, header: bytes) -> list[int]:
    low, high = checksum
    for first, second in struct.iter_unpack(">2I" if header[3] & 1 else "<2I", content):
        low += first + high
        high += second + low
    return [low & 0xFFFFFFFF, high & 0xFFFFFFFF]
