"""What all views share: the responses without data, and the size of a snapshot's chunks."""

from collections.abc import Callable, Iterable

from gossip_grpc.gen.gossip.v1 import common_pb2
from gossip_grpc.node.watch.cursor import scope_checksum

CHUNK_BYTES = 64 << 10
"""Bytes of values after which a chunk ends. Its values stay in memory while it is being sent."""

ITEM_BYTES = 100
"""Approximate bytes of a response in a snapshot, without its key and its value."""


class Markers[R]:
    """Builds the responses that carry no data: RESET, CURRENT and SYNC."""

    response: Callable[..., R]
    markers: tuple[int, int, int]  # the enum values of RESET, CURRENT and SYNC
    is_current = False
    scope: str
    narrowing = ""

    def has_scope(self, checksum: str) -> bool:
        """Whether a token with this checksum covers the same data as this view."""
        return checksum == scope_checksum(self.scope) + self.narrowing

    def reset_marker(self, cause: str) -> R:
        """Return RESET, which tells the watcher to discard its state because a snapshot follows."""
        self.is_current = False
        return self.response(kind=self.markers[0], cause=cause)

    def rescope_marker(self, cause: str) -> R:
        """Return RESET after a change of permissions. The snapshot shows what the watcher has gained or lost."""
        return self.reset_marker(cause)

    def current_marker(self, cause: str, token: str, sync: common_pb2.SyncState) -> R:
        """Return CURRENT, which separates the snapshot from new changes."""
        self.is_current = True
        if sync.problem:
            cause = f"{cause}, but the node {sync.problem}"
        return self.response(kind=self.markers[1], cause=cause, resume_token=token, sync=sync)

    def sync_marker(self, token: str, sync: common_pb2.SyncState) -> R:
        """Return SYNC, which reports the node's sync state."""
        cause = f"the node {sync.problem or 'is in sync with its cluster'}"
        return self.response(kind=self.markers[2], cause=cause, resume_token=token, sync=sync)

    def last_responses(self, token: str) -> Iterable[R]:  # noqa: ARG002  subscribers need it
        """Return the final responses for a caught-up watcher when the node stops."""
        return ()
