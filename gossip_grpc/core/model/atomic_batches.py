"""Atomic batches: writes of several keys that become visible together at every node.

The records of a batch have consecutive sequences of one origin, and **one clock**. Every other write of a key advances
the clock, so a batch is recognizable wherever its records are, including on disk, without a field of its own. The
common clock also makes two concurrent batches resolve alike for all the keys that they share.

A record does not say how large its batch is, so a receiver cannot wait for the rest. Instead, each sender keeps a batch
in one message, and each receiver merges a message in one step.
"""

from __future__ import annotations

from collections.abc import Collection

from gossip_grpc.core.model.records import Lease, Value

MAX_ATOMIC_KEYS = 100
"""The most writes in an atomic batch. Larger batches are replicated like single writes."""

MAX_ATOMIC_BYTES = 256 << 10
"""The most bytes of values in an atomic batch: its message takes two seconds at 1 Mbit/s."""


def fits_atomic_batch(contents: Collection[Value | Lease | None]) -> bool:
    """Whether writes of keys with these contents are few and small enough to be replicated as a whole."""
    return len(contents) <= MAX_ATOMIC_KEYS and sum(map(_encoded_size, contents)) <= MAX_ATOMIC_BYTES


def _encoded_size(content: Value | Lease | None) -> int:
    value = content.value if isinstance(content, Lease) else content or b""
    return len(value.encode() if isinstance(value, str) else value)
