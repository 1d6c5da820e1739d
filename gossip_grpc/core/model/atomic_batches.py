"""Atomic batches: writes of several keys that become visible together at every node.

The records of a batch have consecutive sequences of one origin, and **one clock**, which that origin takes for no other
write. The pair is the batch's ID. A touch repeats its parent's clock, but is marked as a touch, which belongs to no
batch. So the ID survives wherever the records do, including on the disk of an older release and behind its relay. The
common clock also makes two concurrent batches resolve alike for all the keys that they share.

A record does not say how large its batch is, so a receiver cannot wait for the rest. Instead, each sender keeps a batch
in one message, and each receiver merges a message in one step.
"""

from collections.abc import Collection, Iterator, Sequence

from gossip_grpc.core.model.records import Kind, Lease, Record, Value

MAX_ATOMIC_KEYS = 100
"""The most writes in an atomic batch. A larger call is written as several batches."""

MAX_ATOMIC_BYTES = 256 << 10
"""The most bytes of values in an atomic batch: its message takes two seconds at 1 Mbit/s."""


def fits_atomic_batch(contents: Collection[Value | Lease | None]) -> bool:
    """Whether writes of keys with these contents are few and small enough to be replicated as a whole."""
    return len(contents) <= MAX_ATOMIC_KEYS and sum(map(_encoded_size, contents)) <= MAX_ATOMIC_BYTES


def list_batch_sizes(contents: Sequence[Value | Lease | None]) -> list[int]:
    """Divide the writes of distinct keys into atomic batches, and return the length of each."""
    if len(contents) < 2 or fits_atomic_batch(contents):
        return [len(contents)]
    step = min(MAX_ATOMIC_KEYS, len(contents) // 2)
    return [
        size for first in range(0, len(contents), step) for size in list_batch_sizes(contents[first : first + step])
    ]


def is_same_batch(one: Record, other: Record) -> bool:
    """Whether two records were written by one atomic batch."""
    if not (one.clock == other.clock and one.origin == other.origin and one.kind is other.kind is Kind.REGISTER):
        return False
    return all(record.lineage is None or record.lineage.version is None for record in (one, other))


def find_batch_end(records: Sequence[Record], index: int) -> int:
    """Return the first position after `index` at which a list may be split without tearing a batch.

    The records of a batch must be adjacent. A faulty peer may give any records one clock, so the limits are checked.
    """
    end, limit = index + 1, min(index + MAX_ATOMIC_KEYS, len(records))
    while end < limit and is_same_batch(records[index], records[end]):
        end += 1
    return end if end == index + 1 or fits_atomic_batch([one.content for one in records[index:end]]) else index + 1


def group_by_batch(records: Sequence[Record]) -> Iterator[tuple[Sequence[Record], Record]]:
    """Yield the earlier records and the last record of each batch. Any other record is a batch of one."""
    index, last = 0, len(records) - 1
    while index <= last:
        record = records[index]
        if index == last or record.clock != records[index + 1].clock:  # spares single writes two calls
            yield (), record
            index += 1
        else:
            end = find_batch_end(records, index)
            yield records[index : end - 1], records[end - 1]
            index = end


def _encoded_size(content: Value | Lease | None) -> int:
    value = content.value if isinstance(content, Lease) else content or b""
    return len(value.encode() if isinstance(value, str) else value)
