"""The archive: the version vector entries of retired origins, in about ten bytes each.

An entry says that an origin's writes up to a sequence are covered, and that none of their records is left. It names the
origin by a 64-bit hash, so the archive can answer a question about an origin, but cannot list its origins.

Entries come in immutable *batches*, each of which is the value of a reserved key. retirement.py decides when a batch
takes effect; this module knows nothing of the store.
"""

from collections.abc import Mapping
from typing import NamedTuple

from xxhash import xxh3_64_digest

from gossip_grpc.core.model.limits import RESERVED_PREFIX
from gossip_grpc.core.model.records import Origin

ARCHIVE_PREFIX = f"{RESERVED_PREFIX}retired/"
"""The prefix of the keys that retirement uses."""

_HEADER_BYTES = 17
_HASH_BYTES = _MAX_SEQUENCE_BYTES = 8


class ArchiveBatch(NamedTuple):
    """The entries of origins that were retired together.

    Attributes:
        oldest: their lowest generation. The range of generations lets a lookup skip most batches.
        newest: their highest generation.
        width: the bytes of each sequence.
        encoded: those three numbers, and then the hash and the sequence of each origin.
    """

    oldest: int
    newest: int
    width: int
    encoded: bytes

    @property
    def size(self) -> int:
        """The number of entries."""
        return (len(self.encoded) - _HEADER_BYTES) // (_HASH_BYTES + self.width)

    def sequence(self, origin: Origin) -> int:
        """Return the sequence up to which this batch retires an origin, or 0."""
        # A match across two entries is as unlikely as a collision, and all nodes would find the same one.
        start = self.encoded.find(_hash_origin(origin), _HEADER_BYTES)
        return 0 if start < 0 else int.from_bytes(self.encoded[start + _HASH_BYTES : start + _HASH_BYTES + self.width])


def encode_batch(sequences: Mapping[Origin, int]) -> bytes:
    """Encode at least one entry."""
    generations = [origin.generation for origin in sequences]
    width = (max(sequences.values()).bit_length() + 7) // 8
    entries = [_hash_origin(origin) + sequence.to_bytes(width) for origin, sequence in sequences.items()]
    return b"".join([min(generations).to_bytes(8), max(generations).to_bytes(8), width.to_bytes(1), *entries])


def decode_batch(value: object) -> ArchiveBatch | None:
    """Decode the value of a key. Returns None if it is not a batch."""
    if not isinstance(value, bytes) or len(value) < _HEADER_BYTES:
        return None
    oldest, newest, width = int.from_bytes(value[:8]), int.from_bytes(value[8:16]), value[16]
    return ArchiveBatch(oldest, newest, width, value) if width <= _MAX_SEQUENCE_BYTES else None


class OriginArchive:
    """An immutable set of batches, which copies of a coverage share.

    Attributes:
        batches: by key.
        size: the number of entries. An origin that was retired twice has two.
    """

    def __init__(self, batches: Mapping[str, ArchiveBatch]) -> None:
        self.batches = batches
        self.size = sum(batch.size for batch in batches.values())
        self._newest = max((batch.newest for batch in batches.values()), default=-1)

    def sequence(self, origin: Origin) -> int:
        """Return the sequence up to which an origin is retired, or 0."""
        generation = origin.generation
        if generation > self._newest:
            return 0
        batches = self.batches.values()
        return max([batch.sequence(origin) for batch in batches if batch.oldest <= generation <= batch.newest] or [0])


EMPTY_ARCHIVE = OriginArchive({})


def _hash_origin(origin: Origin) -> bytes:
    return xxh3_64_digest(f"{origin.generation} {origin.node_id}".encode())
