"""Encodes and decodes digests and deltas.

A digest lists only the most recently changed origins, and has one hash for all others. If that hash does not match the
receiver's, the receiver requests a *whole* digest, which lists every origin.
"""

import math
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any

from gossip_grpc.core.model.atomic_batches import find_batch_end
from gossip_grpc.core.model.limits import is_name
from gossip_grpc.core.model.records import Dot, Origin, Record
from gossip_grpc.core.model.version_vector import Coverage, Ranges
from gossip_grpc.core.replica.digests import Chunk, Delta, Digest
from gossip_grpc.errors import RemoteError, UnreadableDigestError
from gossip_grpc.gen.gossip.v1 import common_pb2, peer_pb2
from gossip_grpc.node.wire.common import decode_origin, encode_origin, malformed_error
from gossip_grpc.node.wire.links import MAX_DOTS, decode_dots, encode_dots
from gossip_grpc.node.wire.records import ChunkBytes, batch_records, decode_records, split_by_slot

MAX_MESSAGE_BYTES = 4 << 20
"""The largest message sent or accepted."""

MAX_ORIGINS_PER_CHUNK = 1_000
"""The most origins of a delta's snapshot in one message, which then takes about 10 ms to decode."""

_SELECTED_RECORDS = 4_000
"""The records that `Delta.select_needed` examines in one step."""

_JOIN_VALUES_PER_RECORD = 16
"""The plain values that count as one record in a chunk for an empty node, which has no clients to delay."""

MAX_RANGES = 20_000
"""The most ranges in a digest. Beyond that it understates its coverage and omits the context, which causes resends."""

MAX_COLUMNS = 100_000
"""The most origins in the columns of a whole digest: about 3 MB."""

_ENTRY_CACHE_SIZE = 4_096
"""The number of per-origin digest entries cached. Most entries are the same as a second earlier."""

_MAX_CACHED_RANGES, _MAX_CACHED_BYTES = 16, 512
"""Only entries up to this many ranges and bytes are cached, which keeps a full cache at about 3 MB."""

_MAX_AGE = 2**32 - 1
"""The highest tombstone age that fits into its field."""

_AGED = ("registers", "leases", "set_elements")
_AGED_COUNTERS = ("counter_shares", "counter_resets", "counter_voids")
_TIMED = ("leases", "set_elements", *_AGED_COUNTERS, "counter_receipts", "share_batches")
"""The lists of a chunk to which `tombstone_ages`, `counter_tombstone_ages` and `timers_left_milliseconds` refer."""

_Spans = tuple[tuple[int, int], ...]
_OriginEntry = tuple[Origin, int, _Spans, int, int, _Spans]


def encode_digest(digest: Digest, *, also: Iterable[Origin] = (), whole: bool = False) -> peer_pb2.Digest:
    """Encode a digest that lists the most recently changed origins, and has a hash for the others.

    Args:
        digest: the digest to encode.
        also: further origins to list.
        whole: whether to list all origins.
    """
    coverage = digest.coverage
    origins = coverage.origins()
    if len(origins) <= coverage.max_recent:
        return encode_origins(digest, origins | digest.floor.keys())
    named = coverage.recent_origins() | set(also)
    if not whole:
        message = encode_origins(digest, named)
        message.others_hash = coverage.hash_without(named)
        return message
    named |= coverage.irregular_origins()
    message = encode_origins(digest, named)
    # Understating the coverage is always safe: the peer merely resends some records.
    plain = sorted(origins - named)[:MAX_COLUMNS]
    message.columns.node_ids.extend([origin.node_id for origin in plain])
    message.columns.generations.extend([origin.generation for origin in plain])
    message.columns.sequences.extend([coverage.sequence(origin) for origin in plain])
    return message


def encode_origins(digest: Digest, origins: Iterable[Origin]) -> peer_pb2.Digest:
    """Encode a digest's entries for some origins, with at most `MAX_RANGES` ranges. Understating is always safe."""
    ranges_left = MAX_RANGES
    head = peer_pb2.Digest(fingerprint=digest.fingerprint, run=digest.run, made_at=digest.made_at)
    parts = [head.SerializeToString()]
    coverage, floor, context = digest.coverage, digest.floor, digest.context
    sorted_origins = sorted(origins)
    # A peer that covers all listed dots adopts the context, so omit the context if ranges are truncated.
    if sum(len(coverage.ranges_above(origin)) for origin in sorted_origins) > MAX_RANGES:
        context = {}
    for origin in sorted_origins:
        ranges = tuple(coverage.ranges_above(origin)[:ranges_left])
        ranges_left -= len(ranges)
        encode = _encode_entry if len(ranges) <= _MAX_CACHED_RANGES else _encode_entry.__wrapped__
        lost = tuple(coverage.lost_ranges(origin))
        entry = (coverage.sequence(origin), ranges, floor.get(origin, 0), context.get(origin, 0), lost)
        parts.append(encode(origin, *entry))
    return peer_pb2.Digest.FromString(b"".join(parts))


@lru_cache(maxsize=_ENTRY_CACHE_SIZE)
def _encode_entry(origin: Origin, sequence: int, ranges: _Spans, floor: int, context: int, lost: _Spans) -> bytes:
    """Encode a digest with one origin's entry. Concatenating these yields a digest of several origins."""
    known = peer_pb2.OriginDigest(
        origin=encode_origin(origin),
        sequence=sequence,
        above=[common_pb2.SequenceRange(first=first, last=last) for first, last in ranges],
        floor=floor,
        context=context,
        lost=[common_pb2.SequenceRange(first=first, last=last) for first, last in lost],
    )
    return peer_pb2.Digest(origins=[known]).SerializeToString()


def decode_digest(message: peer_pb2.Digest, path: str = "digest", ours: Coverage | None = None) -> Digest:
    """Validate and decode a peer's digest.

    Args:
        message: the encoded digest.
        path: its field path, for errors.
        ours: this node's coverage, which supplies the origins that the digest does not list.

    Raises:
        UnreadableDigestError: the hash of the unlisted origins does not match ours.
        RemoteError: the digest is malformed.
    """
    parts: tuple[dict[Origin, int], dict[Origin, Ranges], dict[Origin, Ranges]] = ({}, {}, {})
    vector, above, lost = parts
    floor: dict[Origin, int] = {}
    context: dict[Origin, int] = {}
    named: set[Origin] = set()
    for index, entry in enumerate(message.origins):
        raw = entry.SerializeToString()
        try:
            decoded = _decode_entry(raw) if len(raw) <= _MAX_CACHED_BYTES else _read_entry(entry, path)
        except RemoteError:
            decoded = _read_entry(entry, f"{path}.origins[{index}]")  # raises again, with the field path
        origin, sequence, ranges, floor_sequence, context_sequence, lost_ranges = decoded
        if origin in named:
            raise malformed_error(f"{path}.origins[{index}].origin", "each origin once", str(origin))
        named.add(origin)
        if sequence:
            vector[origin] = sequence
        if ranges:
            above[origin] = list(ranges)
        if lost_ranges:
            lost[origin] = list(lost_ranges)
        if floor_sequence:
            floor[origin] = floor_sequence
        if context_sequence:
            context[origin] = context_sequence
    whole = message.HasField("columns")
    if whole:
        vector |= _read_columns(message.columns, named, f"{path}.columns")
    coverage = Coverage(*parts)
    if message.HasField("others_hash"):
        if ours is None or ours.hash_without(named) != message.others_hash:
            raise UnreadableDigestError(
                f"{path}.others_hash does not match this node's coverage; send a whole digest", field=path
            )
        coverage = ours.copy_replacing(coverage, named)
    metadata = message.fingerprint, message.run, message.made_at
    return Digest(coverage, floor, context, *metadata, named, whole)


def _read_columns(columns: peer_pb2.OriginColumns, named: set[Origin], path: str) -> dict[Origin, int]:
    """Decode the origins that are sent as columns into a version vector, and add them to `named`."""
    names, generations, sequences = list(columns.node_ids), list(columns.generations), list(columns.sequences)
    if not len(names) == len(generations) == len(sequences):
        raise malformed_error(path, "columns of one length", f"{len(names)}, {len(generations)} and {len(sequences)}")
    for name in names:
        if not is_name(name):
            raise malformed_error(f"{path}.node_ids", "1 to 128 characters of A-Za-z0-9._-", name[:60])
    found = dict(zip(map(Origin, names, generations, strict=True), sequences, strict=True))
    if len(found) != len(names) or not named.isdisjoint(found):
        raise malformed_error(path, "each origin once", "an origin twice")
    if 0 in sequences:
        raise malformed_error(f"{path}.sequences", "from 1", "0")
    named.update(found)
    return found


@lru_cache(maxsize=_ENTRY_CACHE_SIZE)
def _decode_entry(raw: bytes) -> _OriginEntry:
    return _read_entry(peer_pb2.OriginDigest.FromString(raw), "")


def _read_entry(entry: peer_pb2.OriginDigest, path: str) -> _OriginEntry:
    """Decode one origin's entry: (origin, sequence, ranges above it, floor, context, lost ranges)."""
    origin = decode_origin(entry.origin, f"{path}.origin")
    sequence = entry.sequence
    floor, context = entry.floor, entry.context
    ranges = _read_ranges(entry.above, sequence + 1, f"{path}.above")
    for name, value in (("floor", floor), ("context", context)):
        if value > sequence:
            raise malformed_error(f"{path}.{name}", f"at most the sequence, {sequence}", str(value))
    lost = _read_ranges(entry.lost, 0, f"{path}.lost")
    if lost and lost[-1][1] > (ranges[-1][1] if ranges else sequence):
        raise malformed_error(f"{path}.lost", "covered", f"{lost[-1][0]}-{lost[-1][1]}")
    return origin, sequence, ranges, floor, context, lost


def _read_ranges(parts: Iterable[common_pb2.SequenceRange], last: int, path: str) -> _Spans:
    """Decode ranges that must lie above `last`, be sorted, and not touch each other."""
    ranges = []
    for part in parts:
        if part.first <= last or part.last < part.first:
            raise malformed_error(path, "ranges in order, apart from each other", f"{part.first}-{part.last}")
        last = part.last + 1
        ranges.append((part.first, part.last))
    return tuple(ranges)


def encode_delta(delta: Delta, chunk_bytes: ChunkBytes) -> Iterator[peer_pb2.Delta]:
    """Encode a complete delta in chunks of about `chunk_bytes`. There is at least one, and the first has the header."""
    base, snapshot = delta.base, delta.snapshot
    # Origins for which the snapshot equals the base can be omitted: the receiver fills them in from its digest.
    # A retired origin that the base still lists is sent with its archived sequence, so that the receiver drops its
    # records in batches, and notices if that origin is its own and was rolled back.
    names = snapshot.coverage.differing_origins(base.coverage) | snapshot.coverage.recent_origins()
    if delta.full:  # the receiver of a push has no base, and drops only the records of the origins that are listed
        names |= snapshot.floor.keys() | snapshot.coverage.origins()
    entries = sorted(names)
    header = peer_pb2.DeltaHeader(
        base=encode_origins(Digest(run=base.run, made_at=base.made_at), ()),
        snapshot=encode_origins(snapshot, entries[:MAX_ORIGINS_PER_CHUNK]),
        full=delta.full,
        repair=delta.repair,
        clock=delta.clock,
        held=None if delta.held is None else encode_origins(Digest(delta.held), delta.held.origins()),
    )
    if (horizon := delta.event_horizon) is not None:
        header.event_horizon.CopyFrom(encode_origins(Digest(horizon), horizon.origins()))
    if (abandoned := delta.abandoned) is not None:
        header.abandoned.CopyFrom(encode_origins(Digest(abandoned), abandoned.origins()))
    last = first = peer_pb2.Delta(header=header)
    for begin in range(MAX_ORIGINS_PER_CHUNK, len(entries), MAX_ORIGINS_PER_CHUNK):
        yield last
        last = peer_pb2.Delta(snapshot=encode_origins(snapshot, entries[begin : begin + MAX_ORIGINS_PER_CHUNK]))
    for begin in range(0, len(delta.held_records), MAX_DOTS):
        yield last
        dots = [record.dot for record in delta.held_records[begin : begin + MAX_DOTS]]
        last = peer_pb2.Delta(held_dots=encode_dots(dots))
    for chunk in _encode_chunks(delta, chunk_bytes):
        if last is first:
            chunk.header.CopyFrom(header)
        else:
            yield last
        last = chunk
    last.complete = True
    yield last


def _encode_chunks(delta: Delta, chunk_bytes: ChunkBytes) -> Iterator[peer_pb2.Delta]:
    """Encode a delta's current records, and then its superseded ones."""
    values_per_record = _JOIN_VALUES_PER_RECORD if delta.base.coverage.is_empty else 1
    end = 0
    while (begin := end) < len(delta.records):
        end = find_batch_end(delta.records, begin + _SELECTED_RECORDS - 1)
        records = delta.records[begin:end]
        if delta.select_needed is not None:
            records = delta.select_needed(records)
        if not records:
            yield peer_pb2.Delta()  # the sender serves other calls only between chunks
        for chunk, batch in batch_records(records, chunk_bytes, values_per_record):
            _add_times(chunk, batch, delta)
            yield chunk
    for layer in split_by_slot(delta.superseded):
        for chunk, batch in batch_records(layer, chunk_bytes):
            chunk.superseded = True
            _add_times(chunk, batch, delta)
            yield chunk


def decode_delta(message: peer_pb2.Delta, path: str = "delta") -> Chunk:
    """Validate and decode one chunk of a delta."""
    header = snapshot = None
    if message.HasField("snapshot"):
        snapshot = decode_digest(message.snapshot, f"{path}.snapshot")
    if message.HasField("header"):
        sent = message.header
        header = Delta(
            decode_digest(sent.base, f"{path}.header.base"),
            decode_digest(sent.snapshot, f"{path}.header.snapshot"),
            full=sent.full,
            repair=sent.repair,
            clock=sent.clock,
            held=decode_digest(sent.held, f"{path}.header.held").coverage if sent.HasField("held") else None,
        )
        if sent.HasField("event_horizon"):
            header.event_horizon = decode_digest(sent.event_horizon, f"{path}.header.event_horizon").coverage
        if sent.HasField("abandoned"):
            header.abandoned = decode_digest(sent.abandoned, f"{path}.header.abandoned").coverage
    chunk = Chunk(header, snapshot, decode_records(message, path), message.superseded, message.complete)
    chunk.ages = _read_times(message, "tombstone_ages", _AGED, path)
    chunk.ages |= _read_times(message, "counter_tombstone_ages", _AGED_COUNTERS, path)
    timers = _read_times(message, "timers_left_milliseconds", _TIMED, path)
    chunk.time_left = {dot: milliseconds / 1000 for dot, milliseconds in timers.items() if milliseconds}
    if message.HasField("held_dots"):
        chunk.held_dots = decode_dots(message.held_dots, f"{path}.held_dots")
    return chunk


def _add_times(chunk: peer_pb2.Delta, records: list[Record], delta: Delta) -> None:
    """Add the ages of a chunk's tombstones, and the time left on its timers. Both are as of the snapshot."""
    now = delta.snapshot.made_at
    dots = [record.dot for record in records]
    if any(map(delta.tombstones.get, dots)):
        for field, lists in ((chunk.tombstone_ages, _AGED), (chunk.counter_tombstone_ages, _AGED_COUNTERS)):
            tombstones = map(delta.tombstones.get, _dots_in(chunk, lists))
            if any(ages := [max(int(now - entry[1]), 0) if entry else 0 for entry in tombstones]):
                field.extend([min(age, _MAX_AGE) for age in ages])
    if delta.timer_end is not None:
        ends = {dot: end for dot, end in zip(dots, map(delta.timer_end, records), strict=True) if end is not None}
        if ends:  # rounded up, so that no timer ends early; 0 would mean that there is none
            left = [math.ceil(1000 * (ends[dot] - now)) or 1 if dot in ends else 0 for dot in _dots_in(chunk, _TIMED)]
            chunk.timers_left_milliseconds.extend(left)


def _read_times(chunk: peer_pb2.Delta, field: str, lists: tuple[str, ...], path: str) -> dict[Dot, int]:
    """Decode a field that has one number for each record of some lists, and key the numbers by dot."""
    numbers = list(getattr(chunk, field))
    dots = _dots_in(chunk, lists) if numbers else []
    if len(numbers) != len(dots):
        raise malformed_error(f"{path}.{field}", f"empty, or {len(dots)} long", f"{len(numbers)} long")
    return dict(zip(dots, numbers, strict=True))


def _dots_in(chunk: peer_pb2.Delta, lists: tuple[str, ...]) -> list[Dot]:
    records: list[Any] = [record for name in lists for record in getattr(chunk, name)]
    origins = [Origin(origin.node_id, origin.generation) for origin in chunk.origins] if records else []
    return [Dot(origins[record.origin], record.sequence) for record in records]
