"""The records that the benchmarks use: registers of short keys with 100 bytes of text."""

from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.replica.store import Store

VALUE_BYTES = 100


def key(number: int) -> str:
    return f"key/{number}"


def value(number: int) -> str:
    return f"{number} ".ljust(VALUE_BYTES, "x")


def payload_bytes(count: int) -> int:
    """Bytes of the keys and values of the first `count` records."""
    return sum(len(key(number)) + VALUE_BYTES for number in range(count))


def fill(store: Store, count: int, *, first: int = 0) -> None:
    """Write registers directly into a store, bypassing the rest of a node's write path."""
    for number in range(first, first + count):
        store.write(Kind.REGISTER, key(number), value(number), 0.0)
