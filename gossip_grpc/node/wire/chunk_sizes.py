"""Sizes the chunks of one transfer by its measured throughput. No IO: the time comes from the caller.

Each message costs both nodes CPU time, so a fast link needs large chunks. But a chunk counts only once all of it has
arrived. On a thin or lossy link a large one runs into timeouts, and is lost whole when the connection breaks.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator

from gossip_grpc.core.replica.digests import Delta
from gossip_grpc.gen.gossip.v1 import peer_pb2
from gossip_grpc.node.wire.digests import encode_delta

MIN_CHUNK_BYTES = 64 << 10
"""The size with which a transfer starts, and which it keeps on a slow link: half a second at 1 Mbit/s."""

CHUNK_SECONDS = 0.5
"""The time that a larger chunk may take at the measured throughput."""

STREAM_WINDOW_BYTES = 4 << 20
"""The bytes of a streamed response that gRPC accepts before any has arrived: the receiver's flow control window."""


def encode_transfer(
    delta: Delta, clock: Callable[[], float], max_bytes: int, window_bytes: int = 0
) -> Iterator[peer_pb2.Delta]:
    """Encode a delta lazily. Request each chunk only when the transport has accepted the one before.

    Args:
        delta: the delta to send.
        clock: returns the monotonic time.
        max_bytes: the largest size of a chunk, apart from its last record.
        window_bytes: the bytes that may still be in buffers when the next chunk is requested. 0 if the receiver
            acknowledges each chunk first.
    """
    sizer = _ChunkSizer(clock, max_bytes, window_bytes)
    return sizer.measure_chunks(encode_delta(delta, sizer.next_size))


class _ChunkSizer:
    """Measures one transfer, and derives the size of its next chunk."""

    def __init__(self, clock: Callable[[], float], max_bytes: int, window_bytes: int) -> None:
        self._clock = clock
        self._max_bytes = max_bytes
        self._window_bytes = window_bytes
        self._chunk_bytes = min(MIN_CHUNK_BYTES, max_bytes)
        self._sent_bytes = 0
        self._samples: deque[tuple[float, int]] = deque()  # when a chunk was handed over, and the bytes before it

    def next_size(self) -> int:
        """Return the bytes at which the next chunk is full."""
        return self._chunk_bytes

    def measure_chunks(self, chunks: Iterable[peer_pb2.Delta]) -> Iterator[peer_pb2.Delta]:
        """Yield the chunks, and adjust the size after each."""
        for chunk in chunks:
            self._samples.append((self._clock(), self._sent_bytes))
            self._sent_bytes += chunk.ByteSize()
            yield chunk
            self._adjust_size()

    def _adjust_size(self) -> None:
        # A window is refilled in bursts, so the measurement spans two, of which at least one has arrived.
        samples = self._samples
        while len(samples) > 1 and self._sent_bytes - samples[1][1] > 2 * self._window_bytes:
            samples.popleft()
        since, sent_before = samples[0]
        arrived = self._sent_bytes - sent_before - self._window_bytes
        # Doubling at most, because a shaper lets a short burst pass at full speed.
        size = min(arrived * CHUNK_SECONDS / max(self._clock() - since, 1e-6), 2 * self._chunk_bytes)
        self._chunk_bytes = min(max(int(size), MIN_CHUNK_BYTES), self._max_bytes)
