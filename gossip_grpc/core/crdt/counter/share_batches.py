"""Converts between batches of window shares and single records, which the disk format uses."""

from collections.abc import Iterable, Iterator, Sequence

from gossip_grpc.core.model.records import Kind, Origin, Record, ShareBatch, Window, WindowSums, make_actor, split_actor

MAX_BATCH_SHARES = 1_000
"""The most shares in one batch. Merging them takes about 2 ms."""

MAX_BATCH_CHARACTERS = 128 << 10
"""The most characters of keys in one batch, so that a batch fits into a message."""

SUM_BITS = 128
SUM_MASK = (1 << SUM_BITS) - 1


def split_keys(keys: list[str]) -> list[list[str]]:
    """Split keys, in order, into the parts that fit into one batch each."""
    size = min(MAX_BATCH_SHARES, MAX_BATCH_CHARACTERS // max(map(len, keys), default=1))
    return [keys[first : first + size] for first in range(0, len(keys), size)]


def is_window_share(record: Record) -> bool:
    """Whether a record is a single share of a window."""
    return type(record.content) is WindowSums and record.kind is Kind.COUNTER_SHARE


def has_plain_sums(batch: ShareBatch) -> bool:
    """Whether no share has a decrement or a sum beyond int64. Only such batches are sent and stored in columns."""
    return max(batch.sums) < 1 << 63


def to_batch_record(origin: Origin, clock: int, batch: ShareBatch) -> Record:
    """Wrap a batch in a record, whose dot is that of the last share."""
    sequence = batch.sequences[-1]
    return Record(Kind.SHARE_BATCH, (origin, sequence), origin, sequence, clock, batch)


def to_batch(share: Record) -> ShareBatch:
    """Return a single share as a batch of one."""
    (key, length, number), actor = share.slot
    added, subtracted, keep = share.content
    epoch = split_actor(actor)[1]
    return ShareBatch(length, number, keep, (key,), (share.sequence,), (epoch,), (added | subtracted << SUM_BITS,))


def select_shares(batch: ShareBatch, positions: Sequence[int]) -> ShareBatch:
    """Return the part of a batch at these positions."""
    keys = [batch.keys[position] for position in positions]
    return ShareBatch(*batch[:3], keys, *([column[position] for position in positions] for column in batch[4:]))


def expand_batches(records: Iterable[Record]) -> Iterator[Record]:
    """Yield the records, with each batch replaced by its single shares."""
    for record in records:
        if record.kind is not Kind.SHARE_BATCH:
            yield record
            continue
        length, number, keep, *columns = record.content
        for key, sequence, epoch, sums in zip(*columns, strict=True):
            slot = Window(key, length, number), make_actor(record.origin, epoch)
            content = WindowSums(sums & SUM_MASK, sums >> SUM_BITS, keep)
            yield Record(Kind.COUNTER_SHARE, slot, record.origin, sequence, record.clock, content)


def to_sendable(batches: Iterable[Record]) -> list[Record]:
    """Expand those batches that the wire format cannot carry in columns."""
    return [
        record
        for batch in batches
        for record in ([batch] if has_plain_sums(batch.content) else expand_batches([batch]))
    ]
