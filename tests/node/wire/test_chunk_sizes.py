"""Chunks are large on fast links and small on thin ones, whatever the buffers in between accept."""

import pytest

from gossip_grpc.core.model.records import Kind
from gossip_grpc.core.model.version_vector import Coverage
from gossip_grpc.core.replica.digests import Digest
from gossip_grpc.core.replica.store import Store
from gossip_grpc.node.wire.chunk_sizes import MIN_CHUNK_BYTES, STREAM_WINDOW_BYTES, encode_transfer
from gossip_grpc.node.wire.digests import decode_delta
from gossip_grpc.node.wire.records import MAX_CHUNK_RECORDS
from tests.support.samples import A, B

MAX_BYTES, VALUE_BYTES, THIN, FAST = 1 << 20, 4_000, 125_000, 125_000_000
push_and_pull = pytest.mark.parametrize("window", [0, STREAM_WINDOW_BYTES], ids=["push", "pull"])


def filled_store(count, value_bytes):
    store, value = Store(A), "v" * value_bytes
    for number in range(count):
        store.write(Kind.REGISTER, f"k{number}", value, 0.0)
    return store


def send_delta(window, round_trip, rate_after):
    """Return the chunk sizes of 32 MB over a link whose bytes per second depend on the bytes sent so far."""
    now, arrives_at, confirmed, sizes = 0.0, 0.0, 0, []
    chunks = encode_transfer(filled_store(8_000, VALUE_BYTES).delta(Digest()), lambda: now, MAX_BYTES, window)
    for chunk in chunks:
        sizes.append(chunk.ByteSize())
        sent = sum(sizes)
        arrives_at = max(arrives_at, now) + sizes[-1] / rate_after(sent)
        if not window:
            now = arrives_at + round_trip
        elif sent - confirmed > window:  # the receiver refills half of the window at a time
            confirmed += window // 2
            now = max(now, arrives_at - (sent - confirmed) / rate_after(sent) + round_trip)
    return sizes


@push_and_pull
def test_a_thin_link_keeps_small_chunks(window):
    assert max(send_delta(window, 0.7, lambda _: THIN)) < 1.3 * MIN_CHUNK_BYTES


@push_and_pull
@pytest.mark.parametrize("round_trip", [0.001, 0.1])
def test_a_fast_link_starts_with_small_chunks_and_reaches_large_ones(window, round_trip):
    sizes = send_delta(window, round_trip, lambda _: FAST)
    assert sizes[0] < 1.1 * MIN_CHUNK_BYTES
    assert MAX_BYTES / 1.1 < max(sizes) < MAX_BYTES + 2 * VALUE_BYTES
    assert len(sizes) < 110


@push_and_pull
def test_chunks_shrink_when_the_link_slows_down(window):
    sizes = send_delta(window, 0.1, lambda sent: FAST if sent < 15e6 else THIN / 2)
    assert max(sizes) > MAX_BYTES / 1.1
    assert max(sizes[-20:]) < 1.3 * MIN_CHUNK_BYTES


def test_only_an_empty_node_gets_more_records_than_it_could_merge_between_two_calls():
    store = filled_store(12_000, 10)

    def most_records(base):
        chunks = encode_transfer(store.delta(base), lambda: 0.0, MAX_BYTES)
        return max(len(decode_delta(chunk).records) for chunk in chunks)

    assert most_records(Digest()) > 10 * MAX_CHUNK_RECORDS
    assert most_records(Digest(Coverage({B: 1}))) == MAX_CHUNK_RECORDS
